#!/usr/bin/env python3
"""Restores a preview's backup whose records were converted from 0.1.0, and checks their restrictions,
the old audit records and the calls of the old agents. Needs root.

    tests/formats/converted.py check PROGRAM_DIRECTORY tests/formats/converted/MODE.tar.xz

Commit ddec501c has restored the archive's 0.1.0.backup, and has then written its state.backup. All other
files are from 0.1.0, as tests/formats/upgrade.py of that commit describes: keys.json has each recovery
key with 0.1.0's answer to each help desk, seen.json has 0.1.0's listings, and machines/ and people/
have the certificates. All of that is test data."""

import hashlib
import json
import ssl
import subprocess
import sys
import time
import urllib.parse
import uuid
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))
from cluster import TIMEOUT, run
from releases import DAY, PREVIEW_REMEDY, RESTORED_NODE, ROOT_KEY, cluster, holdfast, main, refused, restored, set_clock

DISCLOSURE = ["--reason", "LOST_PIN", "--user", "alice@corp.example", "--ticket", "INC-1"]
HELP_DESKS = ["people/helen", "people/fiona", "people/sam"]
# The records with several installations, and the help desks that lose a key with a token's group or
# with a group that was added after an automatic merge.
SHARED = ["reinstalled", "victim", "twin"]
LOST_ACCESS = {
    "people/fiona": ["reinstalled", "reinstalled-again", "victim", "twin", "imported-matched-and-grouped"],
    "people/sam": ["impostor", "other-twin"],
}


def id_of(name):
    return str(uuid.UUID(bytes=hashlib.sha256(name.encode()).digest()[:16], version=4))


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def encode(fields):
    """Encodes a protobuf message. The field numbers in this file are those of 0.1.0."""
    message = b""
    for number, value in fields.items():
        if isinstance(value, int):
            message += varint(number << 3) + varint(value)
        else:
            value = encode(value) if isinstance(value, dict) else value.encode() if isinstance(value, str) else value
            message += varint(number << 3 | 2) + varint(len(value)) + value
    return message


def decode(message):
    """Returns the first value of each field of a protobuf message."""
    rest, fields = list(reversed(message)), {}

    def number():
        byte = rest.pop()
        return byte if byte < 128 else byte & 127 | number() << 7

    while rest:
        field, kind = divmod(number(), 8)
        value = number() if kind == 0 else bytes(rest.pop() for _ in range(8 if kind == 1 else number()))
        fields.setdefault(field, value)
    return fields


def exchange(url, request, *options):
    """Makes a gRPC call as an ordinary client. Returns the headers and the response."""
    Path("request").write_bytes(b"\0" + len(request).to_bytes(4, "big") + request)
    done = subprocess.run(
        [
            "curl",
            "--silent",
            "--show-error",
            "--http2",
            "--cacert",
            cluster.about["node_ca"],
            "--dump-header",
            "/dev/stderr",
            "--header",
            "content-type: application/grpc",
            "--data-binary",
            "@request",
            *options,
            url,
        ],
        capture_output=True,
        timeout=TIMEOUT,
        check=False,
    )
    return urllib.parse.unquote(done.stderr.decode()), done.stdout[5:]


def url_of(method):
    return f"https://{cluster.address(1)}/holdfast.v1.{method}"


def call(method, request, *options):
    headers, response = exchange(url_of(method), request, *options)
    assert "grpc-status: 0" in headers, f"{method}: {headers}"
    return decode(response)


def identity(directory):
    return ["--cert", next(Path(directory).glob("*.pem")), "--key", next(Path(directory).glob("*.key"))]


def report(name, device=None):
    """Returns the report of an encrypted system volume, with a configured user and a login."""
    volume = {1: id_of(f"volume {name}"), 2: 1, 3: "C:", 6: 3, 7: 1, 13: id_of(f"key {name}")}
    login = {1: {1: "corp.example", 2: "colleague"}, 2: int(time.time()) * 1000, 900: 4}
    return encode(
        {
            1: str(uuid.uuid4()),
            2: id_of(device or name),
            3: f"{name}.corp.example",
            4: "Windows 11",
            7: {1: "corp.example", 2: f"{name}-user"},
            8: volume,
            11: login,
            12: f"SN-{device or name}",
            14: "0.1.0",
        }
    )


def answer(key, user):
    """Returns "disclosed" if the user gets the right key without an approval, or else the reason."""
    done = cluster.attempt(
        "key", "disclose", key["id"], *DISCLOSURE, "--timeout", TIMEOUT // 2, "-o", "json", user=user
    )
    if done.returncode != 0:
        return json.loads(done.stderr.splitlines()[-1])["error"]["reason"]
    assert json.loads(done.stdout)["recovery_key"] == key["recovery_key"], key
    return "disclosed"


def check_first_backup():
    """Checks that a backup of 0.1.0 is refused, and that no data directory is left to hinder 0.2.0."""
    restore = cluster.command_line("backup", "restore", "0.1.0.backup", "--config", cluster.config(1))
    for command in restore, ["holdfast", "backup", "verify", "0.1.0.backup", *ROOT_KEY]:
        refused("(commit bcf11e0d) first", *command)

    assert not Path("cluster/nodes/1/data").exists()


def check_callers():
    """Checks that an ordinary client is served, and that the server of each preview gets the remedy."""
    assert call("AdminService/ListGrants", b"", *identity("people/ruth"))

    hello = f"https://{cluster.address(RESTORED_NODE, 'peer')}/holdfast.peer.v1.PeerService/Hello"
    for stated in [], ["--header", "holdfast-protocol: 2"]:
        headers, _ = exchange(hello, b"", *stated, *identity("cluster/nodes/2"))
        assert PREVIEW_REMEDY in headers, headers


