#!/usr/bin/env python3
"""Has the programs of 0.1.0 (commit eb63a8ae) write a backup with the cases that a conversion must
handle, or upgrades from such a backup. Needs root.

    tests/formats/upgrade.py write|check PROGRAM_DIRECTORY tests/formats/upgrade/MODE.tar.xz

MODE is `standard` or `dual-control`. The backup is taken as "Upgrade from 0.1.0" in the manual
describes. In the archive, keys.json has each recovery key with 0.1.0's answer to each help desk,
seen.json has 0.1.0's listings, and machines/ and people/ have the certificates. All of that is test
data."""

import hashlib
import json
import random
import re
import shutil
import ssl
import subprocess
import time
import urllib.parse
import uuid
from pathlib import Path

from releases import (
    DAY,
    HOME,
    REMEDY,
    TIMEOUT,
    addresses,
    agent,
    cluster,
    command_line,
    eventually,
    holdfast,
    main,
    new_installation,
    newest_key,
    restored,
    run,
    servers,
    set_clock,
)

# The exit code of a command whose change is pending.
PENDING = 8
REASON = ["--reason", "test"]
DISCLOSURE = ["--reason", "LOST_PIN", "--user", "alice@corp.example", "--ticket", "INC-1"]
HELP_DESKS = ["people/helen", "people/fiona", "people/sam"]
keys = {}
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
    """Makes a gRPC call that states no version, like 0.1.0. Returns the headers and the response."""
    body = ["--request", "POST"]
    if request is not None:
        Path("request").write_bytes(b"\0" + len(request).to_bytes(4, "big") + request)
        body = ["--data-binary", "@request"]
    done = subprocess.run(
        [
            "curl",
            "--silent",
            "--show-error",
            "--http2",
            "--cacert",
            cluster()["node_ca"],
            "--dump-header",
            "/dev/stderr",
            "--header",
            "content-type: application/grpc",
            *body,
            *options,
            url,
        ],
        capture_output=True,
        timeout=TIMEOUT,
        check=False,
    )
    return urllib.parse.unquote(done.stderr.decode()), done.stdout[5:]


def url_of(method):
    return f"https://{addresses()[0]}/holdfast.v1.{method}"


def call(method, request, *options):
    headers, response = exchange(url_of(method), request, *options)
    assert "grpc-status: 0" in headers, f"{method}: {headers}"
    return decode(response)


def identity(directory):
    return ["--cert", next(Path(directory).glob("*.pem")), "--key", next(Path(directory).glob("*.key"))]


def attempt(*arguments, user="administrator"):
    return subprocess.run(
        command_line(*arguments, user=user), capture_output=True, text=True, timeout=TIMEOUT, check=False
    )


def propose(*arguments):
    done = attempt(*arguments)
    assert done.returncode == PENDING, f"{arguments}: {done.stdout}{done.stderr}"


def approve(*arguments):
    """Makes a change that needs the second administrator."""
    propose(*arguments)
    newest = holdfast("approval", "change", "list")["changes"][-1]
    holdfast("approval", "change", "approve", str(newest["change_id"]), user="people/ruth")


def person(name, role, *scope):
    run("holdfast", "user", "create", name, "--dir", "cluster/pki", "--out", f"people/{name}")
    holdfast("user", "grant", f"operator/{name}", role, *scope)


def new_key(name):
    password = "-".join(f"{random.randrange(65536) * 11:06}" for _ in range(8))
    keys[name] = {"id": id_of(f"key {name}"), "recovery_key": password}
    return keys[name]["id"], password


def escrow(name, device, volume, user):
    key, password = new_key(name)
    holdfast(
        "key",
        "escrow",
        "--device",
        id_of(device),
        "--volume",
        id_of(f"volume {volume}"),
        "--protector",
        key,
        "--receipt-out",
        f"receipts/{name}.json",
        user=user,
        stdin=password,
    )


def report(name, device=None, volume=None, lists=None):
    """Returns the report of an encrypted system volume, with a configured user and a login."""
    volume = {1: id_of(f"volume {volume or name}"), 2: 1, 3: "C:", 6: 3, 7: 1, 13: id_of(f"key {lists or name}")}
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


