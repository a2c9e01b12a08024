#!/usr/bin/env bash
# rustls-pki-types leaves certificates out of a PEM file without an error, where other readers find all of them.
#
# A file of two CAs, as it is needed while one replaces the other, gives one CA if the two were joined without a line end between them, or if
# the file begins with a byte order mark, as Windows PowerShell writes it. The reader knows a BEGIN only at the begin of a line, and takes
# everything else for text around the blocks. So whoever reads trust anchors with it has to look at the blocks first.
#
# Seen with rustls-pki-types 1.16.0 (crates.io), beside cryptography 46.0.3 (PyPI).
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv python
python/bin/pip --quiet install cryptography==46.0.3
mkdir -p rust/src
cat >rust/Cargo.toml <<'TOML'
[package]
name = "count"
edition = "2021"
[dependencies]
rustls-pki-types = { version = "=1.16.0", features = ["std"] }
TOML
cat >rust/src/main.rs <<'RUST'
use rustls_pki_types::{pem::PemObject, CertificateDer};

fn main() {
    for file in std::env::args().skip(1) {
        let read: Result<Vec<_>, _> = CertificateDer::pem_file_iter(&file).unwrap().collect();
        println!("{file} {}", read.map_or("error".to_owned(), |found| found.len().to_string()));
    }
}
RUST
cargo build --quiet --manifest-path rust/Cargo.toml

cat >files.py <<'PYTHON'
import datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding


def ca(name):
    key, now = Ed25519PrivateKey.generate(), datetime.datetime.now(datetime.UTC)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    made = x509.CertificateBuilder().subject_name(name).issuer_name(name).public_key(key.public_key())
    made = made.serial_number(x509.random_serial_number()).not_valid_before(now)
    made = made.not_valid_after(now + datetime.timedelta(days=1))
    return made.sign(key, None).public_bytes(Encoding.PEM)

old, new = ca("old"), ca("new")
files = {
    "as-it-should-be": old + new,
    "no-line-end-between": old.rstrip() + new,
    "byte-order-mark": b"\xef\xbb\xbf" + old + new,
}
for name, content in files.items():
    Path(name).write_bytes(content)
    print(name, len(x509.load_pem_x509_certificates(content)))
PYTHON
python/bin/python files.py >cryptography
cut -d ' ' -f 1 cryptography | xargs rust/target/debug/count >rustls

{ echo "file rustls-pki-types cryptography" && join --nocheck-order rustls cryptography; } | column -t
expected='as-it-should-be 2 2
no-line-end-between 1 2
byte-order-mark 1 2'
[ "$(join --nocheck-order rustls cryptography)" = "$expected" ] || { echo "CHANGED: this is not what was seen before"; exit 1; }
