"""Plays tests/bitlocker-*.toml, with one test case for each state."""

import json
import tomllib
from pathlib import Path

from bitlocker import (
    ENCRYPTED,
    ENCRYPTING,
    EXTERNAL_KEY,
    PASSPHRASE,
    PASSWORD,
    PAUSED,
    PLAIN,
    TPM,
    TPM_AND_PIN,
    Protector,
    new_password,
)
from fixture import case
from machine import Exit, until

FVE = r"HKLM\SOFTWARE\Policies\Microsoft\FVE"
RESTART = {
    "update": r"HKLM\SOFTWARE\Microsoft\Windows\CurrentVersion\WindowsUpdate\Auto Update\RebootRequired",
    "servicing": r"HKLM\SOFTWARE\Microsoft\Windows\CurrentVersion\Component Based Servicing\RebootPending",
}
PRODUCT = r"HKLM\SYSTEM\CurrentControlSet\Control\ProductOptions"
SERVICES = r"HKLM\SYSTEM\CurrentControlSet\Services"
RULES = 'encrypt_operating_system = "required"\nencrypt_fixed_data = "required"\n'
KINDS = {
    "tpm": TPM,
    "external-key": EXTERNAL_KEY,
    "foreign": PASSWORD,
    "tpm-pin": TPM_AND_PIN,
    "tpm-startup-key": 5,
    "certificate": 7,
    "passphrase": PASSPHRASE,
}
CONVERSIONS = {"plain": PLAIN, "encrypting": ENCRYPTING, "paused": PAUSED, "off": ENCRYPTED, "on": ENCRYPTED}
PIN = "73914682"


def drives(pc, table):
    """Returns the drives that a state or step names, each with its description."""
    return [(getattr(pc.bitlocker, letter.lower()), table[letter]) for letter in "CDE" if letter in table]


def arrange(pc, state):
    pc.servers.set_policy(
        RULES + ("enforce_on_windows = true\n" if state.get("enforce", True) else "") + state.get("rules", "")
    )
    pc.bitlocker.drives = [drive for drive, _ in drives(pc, state)]
    for drive, given in drives(pc, state):
        drive.encrypted_with(*(KINDS[name] for name in given.get("protectors", [])))
        drive.conversion, drive.clear_key = CONVERSIONS[given["state"]], given["state"] != "on"
        drive.suspend_count, drive.thin = given.get("suspend_count"), given.get("thin", False)
        drive.bus = given.get("bus", drive.bus)
        if given.get("windows"):
            hive = (
                pc.windows.prefix / "dosdevices" / drive.device.strip("\\?").lower() / "Windows/System32/config/SYSTEM"
            )
            hive.parent.mkdir(parents=True)
            hive.touch()
    pc.bitlocker.policy.update(state.get("registry", {}))
    for name, value in pc.bitlocker.policy.items():
        pc.windows.wine("reg", "add", FVE, "/v", name, "/t", "REG_DWORD", "/d", str(value), "/f")
    if state.get("restart_pending"):
        pc.windows.wine("reg", "add", RESTART[state["restart_pending"]], "/f")
    if state.get("server"):
        pc.windows.wine("reg", "add", PRODUCT, "/v", "ProductType", "/d", "ServerNT", "/f")
    for name, start in state.get("drivers", {}).items():
        pc.windows.wine("reg", "add", rf"{SERVICES}\{name}", "/v", "Start", "/t", "REG_DWORD", "/d", str(start), "/f")


def clear_policies(pc, drivers=()):
    pc.servers.set_policy()
    pc.windows.wine("reg", "add", PRODUCT, "/v", "ProductType", "/d", "WinNT", "/f")
    for key in FVE, *RESTART.values(), *(rf"{SERVICES}\{name}" for name in drivers):
        pc.windows.wine("reg", "delete", key, "/f", exits=(0, 1))


def report(pc):
    until("it has enrolled", lambda: (status := pc.windows.status()).get("running") and status["certificate"])
    pc.agent("report", exits=(Exit.OK, Exit.PARTIAL))


def let_hours_pass(pc, hours):
    """Moves the beginning of each suspension back, because Wine's clock cannot be set."""
    pc.windows.stop()
    for file in pc.windows.state.glob("volumes/*.json"):
        record = json.loads(file.read_text())
        if record.get("protection", {}).get("off_since_ms"):
            record["protection"]["off_since_ms"] -= hours * 3_600_000
            file.write_text(json.dumps(record))
    pc.windows.start()