def machine(name, token, device=None, volume=None, lists=None):
    """Adds an installation with one key. Without a token, its certificate is from `tls.agent_ca`."""
    own = ["--device", id_of(device or name), "--out", f"machines/{name}"]
    if token:
        run(
            "holdfast",
            "device",
            "enrol",
            "--token-file",
            f"{token}.token",
            *own,
            "--addr",
            addresses()[0],
            "--cacert",
            cluster()["node_ca"],
        )
    else:
        run("holdfast", "cert", "issue", "agent", "--dir", "cluster/pki", *own)
    call("ComplianceService/ReportCompliance", report(name, device, volume, lists), *identity(f"machines/{name}"))
    escrow(name, device or name, volume or name, f"machines/{name}")


def write_people():
    """Makes the grants that precede the first key, and therefore need no confirmation."""
    holdfast("key", "controls", "set", "--per-hour", "500", "--per-day", "500", "--cluster-per-hour", "900")
    holdfast("user", "grant", "operator/helpdesk", "help-desk")
    holdfast("user", "grant", "operator/auditor", "auditor")
    person("ruth", "administrator")
    person("helen", "advanced-help-desk")
    person("fiona", "help-desk", "--group", "finance")
    person("sam", "help-desk", "--group", "shop")
    person("wanda", "help-desk", "--group", "shop")
    person("mia", "data-migration")
    person("dennis", "help-desk")
    approve("settings", "set", "user.domains", "corp.example")
    approve("user", "link", "operator/admin", "--no-login")


def write_devices():
    holdfast("cert", "agent-ca", "create")
    holdfast("token", "create", "--group", "laptops", "--count", "1", "--out", "setup.toml")
    for group in "finance", "shop":
        holdfast("token", "create", "--group", group, "--count", "50", "--out", f"{group}.token")
    holdfast("token", "create", "--device", id_of("no-group"), "--out", "one.token")
    for name in "finance", "reinstalled", "victim", "old-board", "twin":
        machine(name, "finance")
    for name in "shop", "lost", "held", "deleted", "denied":
        machine(name, "shop")
    machine("no-group", "one")
    machine("own-ca", None)
    machine("new-board", "shop", volume="old-board")
    holdfast("device", "user", "remove", id_of("reinstalled"), "reinstalled-user@corp.example")
    approve("device", "user", "add", id_of("finance"), "assigned@corp.example")

    # These records have several installations.
    machine("reinstalled-again", "finance", device="reinstalled")
    machine("impostor", "shop", device="victim")
    machine("own-ca-again", None, device="own-ca")
    machine("other-twin", "shop", device="twin")
    # Alternating reports reveal that two machines share an id.
    for name in "twin", "other-twin", "twin":
        call("ComplianceService/ReportCompliance", report(name, "twin"), *identity(f"machines/{name}"))

    holdfast("device", "group", "add", "shop", id_of("reinstalled"), id_of("own-ca"))
    # Two groups differ only in case.
    holdfast("device", "group", "add", "Finance", id_of("held"))
    holdfast("device", "mark-lost", id_of("lost"), *REASON)
    for name in "held", "victim":
        holdfast("device", "hold", id_of(name), *REASON)
    holdfast("device", "rotate", id_of("shop"))
    holdfast("device", "retire", id_of("deleted"), *REASON)
    approve("device", "delete", id_of("deleted"), *REASON)
    holdfast("cert", "deny", f"agent/{id_of('denied')}", *REASON)


def write_imports():
    names = "unmerged", "matched", "matched-and-grouped", "by-hand"
    rows = [",".join([f"{name}.corp.example", *new_key(f"imported-{name}")]) for name in names]
    Path("import.csv").write_text("\n".join(["Computer,KeyId,RecoveryPassword", *rows, ""]))
    holdfast("key", "import", "import.csv", "--yes", user="people/mia")
    for name in "matched", "matched-and-grouped":
        machine(name, "shop", lists=f"imported-{name}")
    holdfast("device", "merge", "--imported", "--yes")
    holdfast("device", "group", "add", "finance", id_of("matched-and-grouped"))
    holdfast("device", "merge", "by-hand.corp.example", id_of("shop"))
    escrow("without-agent", "without-agent", "without-agent", "people/mia")


