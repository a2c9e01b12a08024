"""Test cases for tests/wine/run. Each uses a new device with its own volumes."""

import sys
import time
import traceback
from contextlib import ExitStack
from pathlib import Path

import dialog  # noqa: F401 (registers its cases)
import installer  # noqa: F401 (registers its cases)
import states
from bitlocker import (
    ENCRYPTED,
    ENCRYPTING,
    EXTERNAL_KEY,
    PASSPHRASE,
    PASSWORD,
    PLAIN,
    TPM,
    TPM_AND_PIN,
    BitLocker,
)
from fixture import CASES, Machine, case, kinds
from machine import Exit, Servers, Windows, until

MBAM = r"HKLM\SOFTWARE\Policies\Microsoft\FVE\MDOPBitLockerManagement"


@case
def enrol(pc):
    pc.windows.configure(pc.servers, volumes=[])
    pc.agent("config", "check")
    assert "The service is running" in pc.agent("enrol", r"C:\setup.toml")
    assert "enrolled already" in pc.agent("enrol", r"C:\setup.toml")
    until("it answers", lambda: pc.windows.status()["running"])
    pc.agent("report")
    status = pc.windows.status()
    assert status["certificate"] and status["served_at_ms"] and not status["faults"], status
    assert [(volume["path"], volume["status"]) for volume in status["volumes"]] == [
        ("C:", "not-managed"),
        ("D:", "not-managed"),
    ], status
    assert not pc.bitlocker.changes


@case
def service(pc):
    pc.install()
    until("it has enrolled and is well", lambda: pc.windows.status().get("certificate") and pc.is_well())
    assert "another agent answers" in pc.agent("run", exits=(Exit.CONFLICT,))
    pc.windows.stop()
    assert "stopping" in pc.windows.log()
    assert not pc.windows.status()["running"] and not pc.is_well()


@case
def protect_c_and_d(pc):
    pc.install()
    until("it has enrolled", lambda: pc.windows.status().get("certificate"))
    pc.agent("protect", "D:", exits=(Exit.CONFLICT,))
    assert not pc.bitlocker.changes, "a data volume comes after that of Windows"
    for drive in pc.c, pc.d:
        assert "is being encrypted" in pc.agent("protect", drive.letter)
        assert drive.conversion == ENCRYPTING
    pc.c.conversion = pc.d.conversion = ENCRYPTED
    assert "D: is protected" in pc.agent("protect", pc.d.device, "--wait")
    keys = [pc.protected(pc.c), pc.protected(pc.d)]
    assert kinds(pc.c) == [TPM, PASSWORD] and kinds(pc.d) == [EXTERNAL_KEY, PASSWORD] and pc.d.auto_unlock
    assert pc.is_well()
    for key in keys:
        pc.read_out(key)


@case
def disclose_and_replace(pc):
    pc.c.encrypted_with(TPM)
    pc.install("C:")
    first = pc.protected(pc.c)
    pc.read_out(first)
    pc.agent("report")
    second = pc.protected(pc.c)
    assert second.password != first.password and first not in pc.c.protectors
    assert pc.servers.find(second)[0]["has_key_package"]
    pc.read_out(second)


@case
def locked_drive(pc):
    pc.d.encrypted_with(PASSPHRASE)
    pc.d.locked = True
    pc.install("D:")
    assert "unlock it first" in pc.wait_for_status(pc.d, "retrying")["summary"]
    assert not pc.bitlocker.changes and not pc.is_well()
    pc.d.locked = False
    pc.agent("report")
    first = pc.protected(pc.d)

    pc.d.locked = True
    pc.agent("verify-keys")
    assert pc.protected(pc.d) is first and pc.is_well()
    pc.read_out(first)
    assert "unlock it first" in pc.agent("report", exits=(Exit.PARTIAL,))
    assert first in pc.d.protectors and not pc.is_well()
    pc.d.locked = False
    pc.agent("report")
    assert pc.protected(pc.d) is not first
    assert kinds(pc.d) == [PASSWORD, PASSPHRASE] and not pc.d.auto_unlock, (
        "it is to be opened by its passphrase as before"
    )


