"""Verifies a receipt, a checkpoint and an audit export.

Written only from formats-evidence.md, formats-sealing.md and formats-audit.md in docs/reference.

usage: evidence.py NODE_CA.PEM RECEIPT CHECKPOINT EXPORT
"""

import base64
import datetime
import hashlib
import ipaddress
import json
import sys
import uuid
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature
from cryptography.x509.oid import ExtendedKeyUsageOID

ECDSA = ec.ECDSA(hashes.SHA256())
CA = x509.load_pem_x509_certificate(Path(sys.argv[1]).read_bytes())


def number(value, length):
    return value.to_bytes(length, "big")


def ids(*texts):
    return b"".join(uuid.UUID(text).bytes for text in texts)


def fail(what):
    sys.exit(what)


def load(path, form):
    """Loads one JSON object of the given format, and rejects duplicate fields."""

    def unique(pairs):
        fields = dict(pairs)
        return fields if len(fields) == len(pairs) else fail("doubled field")

    text = Path(path).read_text("utf-8")
    fields = json.loads(text, object_pairs_hook=unique)
    return fields if fields["format"] == form else fail("another format")


def moment(when):
    return datetime.datetime.fromtimestamp(when / 1000, datetime.UTC).replace(tzinfo=None)


def life(certificate):
    """Returns the validity period in naive UTC. Before cryptography 42, the names lack `_utc`."""
    if hasattr(certificate, "not_valid_before_utc"):
        both = certificate.not_valid_before_utc, certificate.not_valid_after_utc
        return tuple(at.replace(tzinfo=None) for at in both)
    return certificate.not_valid_before, certificate.not_valid_after


def signed(file, statement, when, later):
    """Verifies the signature and its one-certificate chain, as of the signing time."""
    (der,) = (base64.b64decode(text) for text in file["signer_chain"])
    leaf = x509.load_der_x509_certificate(der)
    try:
        CA.public_key().verify(leaf.signature, leaf.tbs_certificate_bytes, ECDSA)
    except InvalidSignature:
        fail("not of the CA")
    begins, ends = life(leaf)
    at = max(moment(when), begins) if later else moment(when)
    if not begins <= at <= ends:
        fail("not valid then")
    usage = leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    if ExtendedKeyUsageOID.SERVER_AUTH not in usage:
        fail("not for servers")
    names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    if uris != [f"spiffe://{file['cluster_id']}/node/{file['node_id']}"]:
        fail(f"signed by {uris}")
    signature = base64.b64decode(file["signature"])
    signature, others = signature[:64], signature[64:]
    if statement.startswith(b"holdfast receipt v1\0") and len(others) in range(32, 481, 32):
        batch = [others[at : at + 32] for at in range(0, len(others), 32)] + [hashlib.sha256(statement).digest()]
        statement = b"holdfast receipt batch v1\0" + b"".join(sorted(batch))
    elif len(signature) != 64 or others:
        fail("no signature")
    r, s = (int.from_bytes(half, "big") for half in (signature[:32], signature[32:]))
    try:
        leaf.public_key().verify(encode_dss_signature(r, s), statement, ECDSA)
    except InvalidSignature:
        fail("the signature is wrong")


receipt = load(sys.argv[2], "holdfast receipt v1")
statement = (
    b"holdfast receipt v1\0"
    + ids(*(receipt[name] for name in ("cluster_id", "device_id", "volume_id", "protector_id")))
    + number(receipt["version"], 4)
    + bytes.fromhex(receipt["sealed_digest"])
    + number(receipt["term"], 8)
    + number(receipt["index"], 8)
    + number(receipt["audit_sequence"], 8)
    + bytes.fromhex(receipt["audit_hash"])
    + number(receipt["escrowed_at_ms"], 8)
    + number(receipt["node_id"], 8)
)
signed(receipt, statement, receipt["escrowed_at_ms"], later=True)

checkpoint = load(sys.argv[3], "holdfast audit checkpoint v1")
statement = (
    b"holdfast audit checkpoint v1\0"
    + ids(checkpoint["cluster_id"])
    + number(checkpoint["sequence"], 8)
    + bytes.fromhex(checkpoint["hash"])
    + number(checkpoint["term"], 8)
    + number(checkpoint["index"], 8)
    + number(checkpoint["time_ms"], 8)
    + number(checkpoint["node_id"], 8)
)
signed(checkpoint, statement, checkpoint["time_ms"], later=False)