def log_in():
    """Leaves a session of the portal in cookies.txt, and an unused login link in link.json."""
    link = holdfast("user", "login-link")["url"]
    browser = [
        "curl",
        "--silent",
        "--show-error",
        "--fail",
        "--insecure",
        "--cookie",
        "cookies.txt",
        "--cookie-jar",
        "cookies.txt",
    ]
    hidden = re.findall(r'type="hidden" name="(\w+)" value="([^"]+)"', run(*browser, link))
    run(*browser, "--data", urllib.parse.urlencode([*hidden, ("link", link)]), link)
    Path("link.json").write_text(json.dumps(holdfast("user", "login-link", user="people/ruth")))


def write_decisions(has_dual_control):
    if has_dual_control:
        holdfast("key", "controls", "set", "--dual-control", "finance")
        propose("device", "group", "remove", "finance", id_of("finance"))
        propose("key", "controls", "set", "--no-dual-control")
    # Approval 1 is used, 2 is unused, 3 is denied, and 4 waits.
    key = keys["finance" if has_dual_control else "lost"]["id"]
    for number, decision in enumerate([["approve"], ["approve"], ["deny", *REASON], None], 1):
        user = "people/helen" if number < 3 else "help_desk"
        holdfast("approval", "key", "request", key, *DISCLOSURE, user=user)
        if decision:
            holdfast("approval", "key", *decision, str(number), user="people/ruth")
        if number == 1:
            holdfast("key", "disclose", key, *DISCLOSURE, "--approval", "1", user=user)
    approve("user", "erase", "shop-user@corp.example", *REASON)
    holdfast("cert", "deny", "operator/dennis", *REASON)
    # These grants stay unconfirmed. The last one widens a confirmed grant.
    person("uma", "administrator")
    person("ulf", "help-desk")
    holdfast("user", "grant", "operator/wanda", "help-desk")
    propose("user", "link", "operator/helen", "--no-login")
    propose("device", "mark-found", id_of("lost"), *REASON)
    propose("device", "lift-hold", id_of("held"), *REASON)
    propose("device", "user", "add", id_of("shop"), "proposed@corp.example")
    propose("settings", "set", "self_service.users", "recent")
    propose("settings", "set", "retention.audit_days", "400")
    holdfast("key", "mass-recovery", "propose", "--for", "8h", *REASON)
    holdfast("key", "mass-recovery", "confirm", "1", user="people/ruth")
    log_in()


def write_evidence():
    for name in "lost", "victim":
        holdfast("device", "evidence", id_of(name), "--out", f"{name}.evidence", user="auditor")
    holdfast("audit", "checkpoint", "--out", "checkpoint.json", user="auditor")
    holdfast("audit", "export", "--out", "audit.jsonl", user="auditor")
    listings = [
        "device list",
        "device list --state retired",
        "device deletions",
        "user list",
        "user erasures",
        "token list",
        "cert list",
        "key controls show",
        "approval change list",
        "approval key list --all",
    ]
    listings += [f"device user list {id_of(name)}" for name in ("finance", "shop", "reinstalled", "victim", "twin")]
    Path("seen.json").write_text(json.dumps({line: holdfast(*line.split()) for line in listings}, indent=1))


def answer(key, user):
    """Returns "disclosed" if the user gets the right key without an approval, or else the reason."""
    done = attempt("key", "disclose", key["id"], *DISCLOSURE, user=user)
    if done.returncode != 0:
        return json.loads(done.stderr.splitlines()[-1])["error"]["reason"]
    assert json.loads(done.stdout)["recovery_key"] == key["recovery_key"], key
    return "disclosed"


def back_up(node):
    """Backs up a stopped server, and returns the position of its log."""
    made = holdfast(
        "backup",
        "from-data-dir",
        f"cluster/nodes/{node}/data",
        "--to",
        f"/run/{node}.backup",
        "--key-file",
        "cluster/root.key",
    )
    return made["log_term"], made["log_index"]


