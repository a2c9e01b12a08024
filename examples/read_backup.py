#!/usr/bin/env python3
"""Prints recovery keys from a Holdfast backup, without Holdfast and without an audit record.

Usage: read_backup.py BACKUP SEARCH ROOT_KEY_FILE
       read_backup.py BACKUP SEARCH SHARE_FILE...

SEARCH is a host name, or at least the first eight digits of a key id. Each line of output has the
key id, the version, the host name and the recovery key, separated by tabs.

Needs the program zstd and the Python package cryptography (tested with 51.0.1). The page "Backup
file format" of the manual specifies each step.
"""

import getpass
import hashlib
import io
import subprocess
import sys
import tempfile
import uuid
from pathlib import Path

from cryptography.exceptions import InvalidSignature, InvalidTag
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.mlkem import MLKEM768PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.hpke import AEAD, KDF, KEM, MLKEM768X25519PrivateKey, Suite
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand
from cryptography.hazmat.primitives.serialization import load_pem_private_key

FULL_CHUNK_BYTES = 65536 + 16
META_TABLE, KEYS_TABLE, KEYRING_TABLE = 0, 2, 7
X25519, X_WING = 1, 2
KEM_IDS = {X25519: b"\x00\x20", X_WING: b"\x64\x7a"}
IMPORTED_VERSION = 2**32 - 1


def require(condition, message):
    if not condition:
        raise ValueError(message)


def read(stream, size):
    data = stream.read(size)
    require(len(data) == size, "the backup is truncated")
    return data


def read_integer(stream, size):
    return int.from_bytes(read(stream, size), "little")


def read_varint(stream):
    byte = read_integer(stream, 1)
    return byte if byte < 128 else byte - 128 + 128 * read_varint(stream)


def protobuf(message):
    """Returns the fields of a message by number. A field that is zero or empty is absent."""
    stream, fields = io.BytesIO(message), {}
    while stream.tell() < len(message):
        number, wire_type = divmod(read_varint(stream), 8)
        require(wire_type in (0, 2), "a message has an unexpected wire type")
        value = read_varint(stream)
        fields[number] = read(stream, value) if wire_type == 2 else value
    return fields


def read_root_key(paths):
    """Returns the root key from its file, from encrypted-root.key, or from its shares."""
    texts = [Path(path).read_text().strip() for path in paths]
    if "BEGIN ENCRYPTED PRIVATE KEY" in texts[0]:
        passphrase = getpass.getpass("Passphrase: ").encode()
        return load_pem_private_key(texts[0].encode(), passphrase).private_bytes_raw()
    values = [bytes.fromhex(text.partition(":")[2].replace("-", "")) for text in texts]
    if texts[0].startswith("holdfast-root-key-v1:"):
        return values[0]
    require(all(len(value) == 64 for value in values), "a file has neither a root key nor a share")
    shares = {value[24]: value[27:59] for value in values}
    require(len(shares) >= values[0][26], f"{values[0][26]} different shares are needed")
    # This is Lagrange interpolation at 0 in GF(256), with logarithms to the base 2.
    powers, root = [1], bytes(32)
    while len(powers) < 255:
        powers.append(powers[-1] << 1 ^ (0x11D if powers[-1] & 0x80 else 0))
    log = powers.index
    for x, share in shares.items():
        weight = sum(log(other) - log(other ^ x) for other in shares if other != x)
        root = bytes(r ^ (y and powers[(log(y) + weight) % 255]) for r, y in zip(root, share, strict=True))
    return root


def derive(root, cluster, label):
    return HKDFExpand(SHA256(), 32, label + b"\0" + cluster).derive(root)


def expand_x_wing(seed):
    expanded = hashlib.shake_256(seed).digest(96)
    ml_kem = MLKEM768PrivateKey.from_seed_bytes(expanded[:64])
    return ml_kem, X25519PrivateKey.from_private_bytes(expanded[64:])


def hpke_open(suite, private, sealed, info):
    if suite == X_WING:
        kem, key = KEM.MLKEM768_X25519, MLKEM768X25519PrivateKey(*expand_x_wing(private))
    else:
        kem, key = KEM.X25519, X25519PrivateKey.from_private_bytes(private)
    return Suite(kem, KDF.HKDF_SHA256, AEAD.AES_256_GCM).decrypt(sealed, key, info=info)