def sized(data):
    return number(len(data), 4) + data


PERSONAL_DETAILS = {
    "approver",
    "credentials",
    "filter_actor",
    "grantee",
    "grantee_login",
    "identity",
    "kept_value",
    "logins",
    "new_value",
    "old_value",
    "proposer",
    "reason",
    "requester",
    "search_term",
    "setting",
    "tested",
}


def details(record, personal):
    """Returns the alternating names and values of the personal details, or of the others."""
    fields = []
    for name, values in sorted(record["details"].items()):
        if (name in PERSONAL_DETAILS) == personal:
            for value in values if isinstance(values, list) else [values]:
                text = value if isinstance(value, str) else json.dumps(value)
                fields += [name.encode(), text.encode()]
    return fields


def digest(record, part):
    """Returns the salted digest of a personal part, or the one that its erasure has left."""
    if part == "caller":
        address = ipaddress.ip_address(record["address"]).packed if "address" in record else b""
        fields = [record["actor"].encode(), address]
    else:
        names = "user_domain", "user_name", "host_name", "reason_text", "ticket"
        fields = [record[name].encode() for name in names] + details(record, personal=True)
    if part == "caller" and "actor_name" in record:
        fields = [*fields, record["actor_name"].encode()]
    if "salt" in record[part]:
        start = f"holdfast audit {part} v1\0".encode() + bytes.fromhex(record[part]["salt"])
        return hashlib.sha256(start + b"".join(map(sized, fields))).digest()
    if any(fields):
        fail(f"record {record['sequence']} has content in an erased part")
    return bytes.fromhex(record[part]["digest"])


def canonical(record):
    def text(name):
        return sized(record[name].encode())

    def id_of(name):
        return sized(ids(record[name]) if record[name] else b"")

    def numbers(name):
        return sized(b"".join(number(one, 8) for one in record.get(name, [])))

    return (
        b"holdfast audit v1\0"
        + b"".join(number(record[n], 8) for n in ("sequence", "time_ms", "term", "index", "count"))
        + number(record["version"], 4)
        + text("caller_kind")
        + text("action")
        + text("outcome")
        + id_of("request_id")
        + id_of("device_id")
        + id_of("volume_id")
        + id_of("protector_id")
        + text("reason_code")
        + numbers("erased_callers")
        + numbers("erased_subjects")
        + sized(b"".join(map(sized, details(record, personal=False))))
        + digest(record, "caller")
        + digest(record, "subject")
    )


with open(sys.argv[4], encoding="utf-8") as export_file:
    header, *records, end = map(json.loads, export_file)
if (header["line"], header["format"]) != ("header", "holdfast audit export v1"):
    fail("another header")
if header["cluster_id"] != checkpoint["cluster_id"]:
    fail("another cluster")
before, sequence, known = header["previous_hash"], header["first"], {}
time_ms = 0
for record in records:
    if (record["line"], record["sequence"], record["previous_hash"]) != ("record", sequence, before):
        fail(f"record {sequence} does not continue the chain")
    if record["time_ms"] < time_ms and "clock_set_back" not in record["details"]:
        fail(f"record {sequence} is older than its predecessor")
    time_ms = record["time_ms"]
    before = hashlib.sha256(bytes.fromhex(before) + canonical(record)).hexdigest()
    if record["hash"] != before:
        fail(f"record {sequence} has not its hash")
    known[sequence] = before
    sequence += 1
if end != {"line": "end", "count": len(records), "last": sequence - 1, "hash": before}:
    fail("another end")
if sequence - 1 != header["last"]:
    fail("another last record")
for source in (
    (checkpoint["sequence"], checkpoint["hash"]),
    (
        receipt["audit_sequence"],
        receipt["audit_hash"],
    ),
):
    if known.get(source[0]) != source[1]:
        fail(f"record {source[0]} is not as it is known")
erasures = {record["sequence"]: record for record in records if record["action"] == "erasure"}
erased = set()
for record in records:
    for part in "caller", "subject":
        if "salt" not in record[part]:
            at, by = record["sequence"], record[part]["erased_by"]
            if by <= at or at not in erasures.get(by, {}).get(f"erased_{part}s", []):
                fail(f"record {at} was blanked without an erasure")
            erased.add(at)

print(f"all of it holds; erased records: {len(erased)}")