def write(archive):
    assert run("holdfast", "--version").split() == ["holdfast", "0.1.0"]
    Path("receipts").mkdir()
    # Only the files of the development cluster are used, because its state already has a key.
    with new_installation(devices=0):
        pass
    for node in cluster()["nodes"]:
        shutil.rmtree(node["data_dir"])
    with servers(1, 2, 3):
        nodes = ("--node={node_id}={client_address},{peer_address}".format(**node) for node in cluster()["nodes"])
        holdfast("cluster", "init", "--pki", "cluster/pki", "--admin", "admin", *nodes)
        eventually(lambda: holdfast("cluster", "status", "--safe-to-stop"))
        write_people()
        write_devices()
        write_imports()
        write_decisions(has_dual_control=archive.name == "dual-control.tar.xz")
        with agent():
            eventually(Path("agent/identity.pem").exists)
        write_evidence()
    shutil.copy(f"/run/{max([1, 2, 3], key=back_up)}.backup", "state.backup")

    # The backup lacks the rest: 0.1.0's answers, and an escrow whose request the agent keeps.
    with servers(1, 2, 3):
        eventually(lambda: holdfast("cluster", "status", "--safe-to-stop"))
        for key in keys.values():
            key["answers"] = {user: answer(key, user) for user in HELP_DESKS}
        with agent():
            run("holdfast-agent", "protect", "--wait", f"{HOME}/volume.img", stdin="test passphrase\n")
        key = newest_key()["protector_id"]
        late = holdfast("key", "disclose", key, *DISCLOSURE, user="help_desk")["recovery_key"]
    Path("keys.json").write_text(json.dumps(keys, indent=1))
    Path("late-key.json").write_text(json.dumps({"id": key, "recovery_key": late}))
    Path("written").write_text(str(int(time.time())))
    # The renewals after a user's private key would be most of the archive.
    for file in Path("people").glob("*/*.key"):
        file.write_text("".join(file.read_text().partition("-----END PRIVATE KEY-----\n")[:2]))
    omitted = "data", "log.txt", "volume.img", "systemd", "request", "*.p12"
    run("tar", "--create", "--xz", *(f"--exclude={name}" for name in omitted), "--file", archive, ".")


def check_refusals():
    """Checks that calls of an administrator, a new device and a server of 0.1.0 get the remedy."""
    peer = f"https://{cluster()['nodes'][0]['peer_address']}/holdfast.peer.v1.PeerService/Hello"
    for url, options in [
        (url_of("AdminService/ListGrants"), identity("people/ruth")),
        (url_of("EnrolmentService/Enrol"), []),
        (peer, identity("cluster/nodes/2")),
    ]:
        # The server refuses by the headers, and resets a stream whose body is still to come. curl 7.88
        # then discards the response, so no body is sent. Only a peer states its version in the body.
        headers, _ = exchange(url, b"" if url == peer else None, *options)
        assert REMEDY in headers, f"{url}: {headers}"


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


def check_mode(conversion, has_dual_control):
    """Checks the mode, and that the grants are those that the conversion has announced."""
    assert holdfast("cluster", "mode")["mode"] == ("two-person" if has_dual_control else "standard")
    expected = {"wanda": ["shop"]} if has_dual_control else {"uma": [], "ulf": [], "wanda": []}
    listed = {one["grantee"]: bool(one["kept"]) for one in conversion["unconfirmed_grants"]}
    assert listed == {name: name in expected for name in ("uma", "ulf", "wanda")}, listed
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
    expected = json.loads(Path("keys.json").read_text())
    verified = holdfast("backup", "verify", "state.backup", "--key-file", "cluster/root.key")
    assert verified["keys_opened"] == len(expected)
    assert {one["device_id"] for one in verified["conversion"]["shared_devices"]} == set(map(id_of, SHARED)), verified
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
        check_mode(verified["conversion"], has_dual_control=archive.name == "dual-control.tar.xz")
        check_refusals()
    if archive.name == "standard.tar.xz":
        # An agent's certificate is valid for 90 days, and can be renewed after 60.
        for days, check_calls in (80, check_agents), (100, check_expired_renewal):
            set_clock(days * DAY)
            with restored():
                check_calls()
        print("the agents report, escrow and renew")


if __name__ == "__main__":
    main({"write": write, "check": check}, __doc__)
