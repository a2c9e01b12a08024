#!/usr/bin/env python3
"""Writes the files of a small installation to an archive, or continues to work with those of an
archive (CONTRIBUTING.md). Needs root.

    tests/formats/releases.py write|check PROGRAM_DIRECTORY ARCHIVE

The archive has three data directories, a backup, an audit export, a LUKS2 volume and the state of
its agent. Its keys and certificates are test data. Private namespaces give the installation the
same paths, ports and machine id everywhere, and libfaketime keeps its certificates valid."""

import contextlib
import json
import os
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

HOME = Path("/run/installation")
# Time limit, in seconds, for a command or a condition.
TIMEOUT = 120
DAY = 86400
REMEDY = "the upgrade is a backup and a restore"
HOST_NAME = "frozen.corp.example"
AGENT_CONFIG = """
servers = {servers}
node_ca = "{node_ca}"
state_dir = "{home}/agent"
socket = "/run/agent.sock"
token_file = "{home}/setup.toml"
host_name = "{host_name}"
users = ["alice@corp.example"]
volumes = ["{home}/volume.img"]
manage_system_volumes = false
report.jitter_s = 0
keys.seal_with = "host"
"""


def run(*command, stdin=""):
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout


def refused(*command):
    """Checks that a command fails with the remedy for 0.1.0."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert done.returncode != 0 and REMEDY in done.stderr, f"{command}: {done.stdout}{done.stderr}"


def eventually(condition):
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            assert condition(), "the condition is false"
            return
        except AssertionError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


@contextlib.contextmanager
def running(*commands):
    processes = [subprocess.Popen(command, stdout=sys.stderr) for command in commands]
    try:
        yield
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            process.wait(TIMEOUT)


def cluster():
    return json.loads(Path("cluster.json").read_text())


def addresses():
    return [node["client_address"] for node in cluster()["nodes"]]


def command_line(*arguments, user="administrator"):
    """Returns a command for a user of cluster.json, or for the identity in the directory `user`."""
    files = cluster().get(user) or {"cert": next(Path(user).glob("*.pem")), "key": next(Path(user).glob("*.key"))}
    connection = ["--addr", ",".join(addresses()), "--cacert", cluster()["node_ca"]]
    return [
        "holdfast",
        *arguments,
        *connection,
        "--cert",
        files["cert"],
        "--key",
        files["key"],
        "--timeout",
        "60",
        "-o",
        "json",
    ]


def holdfast(*arguments, user="administrator", stdin=""):
    return json.loads(run(*command_line(*arguments, user=user), stdin=stdin))


def config(node):
    return f"{HOME}/cluster/nodes/{node}/holdfast.toml"


def servers(*nodes):
    return running(*(["holdfast", "server", "--config", config(node)] for node in nodes))


@contextlib.contextmanager
def agent():
    run("mount", "--bind", "systemd", "/var/lib/systemd")
    status = Path("agent/status.json")
    status.unlink(missing_ok=True)
    with running(["holdfast-agent", "run"]):
        # A command that came first would lock the state directory itself.
        eventually(lambda: status.exists() and Path("/run/agent.sock").exists())
        yield


def newest_key():
    found = holdfast("key", "find", run("cryptsetup", "luksUUID", "volume.img").strip(), user="help_desk")
    return max(found["keys"], key=lambda key: key["version"])


def recover(volume):
    """Checks that the help desk gets a key that unlocks the volume."""
    reason = ["--user", "alice@corp.example", "--reason-text", "test"]
    disclosed = holdfast("key", "disclose", newest_key()["protector_id"], *reason, user="help_desk")
    run("cryptsetup", "open", "--test-passphrase", "--key-file=-", volume, stdin=disclosed["recovery_key"])
    return True


def create_volume(path, slots):
    """Creates a small LUKS2 volume whose header has space for this many key slots."""
    run("truncate", "--size=3M", path)
    run(
        "cryptsetup",
        "luksFormat",
        "--batch-mode",
        "--key-file=-",
        "--key-size=256",
        "--pbkdf=pbkdf2",
        "--pbkdf-force-iterations=1000",
        f"--luks2-keyslots-size={slots * 128}k",
        path,
        stdin="test passphrase",
    )


@contextlib.contextmanager
def new_installation(devices):
    """Runs a new cluster, and prepares a volume and the configuration of an agent."""
    Path("systemd").mkdir()
    create_volume("volume.img", slots=6)
    with running(["holdfast", "dev", "--dir", "cluster", "--devices", str(devices)]):
        eventually(Path("cluster/dev.json").exists)
        description = json.loads(Path("cluster/dev.json").read_text())
        Path("cluster.json").write_text(json.dumps({**description, "program": "holdfast"}))
        Path("agent.toml").write_text(
            AGENT_CONFIG.format(
                servers=json.dumps(addresses()), node_ca=cluster()["node_ca"], home=HOME, host_name=HOST_NAME
            )
        )
        yield


def set_clock(seconds):
    """Makes the programs start this long after the archive was written."""
    offset = int(Path("written").read_text()) + seconds - int(time.time())
    os.environ.update(
        FAKETIME=f"{offset:+}", FAKETIME_DONT_FAKE_MONOTONIC="1", LD_PRELOAD="/usr/$LIB/faketime/libfaketimeMT.so.1"
    )


@contextlib.contextmanager
def restored():
    """Restores the backup at the address of the first server, and runs that server."""
    shutil.rmtree("cluster/nodes/1/data", ignore_errors=True)
    # A restored server needs a new id.
    if not Path("cluster/nodes/1/node-4.pem").exists():
        run(
            "holdfast",
            "cert",
            "issue",
            "node",
            "--dir",
            "cluster/pki",
            "--id",
            "4",
            "--host",
            "127.0.0.1",
            "--out",
            "cluster/nodes/1",
        )
    text = Path(config(1)).read_text().replace("node_id = 1", "node_id = 4")
    Path(config(1)).write_text(text.replace("node-1.", "node-4."))
    holdfast("backup", "restore", "state.backup", "--keep-node-id", "--config", config(1))
    with servers(1):
        eventually(lambda: holdfast("cluster", "confirm-restore"))
        holdfast("root-key", "unseal", "--auto")
        yield


def write(archive):
    with new_installation(devices=20):
        holdfast("device", "group", "create", "laptops")
        holdfast("token", "create", "--group", "laptops", "--count", "1", "--out", "setup.toml")
        with agent():
            eventually(Path("agent/identity.pem").exists)
            run("holdfast-agent", "protect", "--wait", f"{HOME}/volume.img", stdin="test passphrase\n")
            run("holdfast-agent", "report")
        holdfast("backup", "create", "--to", "state.backup")
        holdfast("audit", "export", "--out", "audit.jsonl", user="auditor")
    Path("written").write_text(str(int(time.time())))
    for segment in Path("cluster").glob("nodes/*/data/wal/*.log"):
        run("fallocate", "--dig-holes", segment)
    run("tar", "--create", "--xz", "--sparse", "--exclude=log.txt", "--file", archive, ".")


def check_refusal():
    """Checks that every command refuses a data directory of 0.1.0, and leaves it unchanged."""
    data = Path("cluster/nodes/1/data")

    def changes():
        return {path: path.stat().st_ctime_ns for path in [data, *data.rglob("*")]}

    before = changes()
    for command in [], ["check-config"], ["set-address", "2=127.0.0.1:1"]:
        refused("holdfast", "server", *command, "--config", config(1))
    refused(*command_line("backup", "restore", "state.backup", "--config", config(1)))
    refused("holdfast", "backup", "from-data-dir", data, "--to", "new.backup", "--key-file", "cluster/root.key")
    assert changes() == before
    print("the data directory is refused")


def check_servers():
    # This server must compute the same state again from its WAL and its snapshots.
    shutil.rmtree("cluster/nodes/3/data/state")
    with servers(1, 2, 3):
        eventually(lambda: holdfast("cluster", "status", "--safe-to-stop"))
        recover("volume.img")
        holdfast("audit", "verify", user="auditor")
    print("the servers disclose the key")


def check(archive):
    run("tar", "--extract", "--file", archive)
    set_clock(60)
    [receipt] = Path("agent/spool/receipts").iterdir()
    holdfast("key", "verify-receipt", receipt)
    holdfast("audit", "verify", "audit.jsonl", "--receipt", receipt)
    print("the audit export and the receipt are valid")
    if archive.name == "0.1.0.tar.xz":
        check_refusal()
    else:
        check_servers()

    run("holdfast", "backup", "verify", "state.backup", "--key-file", "cluster/root.key")
    # The agent's certificate is due for renewal by then.
    set_clock(80 * DAY)
    identity = Path("agent/identity.pem").read_text()
    with restored():
        recover("volume.img")
        print("the restored backup has the key")
        with agent():
            run("holdfast-agent", "report")
            run("holdfast-agent", "verify-keys")
            run("holdfast-agent", "rotate")
            eventually(lambda: newest_key()["version"] > 1 and recover("volume.img"))
            eventually(lambda: Path("agent/identity.pem").read_text() != identity)
        holdfast("audit", "verify", user="auditor")
    print("the agent reports, rotates the key and renews its certificate")


def isolate(programs):
    """Starts the script again in private namespaces, where this call prepares them and returns."""
    if "HOLDFAST_TEST_NAMESPACE" not in os.environ:
        namespaces = ["unshare", "--mount", "--net", "--uts", "--pid", "--kill-child", "--mount-proc"]
        os.execvpe("unshare", [*namespaces, sys.executable, *sys.argv], {**os.environ, "HOLDFAST_TEST_NAMESPACE": "1"})
    os.environ.clear()
    os.environ.update(PATH=f"{programs}:/usr/sbin:/usr/bin", HOLDFAST_AGENT_CONFIG=f"{HOME}/agent.toml")
    run("ip", "link", "set", "lo", "up")
    socket.sethostname(HOST_NAME)
    for directory in filter(os.path.exists, ["/run", "/dev/shm", "/sys/class/dmi"]):
        run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", directory)
    Path("/run/machine-id").write_text("5d1c0b7e3a2f4c6d8e9f0a1b2c3d4e5f\n")
    run("mount", "--bind", "/run/machine-id", "/etc/machine-id")
    HOME.mkdir()
    os.chdir(HOME)


def main(actions, usage):
    if len(sys.argv) != 4 or sys.argv[1] not in actions:
        sys.exit(usage)
    programs, archive = (Path(path).resolve() for path in sys.argv[2:])
    isolate(programs)
    actions[sys.argv[1]](archive)


if __name__ == "__main__":
    main({"write": write, "check": check}, __doc__)
