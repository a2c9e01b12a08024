"""Decrypts the test vectors of docs/reference/formats-sealing.md with the public HPKE interface of
the `cryptography` package, without any Holdfast code.
"""

import hashlib
import re
import sys

from cryptography.hazmat.primitives.asymmetric.mlkem import MLKEM768PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.hpke import AEAD, KDF, KEM, MLKEM768X25519PrivateKey, Suite

with open(sys.argv[1], encoding="utf-8") as page:
    # The first 18 columns hold the name.
    BLOCKS = [
        {line[:18].strip(): line[18:].strip() for line in block.strip().splitlines()}
        for block in re.findall(r"```text\n(.*?)```", page.read(), re.DOTALL)
    ]


def equal(what, made, shown):
    if made != shown:
        sys.exit(f"{what}: made {made.hex()}, the page shows {shown.hex()}")


def check(kem, private_key, block):
    sealed = bytes.fromhex(block["encapsulated key"] + block["ciphertext"])
    suite = Suite(kem, KDF.HKDF_SHA256, AEAD.AES_256_GCM)
    opened = suite.decrypt(sealed, private_key, info=bytes.fromhex(block["info"]))
    if "plaintext" in block:
        equal("plaintext", opened, block["plaintext"].encode().ljust(128, b"\0"))
    else:
        equal("plaintext", opened, bytes.fromhex(block["plaintext (hex)"]))


head = next(block for block in BLOCKS if "private key" in block)
classic = [block for block in BLOCKS if "ephemeral seed" in block]
x25519 = X25519PrivateKey.from_private_bytes(bytes.fromhex(head["private key"]))
for block in classic:
    check(KEM.X25519, x25519, block)

hybrid = [block for block in BLOCKS if "private seed" in block]
for block in hybrid:
    expanded = hashlib.shake_256(bytes.fromhex(block["private seed"])).digest(96)
    ml_kem = MLKEM768PrivateKey.from_seed_bytes(expanded[:64])
    x25519 = X25519PrivateKey.from_private_bytes(expanded[64:])
    public = ml_kem.public_key().public_bytes_raw() + x25519.public_key().public_bytes_raw()
    equal("public key", public, bytes.fromhex(block["public key"]))
    check(KEM.MLKEM768_X25519, MLKEM768X25519PrivateKey(ml_kem, x25519), block)
    # Decryption cannot show where the sender's X25519 key came from.
    ephemeral = X25519PrivateKey.from_private_bytes(bytes.fromhex(block["randomness"])[32:])
    encapsulated = bytes.fromhex(block["encapsulated key"])
    equal("ephemeral key", ephemeral.public_key().public_bytes_raw(), encapsulated[1088:])

print(f"opened: {len(classic)} x25519, {len(hybrid)} x-wing")
