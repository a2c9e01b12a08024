"""Follows "Upgrade from 0.1.0" in the manual under load, and checks that every receipt has its key.

Usage, as root, where OLD is a directory with the two programs of 0.1.0:
    unshare --mount --net python3 -B from_first_release.py HOLDFAST HOLDFAST_AGENT EMPTY_DIRECTORY OLD

The cluster and the laptop are installed with the manual, units and package scripts of 0.1.0. The
load comes from enrolled devices that run `holdfast key escrow` of 0.1.0. manual.py lists the
stand-ins.
"""

import contextlib
import itertools
import json
import os
import random
import re
import subprocess
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import manual
from manual import WORK, commands, follow, hosts, rig, sh

COMMIT = "eb63a8ae"
OLD, SOURCES = Path(sys.argv[4]).absolute(), WORK / "sources"
SERVERS, LAPTOP = ("keys1", "keys2", "keys3"), "the laptop"
BACKUP = "/var/tmp/upgrade.backup"
# A device may have 64 volumes, so each writer can store keys for at least five minutes, and the
# highest hourly quota covers all of them.
WRITERS, DEVICES_PER_WRITER, WRITE_INTERVAL = 3, 5, 1
os.environ["HOLDFAST_TEST_HOST_SECONDS"] = "3000"
# The recovery key of each key id that has a receipt.
acknowledged = {}


def holdfast(line):
    return json.loads(sh(f"holdfast {line} -o json"))


def install(disk):
    assert sh(f"{OLD}/holdfast --version").split() == ["holdfast", "0.1.0"]
    sh(f"mkdir {SOURCES} /mnt/packages/new; mv /mnt/packages/*.deb /mnt/packages/new")
    sh(f"git -C {manual.REPOSITORY} archive {COMMIT} deploy docs/install | tar -x -C {SOURCES}")
    sh(f"ln -sf {OLD}/holdfast {WORK}/bin/holdfast")
    for name, scripts in ("holdfast", "server"), ("holdfast-agent", "agent"):
        manual.build_package(SOURCES, OLD / name, scripts, Path(f"/mnt/packages/{name}_0.1.0_all.deb"))
    for name in *SERVERS, LAPTOP:
        manual.Host(name)
    hosts[LAPTOP].run(f"mknod {disk} b 7 {os.minor(os.stat(disk).st_rdev)}")
    # The laptop has no TPM, so by default its agent would store no key with which to rotate.
    hosts[LAPTOP].run("systemctl set-environment HOLDFAST_AGENT_KEYS_SEAL_WITH=host")
    sections = "Create the cluster", "Escrow the first key", "Work from your own machine"
    follow(commands("install/servers.md", *sections, sources=SOURCES), disk)
    follow(commands("install/servers.md", "Secure the root key and rehearse a restore", sources=SOURCES)[:1])
    sh("cp /media/safe/root.key .")
    for host in hosts.values():
        host.run("rm ./*.deb; cp /mnt/packages/new/*.deb .")


def enrol():
    device = str(uuid.uuid4())
    sh(f"holdfast device enrol --token-file load.toml --device {device} --out {device}")
    return ["--device", device, "--cert", *Path(device).glob("*.pem"), "--key", *Path(device).glob("*.key")]


def write_keys(devices, stop):
    for device in itertools.cycle(devices):
        key, password = str(uuid.uuid4()), "-".join(f"{random.randrange(65536) * 11:06}" for _ in range(8))
        receipt = Path("receipts", key)
        escrow = [
            OLD / "holdfast",
            "key",
            "escrow",
            *device,
            "--volume",
            key,
            "--protector",
            key,
            "--receipt-out",
            receipt,
        ]
        done = subprocess.run(escrow, input=password, capture_output=True, text=True, timeout=120, check=False)
        if done.returncode == 0:
            acknowledged[key] = password
        else:
            print(f"[load] no receipt: {done.stderr.strip()[:200]}", flush=True)
        if stop.wait(WRITE_INTERVAL):
            return


@contextlib.contextmanager
def load():
    sh(f"mkdir receipts; holdfast token create --group laptops --count {WRITERS * DEVICES_PER_WRITER} --out load.toml")
    stop, fleets = threading.Event(), [[enrol() for _ in range(DEVICES_PER_WRITER)] for _ in range(WRITERS)]
    with ThreadPoolExecutor(WRITERS) as pool:
        writers = [pool.submit(write_keys, devices, stop) for devices in fleets]
        try:
            yield
        finally:
            stop.set()
            for writer in writers:
                writer.result()


