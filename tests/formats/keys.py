"""Loads the files from `holdfast user create` with OpenSSL and the `cryptography` package.

usage: keys.py CERTIFICATE.PEM KEY.PEM BOTH.P12 PASSWORD
"""

import ssl
import sys

from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key, pkcs12

certificate, key, both, password = sys.argv[1:]
# curl, Node and gRPC on OpenSSL load the files this way before they connect.
ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_cert_chain(certificate, key)


def read(path):
    with open(path, "rb") as file:
        return file.read()


found_key, found, others = pkcs12.load_key_and_certificates(read(both), password.encode())
if found != x509.load_pem_x509_certificate(read(certificate)) or others:
    sys.exit("another certificate")
if found_key.private_numbers() != load_pem_private_key(read(key), None).private_numbers():
    sys.exit("another key")
print("all of it is read")
