"""Verifies and decrypts a backup as docs/reference/formats-backup.md describes it, with the
`cryptography` package alone.

Usage: backup.py BACKUP ROOT_KEY_FILE CLUSTER_ID NODE_ID
"""

import hashlib
import io
import sys
import uuid
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.mlkem import MLKEM768PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.hpke import AEAD, KDF, KEM, MLKEM768X25519PrivateKey, Suite
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

FULL_CHUNK = 65536 + 16
ZSTD_MAGIC = bytes.fromhex("28b52ffd")

backup = io.BytesIO(Path(sys.argv[1]).read_bytes())
root = bytes.fromhex(Path(sys.argv[2]).read_text().strip().split(":")[1])
cluster, node = uuid.UUID(sys.argv[3]).bytes, int(sys.argv[4]).to_bytes(8, "big")


def derive(label):
    return HKDFExpand(SHA256(), 32, label + b"\0" + cluster).derive(root)


check_value = derive(b"holdfast root check v1")
certifier = Ed25519PrivateKey.from_private_bytes(derive(b"holdfast backup certifying key v1"))
# X-Wing expands its private key into the seed of ML-KEM and an X25519 key.
expanded = hashlib.shake_256(derive(b"holdfast backup decryption key v1")).digest(96)
ml_kem = MLKEM768PrivateKey.from_seed_bytes(expanded[:64])
x25519 = X25519PrivateKey.from_private_bytes(expanded[64:])
public_key = ml_kem.public_key().public_bytes_raw() + x25519.public_key().public_bytes_raw()

assert backup.read(8) == b"HFBACK02"
manifest = backup.read(int.from_bytes(backup.read(4), "little"))
assert check_value[:4].hex().encode() in manifest
signing_key, certificate, file_key, signature = map(backup.read, (32, 64, 1120 + 48, 64))

certified = cluster + check_value + node + signing_key + public_key
certifier.public_key().verify(certificate, b"holdfast backup certificate v1\0" + certified)
signed = signing_key + certificate + file_key + manifest
Ed25519PublicKey.from_public_bytes(signing_key).verify(signature, b"holdfast backup v2\0" + signed)

suite = Suite(KEM.MLKEM768_X25519, KDF.HKDF_SHA256, AEAD.AES_256_GCM)
info = b"holdfast backup file key v1\0" + hashlib.sha256(manifest).digest()
cipher = AESGCM(suite.decrypt(file_key, MLKEM768X25519PrivateKey(ml_kem, x25519), info=info))

chunks, is_last = [], False
while not is_last:
    chunk = backup.read(FULL_CHUNK)
    is_last = len(chunk) < FULL_CHUNK
    chunks.append(cipher.decrypt(len(chunks).to_bytes(11, "big") + bytes([is_last]), chunk, None))
assert chunks[0].startswith(ZSTD_MAGIC)
print(f"authentic, {len(chunks)} chunks")
