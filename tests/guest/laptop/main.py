"""Plays a scenario on each laptop in turn. tests/guest/run calls this program.

Usage: main.py laptop | layouts  IMAGE-DIRECTORY  WORK-DIRECTORY
"""

import os
import re
import shlex
import sys
import tarfile
from pathlib import Path

import layouts
from machine import Failure, Laptop, check, log, wait_for
from servers import HelpDesk, Servers

OLD_PASSPHRASE, NEW_PASSPHRASE = "forgotten passphrase", "a passphrase for tomorrow"
VOLUME = "/dev/vda2"
INSTALLER_KEY = "/var/lib/holdfast-agent/install.key"


def slots(laptop):
    return laptop.run(f"cryptsetup luksDump {VOLUME} | sed -n 's/^ *\\([0-9]*\\): luks2$/\\1/p' | sort -n").split()


def opens(laptop, secret):
    test = f"printf %s {shlex.quote(secret)} | cryptsetup open --test-passphrase --key-file - {VOLUME}"
    code, output = laptop.attempt(test)
    if code not in (0, 2):
        raise Failure(f"cryptsetup: {output}")
    return code == 0


def wait_until_healthy(laptop):
    wait_for("a healthy status", lambda: laptop.attempt("holdfast-agent status --check")[0] == 0)
    log(laptop.run("holdfast-agent status"))


def install(laptop, servers, name):
    """Does what an unattended installation does. Nobody gives the agent a secret afterwards."""
    laptop.boot(OLD_PASSPHRASE)
    laptop.run(f"""
        install -d -m 0700 $(dirname {INSTALLER_KEY})
        (umask 077; head -c 32 /dev/urandom | base64 -w 0 >{INSTALLER_KEY})
        printf %s '{OLD_PASSPHRASE}' | cryptsetup luksAddKey --key-file - \
            --pbkdf pbkdf2 --pbkdf-force-iterations 1000 {VOLUME} {INSTALLER_KEY}""")
    log(laptop.run("tar -C /tmp -xf /dev/vdb; dpkg --install /tmp/*.deb | tail -n 2"))
    laptop.write("/run/setup.toml", servers.setup_file(name))
    log(laptop.run("holdfast-agent enrol /run/setup.toml"))
    wait_for("the verdict Compliant", lambda: servers.verdict(name) == "Compliant")
    log("the servers' verdict: Compliant")
    wait_for("the removal of the installer's key", lambda: laptop.attempt(f"test -e {INSTALLER_KEY}")[0])
    check("the key slots", slots(laptop), ["0", "30", "31"])
    wait_until_healthy(laptop)


def unlock_in_grub(laptop, secret):
    laptop.power_on(through_grub=True)
    log("typing at GRUB's prompt " + repr(laptop.console.expect(r"Enter passphrase for.*?\): ")[0]))
    laptop.console.send_slowly(secret + "\r")
    check("GRUB's answer", laptop.console.expect("Invalid passphrase|/boot is readable")[0], "/boot is readable")
    laptop.cut_power()


def set_passphrase(laptop, key):
    """Logs in on the console as a user without privileges, and answers the agent's questions."""
    console = laptop.console
    for typed, awaited in [
        ("alice", "Password: "),
        ("alice", r"alice@\S*\$ "),
        ("holdfast-agent set-passphrase; echo exit=$?.", r"\) > "),
        (key, r"\) > "),
        (NEW_PASSPHRASE, r"\) > "),
        (NEW_PASSPHRASE, r"\[y/N\] "),
        ("y", r"exit=\d"),
    ]:
        is_secret = typed in (key, NEW_PASSPHRASE)
        if is_secret:
            # The echo is turned off just after the prompt, sooner than a person could type.
            wait_for("the echo to be off", lambda: "-echo" in laptop.run("stty -a -F /dev/ttyS0").split())
        console.send(typed + "\r")
        shown = console.expect(rf"^.*?({awaited}|exit=\d)")
        log("console: " + " ".join(re.sub(r"\x1b\[[\d;?]*\w", "", shown[0]).split())[-300:])
        if is_secret and typed in shown[0]:
            raise Failure("the console shows a secret")
        if shown[1].startswith("exit="):
            break
    check("set-passphrase", (typed, shown[1]), ("y", "exit=0"))


def play_day(laptop, servers, name, has_boot_inside):
    if has_boot_inside:
        laptop.run("""
            echo GRUB_ENABLE_CRYPTODISK=y >/etc/default/grub
            grub-install --locales= --fonts= /dev/vda
            echo 'echo /boot is readable' >/boot/grub/grub.cfg""")
    laptop.shut_down()

    log("the user has forgotten the passphrase, and calls the help desk")
    key = HelpDesk(servers.about["portal"]).read_key(name)
    if has_boot_inside:
        unlock_in_grub(laptop, key)
    laptop.boot(key)
    # The report tells the agent of the disclosure, after which the key must stay valid.
    laptop.run("holdfast-agent report")
    check("the disclosed key unlocks the disk after a report", opens(laptop, key), True)
    replacements = [row["Replacement"] for row in servers.rows("disclosed-not-rotated", name)]
    check("the reported replacement", replacements, ["after-new-passphrase"])
    set_passphrase(laptop, key)
    wait_for("the rotation", lambda: not servers.rows("disclosed-not-rotated", name))
    wait_for("the removal of the disclosed key", lambda: not opens(laptop, key))
    wait_until_healthy(laptop)
    journal = laptop.run("journalctl --no-pager --boot --unit holdfast-agent")
    check("secrets in the agent's log", [secret for secret in (key, NEW_PASSPHRASE) if secret in journal], [])

    # The prompt of systemd 257 asks only twice, so each old secret gets its own boot.
    for what, secret in [("key", key), ("passphrase", OLD_PASSPHRASE)]:
        laptop.shut_down()
        log(f"the next morning: the old {what}, and then the new passphrase")
        laptop.boot(NEW_PASSPHRASE, refused=[secret])
    check("the servers' verdict", servers.verdict(name), "Compliant")
    next_key = HelpDesk(servers.about["portal"]).read_key(name)
    check("the help desk's next key unlocks the disk", opens(laptop, next_key), True)
    check("servers that listen", servers.listening(), 2)


def play(scenario, image, work, servers, layout):
    """Returns True if the scenario passes on one laptop."""
    name = f"laptop-{layout}"
    log(f"== {name}")
    laptop = Laptop(image / layout, work / layout, work / "files.tar")
    try:
        install(laptop, servers, name)
        if scenario == "laptop":
            play_day(laptop, servers, name, has_boot_inside=layout == "lvm")
        else:
            layouts.play(laptop, servers, layout, image.parent / "layouts")
        return True
    except Failure as failure:
        log(f"FAILED: {failure}")
        if laptop.is_up:
            log(laptop.attempt("holdfast-agent status; journalctl --no-pager -b -n 40")[1])
        return False
    finally:
        laptop.cut_power()


def main(scenario, image, work):
    with tarfile.open(work / "files.tar", "w") as archive:
        for package in work.glob("*.deb"):
            archive.add(package, package.name)
    servers = Servers(work / "programs/holdfast", work / "servers")
    try:
        servers.call("administrator", "cert", "agent-ca", "create")
        if scenario == "layouts":
            servers.set_policy(layouts.POLICY)
        servers.kill_leader()
        chosen = os.environ.get("GUEST_LAYOUTS", "lvm btrfs").split()
        passed = all(play(scenario, image, work, servers, layout) for layout in chosen)
    finally:
        servers.stop()
    print("GUEST PASSED" if passed else "GUEST FAILED")
    sys.exit(0 if passed else 1)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3]))