def wait_for_receipts(situation):
    wanted = len(acknowledged) + 3 * WRITERS
    rig.wait_for(f"receipts {situation}", lambda: len(acknowledged) >= wanted)
    print(f"== {len(acknowledged)} receipts {situation}", flush=True)


def on_servers(step, names=SERVERS):
    assert step[0] == "each server", step
    return {name: follow([(name, step[1])]) for name in names}


def upgrade_servers(create, verify, stop, back_up, *replace):
    follow([create, verify])
    wait_for_receipts("after the trial backup")
    # The first host lacks these keys, so the restore depends on the manual's choice of a backup.
    on_servers(stop, SERVERS[:1])
    wait_for_receipts("without the first server")
    on_servers(stop, SERVERS[1:])
    # This key has to wait on the laptop.
    hosts[LAPTOP].run("holdfast-agent rotate || [ $? = 7 ]")

    for name in SERVERS:
        sh(f"scp root.key {name}:/srv/")
    printed = on_servers(back_up)
    newest = max(
        SERVERS, key=lambda name: [int(re.search(rf"{word} (\d+)", printed[name])[1]) for word in ("term", "index")]
    )
    sh(f"scp {newest}:{BACKUP} chosen.backup; scp chosen.backup keys1:{BACKUP}")
    for name in SERVERS:
        hosts[name].run("rm root.key")
    for step in replace:
        on_servers(step)
    sh(f"ln -sf {manual.PROGRAM} {WORK}/bin/holdfast")
    follow(restore_steps())
    members = holdfast("cluster status --safe-to-stop")["members"]
    assert [(one["voter"], one["unsealed"]) for one in members] == [(True, True)] * 3, members


def restore_steps():
    for machine, line in commands("operate/restore.md", "Restore from a backup"):
        yield machine, line.replace(str(manual.BACKUPS), BACKUP)
        if "--join" in line:
            wait_for_receipts(f"after the setup of {machine}")


def disclose(key):
    return holdfast(f"key disclose {key} --reason LOST_PASSPHRASE --user bob@example.org")["recovery_key"]


def laptop_key(disk):
    """Returns the id of the laptop's key, or None while the agent is replacing it."""
    status = json.loads(hosts[LAPTOP].run("holdfast-agent status -o json"))
    [volume] = [volume for volume in status["volumes"] if volume["path"] == disk]
    return volume["key_id"] if volume["finished"] else None


def check_new_key(disk, previous, program):
    """Checks that the running agent is `program`, and that the help desk unlocks the disk with its new key."""
    running = hosts[LAPTOP].run("/proc/$(systemctl show --value -p MainPID holdfast-agent)/exe --version")
    assert running == sh(f"{program} --version"), running
    hosts[LAPTOP].run("holdfast-agent report")
    key = rig.wait_for("the laptop's new key", lambda: (key := laptop_key(disk)) != previous and key)
    hosts[LAPTOP].run("holdfast-agent verify-keys")
    sh(f"printf %s {disclose(key)} | cryptsetup open --test-passphrase --key-file - {disk}")
    print(f"== {running.strip()} has reported, and has escrowed a key that unlocks {disk}", flush=True)
    return key


def check_receipts():
    holdfast("key controls set --per-hour 1000 --per-day 1000 --cluster-per-hour 1000")
    with ThreadPoolExecutor(WRITERS) as pool:
        for (key, password), disclosed in zip(acknowledged.items(), pool.map(disclose, acknowledged), strict=True):
            assert disclosed == password, key
    holdfast("user grant alice auditor")
    holdfast("audit export --out audit.jsonl")
    rig.run("holdfast", "audit", "verify", "audit.jsonl", *(f"--receipt=receipts/{key}" for key in acknowledged))


def main():
    *server_steps, agent_step = commands("operate/upgrade.md", "Upgrade from 0.1.0")
    with manual.laptop_disk() as disk, manual.network():
        install(disk)
        first = rig.wait_for("the laptop's first key", lambda: laptop_key(disk))
        with load():
            upgrade_servers(*server_steps)
            second = check_new_key(disk, first, OLD / "holdfast-agent")
            follow([agent_step])
            hosts[LAPTOP].run("holdfast-agent rotate")
            check_new_key(disk, second, manual.AGENT)
            wait_for_receipts("after the upgrade")
        disclose(first)
        check_receipts()
    print(f"UPGRADE PASSED: each of {len(acknowledged)} receipts has its key and its audit record")


main()