def check_devices():
    """Checks that users are kept, and that a shared record has no self-service and accepts no agent."""
    seen = json.loads(Path("seen.json").read_text())
    entitled = lambda users: {one["user"] for one in users if one["self_service"]}
    for name in "finance", "reinstalled", "victim", "twin":
        line = f"device user list {id_of(name)}"
        before = [user for one in seen[line]["installations"] for user in one["users"]]
        users = holdfast(*line.split())["users"]
        assert {one["user"] for one in users} == {one["user"] for one in before}, users
        assert entitled(users) == (set() if name in SHARED else entitled(before)), users
    for name in SHARED:
        headers, _ = exchange(url_of("ComplianceService/ReportCompliance"), report(name), *identity(f"machines/{name}"))
        assert "enrol with a new token" in headers, headers
    # Two certificates of the configured agent CA are one device, with the users of the later one.
    assert entitled(holdfast("device", "user", "list", id_of("own-ca"))["users"]) == {"corp.example\\own-ca-again-user"}
    call("ComplianceService/ReportCompliance", report("own-ca-again", "own-ca"), *identity("machines/own-ca-again"))


def check_mode(has_dual_control):
    """Checks the mode, and the grants that were unconfirmed in 0.1.0."""
    assert holdfast("cluster", "mode")["mode"] == ("two-person" if has_dual_control else "standard")
    expected = {"wanda": ["shop"]} if has_dual_control else {"uma": [], "ulf": [], "wanda": []}
    listed = "uma", "ulf", "wanda"
    grants = {one["grantee"]: one["groups"] for one in holdfast("user", "list")["grants"] if one["grantee"] in listed}
    assert grants == expected, grants
    assert holdfast("approval", "change", "list")["changes"] == []


def new_csr():
    run(
        "openssl",
        "req",
        "-new",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
        "-nodes",
        "-subj",
        "/CN=agent",
        "-keyout",
        "renewed.key",
        "-outform",
        "DER",
        "-out",
        "csr",
    )
    return Path("csr").read_bytes()


def check_agents():
    """Sends the requests of enrolled agents of 0.1.0. The escrow has the bytes that one has written."""
    own = ["--cert", "agent/identity.pem"]
    call("EscrowService/GetEscrowKey", b"", *own)
    [kept] = Path("agent/spool/kept").iterdir()
    call("EscrowService/EscrowRecoveryKey", decode(kept.read_bytes()[16:])[3], *own)
    assert answer(json.loads(Path("late-key.json").read_text()), "help_desk") == "disclosed"

    renewed = call(
        "CertificateService/RenewCertificate", encode({1: str(uuid.uuid4()), 2: new_csr()}), *identity("machines/shop")
    )
    Path("renewed.pem").write_text(ssl.DER_cert_to_PEM_cert(renewed[1]))
    own = ["--cert", "renewed.pem", "--key", "renewed.key"]
    digest = call("ComplianceService/ReportCompliance", report("shop"), *own)[11]
    # 0x11 starts field 2, which is a fixed64.
    assert 1 in call("ComplianceService/CheckIn", encode({1: id_of("shop")}) + b"\x11" + digest, *own)


def check_expired_renewal():
    _, chain, _, key = identity("machines/finance")
    run("openssl", "x509", "-in", chain, "-outform", "DER", "-out", "expired")
    expired, csr = Path("expired").read_bytes(), new_csr()
    Path("statement").write_bytes(b"holdfast expired renewal v1\0" + hashlib.sha256(expired).digest() + csr)
    run("openssl", "dgst", "-sha256", "-sign", key, "-out", "signature", "statement")
    request = {1: str(uuid.uuid4()), 2: id_of("finance"), 3: expired, 4: csr, 5: Path("signature").read_bytes()}
    assert 1 in call("EnrolmentService/RenewExpiredCertificate", encode(request))


def check(archive):
    run("tar", "--extract", "--file", archive)
    set_clock(60)
    receipts = (f"--receipt={path}" for path in Path("receipts").iterdir())
    holdfast("audit", "verify", "audit.jsonl", "--checkpoint", "checkpoint.json", *receipts)
    for name in "lost", "victim":
        holdfast("device", "verify-evidence", f"{name}.evidence")
    check_first_backup()

    expected = json.loads(Path("keys.json").read_text())
    verified = holdfast("backup", "verify", "state.backup", *ROOT_KEY)
    assert verified["keys_opened"] == len(expected)
    for user, names in LOST_ACCESS.items():
        for name in names:
            expected[name]["answers"][user] = "OUTSIDE_GROUPS"

    with restored():
        for name, key in expected.items():
            answers = {user: answer(key, user) for user in HELP_DESKS}
            assert answers == key["answers"], f"{name}: {answers} instead of {key['answers']}"
        holdfast("audit", "verify", user="auditor")
        print("no help desk gets a key that it did not get from 0.1.0")
        assert holdfast("device", "group", "list")["groups"] == ["Finance", "finance", "laptops", "shop"]
        check_devices()
        check_mode(has_dual_control=archive.name == "dual-control.tar.xz")
        check_callers()
    if archive.name == "standard.tar.xz":
        # An agent's certificate is valid for 90 days, and can be renewed after 60.
        for days, check_calls in (80, check_agents), (100, check_expired_renewal):
            set_clock(days * DAY)
            with restored():
                check_calls()
        print("the agents report, escrow and renew")


if __name__ == "__main__":
    main({"check": check}, __doc__)