def perform(pc, action, is_first):
    if action == "start" and not is_first:
        pc.windows.stop()
        pc.windows.start()
    elif action == "finish":
        for drive in pc.bitlocker.drives:
            drive.conversion = ENCRYPTED if drive.conversion == ENCRYPTING else drive.conversion
    elif action == "wait":
        let_hours_pass(pc, 5)
    elif action == "update":
        for key in RESTART.values():
            pc.windows.wine("reg", "delete", key, "/f", exits=(0, 1))
    elif action == "restart":
        pc.windows.restart()
        pc.windows.start()
    elif action == "force":
        for drive in pc.bitlocker.drives:
            drive.protectors = drive.of_kind(PASSWORD)
    elif action == "add":
        pc.c.protectors.append(Protector(PASSWORD, password=new_password()))
    elif action.startswith("disclose-"):
        pc.disclosed = next(one for one in pc.c.protectors if f"disclose-{protector_name(one)}" == action)
        pc.read_out(pc.disclosed)
    elif action == "pin":
        key = f"{pc.disclosed.password}\n" if pc.disclosed else ""
        for wrong in (PIN, new_password()) if key else ():
            refusal = pc.agent("prompt", typed=f"{wrong}\n{PIN}\n{PIN}\n", exits=(Exit.DENIED,))
            assert "not a current recovery key" in refusal
        lengths = f"{pc.bitlocker.policy.get('MinimumPIN', 6)} to 20 digits"
        assert lengths in pc.agent("prompt", typed=f"{key}12345\n12345\n", exits=(Exit.USAGE,))
        assert "repetition" in pc.agent("prompt", typed=f"{key}00000000\n00000000\n", exits=(Exit.USAGE,))
        assert "The PIN is set" in pc.agent("prompt", typed=f"{key}{PIN}\n{PIN}\n")
        assert [protector.password for protector in pc.c.of_kind(TPM_AND_PIN)] == [PIN]
        assert "0x1" in pc.windows.wine("reg", "query", FVE, "/v", "UseAdvancedStartup")
        pc.passwords.add(PIN)
    elif action == "no-pin":
        assert "needs nothing" in pc.agent("prompt", typed="582047\n582047\n")
    if action != "start" or not is_first:
        report(pc)


def protector_name(protector):
    if protector.name.startswith("Holdfast recovery key"):
        return "own"
    return next(name for name, kind in KINDS.items() if kind == protector.kind)


def check(pc, step):
    assert "disclosed" not in step or step["disclosed"] == (pc.disclosed in pc.c.protectors), step
    for drive, expected in drives(pc, step):
        conversions = [name for name, number in CONVERSIONS.items() if number == drive.conversion]
        state = "on" if drive.is_protected else conversions[0]
        found = {
            "state": state,
            "protectors": sorted(map(protector_name, drive.protectors)),
            "method": drive.method,
            "flags": drive.flags,
        }
        expected = {"protectors": [], **expected}
        assert {name: found[name] for name in expected} == expected, (step, found)
    device = pc.servers.ask("administrator", "device", "show", pc.name)["device"]
    assert (device["compliance"], device["reasons"]) == (step["verdict"], step.get("codes", [])), (step, device)
    failures = [volume["failure"] for volume in device["volumes"] if volume.get("failure")]
    assert any(step["failure"] in failure for failure in failures) if "failure" in step else not failures, (
        step,
        failures,
    )


def play(pc, state):
    try:
        arrange(pc, state)
        passwords = [one for drive in pc.bitlocker.drives for one in drive.of_kind(PASSWORD)]
        pc.install()
        report(pc)
        for number, step in enumerate(state["steps"]):
            perform(pc, step["do"], number == 0)
            check(pc, step)
        assert all(map(pc.servers.find, passwords))
        for drive in pc.bitlocker.drives:
            for one in drive.of_kind(PASSWORD):
                [key] = pc.servers.find(one)
                assert key["has_key_package"] or not drive.is_protected or protector_name(one) != "own", key
        # Only a completed encryption and a disclosure cause a second key.
        count = [method for _, method in pc.bitlocker.changes].count
        assert count("ProtectKeyWithNumericalPassword") <= len(pc.bitlocker.drives) + count("Encrypt") + bool(
            pc.disclosed
        ), pc.bitlocker.changes
    finally:
        clear_policies(pc, state.get("drivers", ()))


def register(state):
    def function(pc):
        play(pc, state)

    function.__name__ = "state_" + state["name"].replace(" ", "_")
    case(function)


for table in sorted(Path(__file__).parents[1].glob("bitlocker-*.toml")):
    for one in tomllib.loads(table.read_text())["states"]:
        register(one)