@case
def suspended_protection(pc):
    pc.c.encrypted_with(TPM)
    pc.install("C:")
    key = pc.protected(pc.c)
    pc.c.clear_key, pc.c.suspend_count = True, 2
    assert "protection is suspended" in pc.agent("report", exits=(Exit.PARTIAL,))
    assert not pc.is_well()
    for restarts_left, is_resumed in (1, False), (0, True):
        pc.c.suspend_count = restarts_left
        pc.windows.restart()
        pc.windows.start()
        until("it answers", lambda: pc.windows.status()["running"])
        pc.agent("report", exits=(Exit.OK, Exit.PARTIAL))
        assert pc.c.is_protected == is_resumed, f"suspended for {restarts_left} restarts"
    assert pc.protected(pc.c) is key


def assert_needs_pin(pc):
    assert kinds(pc.c).count(TPM_AND_PIN) == 1 and set(kinds(pc.c)) == {TPM_AND_PIN, PASSWORD}, pc.c.protectors
    assert not {method for _, method in pc.bitlocker.changes} & {"ProtectKeyWithTPM", "ProtectKeyWithExternalKey"}, (
        pc.bitlocker.changes
    )


@case
def tpm_and_pin_taken_over(pc):
    theirs = pc.c.encrypted_with(TPM_AND_PIN, PASSWORD)
    pc.install("C:")
    first = pc.protected(pc.c, beside=theirs)
    # The servers learn of the PIN from a report, which may follow the first key.
    until("the volume is reported", lambda: pc.servers.find(first)[0]["status"] == "verified")
    pc.read_out(first)
    assert "stays until a new PIN is set" in pc.agent("report")
    assert first in pc.c.protectors and pc.servers.find(first)[0]["rotation_due"]
    pc.agent("prompt", typed=f"{first.password}\n{states.PIN}\n{states.PIN}\n")
    pc.agent("report")
    assert pc.protected(pc.c, beside=theirs) is not first
    [change] = pc.servers.ask(
        "auditor", "audit", "list", "--action", "unlock-change", "--device", pc.windows.status()["device_id"]
    )["records"]
    assert "pin" in str(change["details"]).lower(), change
    pc.agent("protect", "C:", "--tpm2")
    assert_needs_pin(pc)


@case
def tpm_and_pin_on_a_plain_drive(pc):
    theirs = pc.c.encrypted_with(TPM_AND_PIN)
    pc.c.conversion = PLAIN
    pc.install("C:")
    pc.wait_for_status(pc.c, "encrypting")
    pc.c.conversion = ENCRYPTED
    pc.protected(pc.c, beside=theirs)
    assert_needs_pin(pc)


def replace_pin(pc, pin, meanwhile):
    """Replaces a forgotten PIN as an administrator would.

    Protection is suspended, and the volume temporarily has no PIN protector.
    """
    pc.c.clear_key = True
    pc.c.protectors.remove(pin)
    said = meanwhile()
    pc.c.protectors.append(pin)
    assert_needs_pin(pc)
    assert "protection is suspended" in said, said
    pc.c.clear_key = False
    pc.agent("report")


@case
def tpm_and_pin_replaced_while_the_agent_comes(pc):
    def install():
        pc.install("C:")
        return until("it has looked", lambda: pc.volume(pc.c))["summary"]

    pin, old = pc.c.encrypted_with(TPM_AND_PIN, PASSWORD)
    replace_pin(pc, pin, install)
    pc.protected(pc.c, beside=[pin, old])


@case
def tpm_and_pin_replaced_after_a_disclosure(pc):
    [pin] = pc.c.encrypted_with(TPM_AND_PIN)
    pc.install("C:")
    first = pc.protected(pc.c, beside=[pin])
    pc.agent("report")
    pc.read_out(first)
    replace_pin(pc, pin, lambda: pc.agent("report", exits=(Exit.OK, Exit.PARTIAL)))
    pc.agent("rotate", "C:")
    assert pc.protected(pc.c, beside=[pin]) is not first


@case
def two_recovery_passwords_stay(pc):
    theirs = pc.c.encrypted_with(TPM, PASSWORD, PASSWORD)
    pc.install("C:")
    first = pc.protected(pc.c, beside=theirs)
    pc.agent("rotate", "C:")
    assert pc.protected(pc.c, beside=theirs) is not first
    evidence = pc.servers.directory / "evidence.txt"
    pc.servers.ask("auditor", "device", "evidence", pc.windows.status()["device_id"], "--out", evidence)
    for password in theirs[1:]:
        assert f"{password.id[1:-1].lower()} (foreign" in evidence.read_text(), evidence.read_text()


