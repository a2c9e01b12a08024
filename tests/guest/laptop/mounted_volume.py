"""Encrypts a data disk in place while it is mounted and written to, as docs/operate/agent-protect.md describes."""

import json

from machine import check, log, wait_for

# writing.sh uses the same disk.
DISK = "/dev/vdc"
KEY_FILE = "/var/lib/scenario/data.key"
# cryptsetup's exit code for a key that no slot accepts.
WRONG_KEY = 2
# The agent's exit code for a volume that waits for a person.
PARTIAL = 7
PRELUDE = """fail() { echo "$*"; exit 1; }; . /var/tmp/assertions.sh; . /var/tmp/writing.sh"""


def run(laptop, script):
    """Runs a script that can call the functions of writing.sh."""
    log(laptop.run(f"{PRELUDE}\n{script}"))


def status(laptop):
    volumes = json.loads(laptop.run("holdfast-agent status --output json"))["volumes"]
    [volume] = [volume for volume in volumes if volume["path"] == DISK]
    return volume


def disclose(laptop, servers):
    request = [status(laptop)["key_id"], "--user", f"alice@{laptop.name}", "--reason-text", "test"]
    return servers.query("help_desk", "key", "disclose", *request)["recovery_key"]


def try_key(laptop, key):
    """Returns the exit code of cryptsetup's test of `key`."""
    return laptop.attempt(f"printf %s {key} | cryptsetup open --test-passphrase --key-file - {DISK}")[0]


def encrypted_bytes(laptop):
    metadata = json.loads(laptop.run(f"cryptsetup luksDump --disable-locks --dump-json-metadata {DISK}"))
    segments = [segment for segment in metadata["segments"].values() if not segment.get("flags")]
    sizes = [segment["size"] for segment in segments if segment["type"] == "crypt"]
    return sum(int(size) for size in sizes if size != "dynamic")


def mount_unfinished(laptop, key):
    """Stops the agent, and mounts the volume, whose encryption must be unfinished."""
    run(
        laptop,
        f"""systemctl stop holdfast-agent
        cryptsetup luksDump $disk | grep 'Requirements:.*reencrypt' || fail 'the encryption has already ended'
        printf %s {key} | cryptsetup open --key-file - $disk data
        mount /dev/mapper/data /mnt/data""",
    )


def resume_under_writes(laptop):
    run(
        laptop,
        """(write_on; touch /run/writer-ended) &>/run/writer.log &
        systemctl start holdfast-agent
        wait_for 300 pgrep --full '[c]ryptsetup reencrypt.*--resume-only'
        writes_go_on""",
    )


def encrypt_until_power_cut(laptop, servers):
    """Begins the encryption, cuts the power during it, and returns the disclosed recovery key."""
    run(
        laptop,
        f"""mkdir /var/lib/scenario; fill; umount /mnt/data
        (umask 077; head -c 32 /dev/urandom >{KEY_FILE}); sync
        holdfast-agent protect $disk --key-file {KEY_FILE}""",
    )
    key = disclose(laptop, servers)
    mount_unfinished(laptop, key)

    before = encrypted_bytes(laptop)
    resume_under_writes(laptop)
    wait_for("progress of the encryption", lambda: encrypted_bytes(laptop) != before)
    log(f"the power is cut; the encryption has advanced from {before} to {encrypted_bytes(laptop)} bytes")
    laptop.cut_power()
    return key


def finish_encryption(laptop, servers, disclosed_key):
    """Completes the encryption under writes, and checks every file and the rotation of the key."""
    mount_unfinished(laptop, disclosed_key)
    run(laptop, "compare")

    resume_under_writes(laptop)
    # Without a TPM the agent has not stored the key file.
    laptop.run(f"holdfast-agent protect {DISK} --key-file {KEY_FILE}")
    wait_for("the end of the encryption", lambda: status(laptop)["status"] == "protected")
    run(laptop, "touch /run/enough; cat /run/writer.log; wait_for 120 test -e /run/writer-ended; compare")
    run(laptop, "umount /mnt/data; e2fsck -fn /dev/mapper/data")

    # The rotation waits for the key file, which the agent has forgotten again.
    version = status(laptop)["version"]
    check("the exit code of the rotation", laptop.attempt(f"holdfast-agent rotate {DISK}")[0], PARTIAL)
    laptop.run(f"holdfast-agent protect {DISK} --key-file {KEY_FILE}")
    wait_for("the rotation", lambda: status(laptop)["version"] > version)
    wait_for("the removal of the disclosed key", lambda: try_key(laptop, disclosed_key) == WRONG_KEY)
    check("cryptsetup's exit code for the help desk's new key", try_key(laptop, disclose(laptop, servers)), 0)
    laptop.run(f"cryptsetup open --test-passphrase --key-file {KEY_FILE} {DISK}")
