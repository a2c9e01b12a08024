#!/usr/bin/env bash
# gRPC clients on BoringSSL take no server with an Ed25519 certificate, though BoringSSL knows the algorithm.
#
# grpcio 1.74.0 from PyPI (C++, Python, Ruby and PHP share its core; grpc-java usually comes with BoringSSL too) offers no Ed25519 for signatures
# in the handshake. So the server finds none that fits and ends it ("no suitable signature algorithm"); the client says
# SSLV3_ALERT_HANDSHAKE_FAILURE. With an ECDSA certificate on P-256 the same two connect. Debian's python3-grpcio uses OpenSSL and takes both.
#
# Needs python3 with venv, and openssl.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check grpcio==1.74.0
make() {
    openssl req -x509 -nodes -days 2 -subj /CN=localhost -addext subjectAltName=DNS:localhost \
        -keyout "$1.key" -out "$1.pem" "${@:2}" 2>openssl.log || { cat openssl.log; exit 1; }
}
make ed25519 -newkey ed25519
make p256 -newkey ec -pkeyopt ec_paramgen_curve:P-256

cat >try.py <<'PYTHON'
import socket
import ssl
import sys
import threading
from pathlib import Path

import grpc


def handshake(name):
    """What a server with this certificate says of a client of grpcio."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_alpn_protocols(["h2"])
    context.load_cert_chain(name + ".pem", name + ".key")
    listener = socket.create_server(("127.0.0.1", 0))
    said = []

    def serve():
        connection, _ = listener.accept()
        try:
            with context.wrap_socket(connection, server_side=True) as stream:
                said.append(stream.version())
        except ssl.SSLError as error:
            said.append(error.reason)

    server = threading.Thread(target=serve)
    server.start()
    trusted = grpc.ssl_channel_credentials(Path(name + ".pem").read_bytes())
    with grpc.secure_channel(f"localhost:{listener.getsockname()[1]}", trusted) as channel:
        try:
            channel.unary_unary("/a.B/C")(b"", timeout=10)
        except grpc.RpcError:
            pass  # Nobody answers calls there.
        server.join()
    return said[0]


seen = {name: handshake(name) for name in ("ed25519", "p256")}
print("grpcio", grpc.__version__, seen)
sys.exit(seen != {"ed25519": "NO_SUITABLE_SIGNATURE_ALGORITHM", "p256": "TLSv1.3"})
PYTHON
venv/bin/python try.py 2>grpc.log || { cat grpc.log; echo "changed"; exit 1; }