@case
def two_recovery_passwords_and_the_imported_one_goes_once_disclosed(pc):
    tpm, imported, unknown = pc.c.encrypted_with(TPM, PASSWORD, PASSWORD)
    export = pc.servers.directory / "mbam.csv"
    export.write_text(
        f"ComputerName,DomainName,RecoveryKeyId,RecoveryKey\n{pc.name},CORP,{imported.id},{imported.password}\n"
    )
    pc.servers.ask("administrator", "key", "import", export, "--yes")
    pc.install("C:")
    first = pc.protected(pc.c, beside=[tpm, imported, unknown])
    pc.agent("report")
    pc.servers.ask("administrator", "device", "merge", "--imported", "--yes")
    pc.agent("report")
    assert pc.protected(pc.c, beside=[tpm, imported, unknown]) is first, "an import is no reason for a new key"
    pc.read_out(imported)
    pc.agent("report")
    pc.protected(pc.c, beside=[tpm, unknown])
    assert imported not in pc.c.protectors


@case
def new_enrolment_replaces_the_earlier_key(pc):
    pc.c.encrypted_with(TPM)
    pc.install("C:")
    first = pc.protected(pc.c)
    pc.windows.stop()
    pc.install("C:")
    assert pc.protected(pc.c) is not first


@case
def killed_service(pc):
    def start_after_each_kill():
        while left := len(pc.kill_after):
            until(f"it is killed after {pc.kill_after[0]}", lambda: len(pc.kill_after) < left)
            # Windows would restart the service a minute later.
            pc.windows.start()

    pc.kill_after = ["ProtectKeyWithNumericalPassword", "ProtectKeyWithTPM", "Encrypt"]
    pc.install("C:")
    start_after_each_kill()
    pc.wait_for_status(pc.c, "encrypting")
    pc.windows.kill()
    pc.c.conversion = ENCRYPTED
    pc.windows.start()
    first = pc.protected(pc.c)

    pc.read_out(first)
    pc.windows.kill()
    pc.kill_after = ["ProtectKeyWithNumericalPassword", "DeleteKeyProtector"]
    pc.windows.start()
    start_after_each_kill()
    until("it answers", lambda: pc.windows.status()["running"])
    pc.agent("report")
    second = pc.protected(pc.c)
    assert second is not first and kinds(pc.c) == [TPM, PASSWORD]
    pc.read_out(second)


@case
def mbam_policy_left_behind(pc):
    told = f"MBAM's policy is still set on this machine ({MBAM})"
    pc.windows.wine(
        "reg",
        "add",
        MBAM,
        "/v",
        "KeyRecoveryServiceEndPoint",
        "/t",
        "REG_EXPAND_SZ",
        "/d",
        "https://mbam.corp.example/",
        "/f",
    )
    try:
        pc.c.encrypted_with(TPM)
        pc.install("C:")
        pc.protected(pc.c)
        pc.agent("report")
        assert told in pc.agent("status") and pc.windows.log().count(told) == 1
        assert pc.is_well(), "both run side by side for weeks"
    finally:
        # The registry key remains, as it may after a group policy is removed.
        pc.windows.wine("reg", "delete", MBAM, "/v", "KeyRecoveryServiceEndPoint", "/f")
    pc.agent("report")
    assert "MBAM" not in pc.agent("status")
    assert "can't be read" not in pc.windows.log()


def passes(function, pc):
    begun, fault = time.monotonic(), ""
    try:
        function(pc)
        pc.check_afterwards()
    except Exception:  # noqa: BLE001 (the case fails with this traceback)
        fault = "".join([traceback.format_exc(), *pc.bitlocker.faults, "The agent's log:\n", pc.windows.log()])
    print(
        f"{'FAIL' if fault else 'PASS'}  {function.__name__.replace('_', ' ')} ({time.monotonic() - begun:.0f} s)",
        flush=True,
    )
    print(fault, end="", flush=True)
    pc.remove()
    return not fault


def main(program, package, directory, *words):
    cases = [function for function in CASES if not words or any(word in function.__name__ for word in words)]
    if not cases:
        return "no case has such a name"
    directory = Path(directory).resolve()
    with ExitStack() as afterwards:
        bitlocker, windows = BitLocker(), Windows(directory)
        servers = afterwards.enter_context(Servers(Path(program).resolve(), directory / "servers"))
        afterwards.callback(windows.end)
        servers.prepare()
        windows.prepare(Path(package).resolve(), bitlocker.server_address[1])
        failed = sum(not passes(function, Machine(servers, windows, bitlocker)) for function in cases)
    print(f"WINE FAILED: {failed} of {len(cases)} cases" if failed else f"WINE PASSED: {len(cases)} cases")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