def decrypt_backup(backup, root, output):
    """Verifies a backup, writes its compressed snapshot to `output`, and returns the cluster id."""
    require(backup.read(8) == b"HFBACK02", "the file is not a backup in a known format")
    manifest = read(backup, read_integer(backup, 4))
    signer, certificate, file_key, signature = (read(backup, n) for n in (32, 64, 1120 + 48, 64))
    fields = protobuf(manifest)
    cluster, node = uuid.UUID(fields[1].decode()).bytes, fields.get(5, 0).to_bytes(8, "big")
    check_value, root_id = derive(root, cluster, b"holdfast root check v1"), fields[521].decode()
    require(check_value[:4].hex() == root_id, f"the backup needs the root key {root_id!r}")

    private = derive(root, cluster, b"holdfast backup decryption key v1")
    public = b"".join(key.public_key().public_bytes_raw() for key in expand_x_wing(private))
    seed = derive(root, cluster, b"holdfast backup certifying key v1")
    certified = b"holdfast backup certificate v1\0" + cluster + check_value + node + signer + public
    Ed25519PrivateKey.from_private_bytes(seed).public_key().verify(certificate, certified)
    signed = b"holdfast backup v2\0" + signer + certificate + file_key + manifest
    Ed25519PublicKey.from_public_bytes(signer).verify(signature, signed)

    info = b"holdfast backup file key v1\0" + hashlib.sha256(manifest).digest()
    cipher, number, is_last = AESGCM(hpke_open(X_WING, private, file_key, info)), 0, False
    while not is_last:
        chunk = backup.read(FULL_CHUNK_BYTES)
        is_last = len(chunk) < FULL_CHUNK_BYTES
        output.write(cipher.decrypt(number.to_bytes(11, "big") + bytes([is_last]), chunk, None))
        number += 1
    return cluster


def snapshot_records(snapshot):
    """Yields each (table, key, value). CRCs are skipped, because the backup is authenticated."""
    formats = b"HFSNAP01\2\0\0\0", b"HFSNAP01\3\0\0\0"
    require(read(snapshot, 12) in formats, "the snapshot has an unknown format")
    metadata = protobuf(read(snapshot, read_integer(snapshot, 4) + 4)[:-4])
    count = total = 0
    while read_integer(snapshot, 1) == 1:
        body = io.BytesIO(read(snapshot, read_integer(snapshot, 4) + 4)[:-4])
        while table := body.read(1):
            lengths = read_integer(body, 4), read_integer(body, 4)
            key, value = (read(body, length) for length in lengths)
            if table[0] != META_TABLE:
                digest = hashlib.sha256(table + len(key).to_bytes(4, "big") + key + value).digest()
                count, total = count + 1, (total + int.from_bytes(digest, "big")) % 2**256
                yield table[0], key, value
    require(count == read_integer(snapshot, 8) == metadata[8], "the number of records is wrong")
    require(total.to_bytes(32, "big") == read(snapshot, 32) == metadata[7], "the digest is wrong")
    read(snapshot, 4)


def decrypt_key(root, cluster, keyring, key_id, version, record):
    """Returns the plaintext of a `Key` message."""
    sealed = protobuf(record[5])
    number = sealed[1].to_bytes(4, "big")
    epoch = protobuf(keyring[b"epoch" + number])
    wrapped, suite = epoch[3], epoch[560]
    associated = b"holdfast wrap v1\0\2" + cluster + number + KEM_IDS[suite]
    wrapping_key = AESGCM(derive(root, cluster, b"holdfast root wrapping key v1"))
    private = wrapping_key.decrypt(wrapped[1:13], wrapped[13:], associated)
    device, volume = (record[15], key_id) if 15 in record else (record[1], record[2])
    info = b"holdfast seal v1" + cluster + device + volume + key_id + bytes([record[3]])
    info += (version or IMPORTED_VERSION).to_bytes(4, "big") + number + b"\1"
    return hpke_open(suite, private, sealed[2] + sealed[3], info).rstrip(b"\0")


def main(path, search, *key_files):
    root, search, keyring, matches = read_root_key(key_files), search.lower(), {}, []
    with open(path, "rb") as backup, tempfile.TemporaryFile() as compressed:
        cluster = decrypt_backup(backup, root, compressed)
        compressed.seek(0)
        with subprocess.Popen(["zstd", "-dc"], stdin=compressed, stdout=subprocess.PIPE) as zstd:
            for table, key, value in snapshot_records(zstd.stdout):
                if table == KEYRING_TABLE:
                    keyring[key] = value
                elif table == KEYS_TABLE:
                    key_id, record = uuid.UUID(bytes=key[:16]), protobuf(value)
                    version = 2**32 - 1 - int.from_bytes(key[16:], "big")
                    host = record.get(18, b"").decode()
                    has_id = len(search) >= 8 and str(key_id).startswith(search)
                    if has_id or host and host.lower() == search:
                        matches.append((key_id, version, host, record))
    require(zstd.returncode == 0, "zstd has failed")
    require(matches, f"no key matches {search!r}: give a host name or eight digits of a key id")
    # A device can escrow arbitrary bytes. They must not hide other keys or control the terminal.
    invalid = []
    for key_id, version, host, record in matches:
        try:
            plaintext = decrypt_key(root, cluster, keyring, key_id.bytes, version, record)
            print(key_id, version or "imported", host, repr(plaintext)[2:-1], sep="\t")
        except InvalidTag:
            invalid.append(f"{key_id} (version {version})")
    require(not invalid, f"these keys cannot be decrypted: {', '.join(invalid)}")


if __name__ == "__main__":
    if len(sys.argv) < 4:
        sys.exit(__doc__)
    try:
        main(*sys.argv[1:])
    except (InvalidSignature, InvalidTag):
        sys.exit("error: the backup is damaged or forged")
    except (OSError, ValueError) as error:
        sys.exit(f"error: {error}")
