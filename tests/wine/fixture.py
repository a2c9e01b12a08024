"""The registry of test cases, and the fixture that each case receives."""

import uuid

from bitlocker import PASSWORD
from machine import Exit, UnexpectedExit, until

CASES = []


def case(function):
    CASES.append(function)


class Machine:
    """The fixture of one test case, with common queries."""

    def __init__(self, servers, windows, bitlocker):
        bitlocker.reset()
        self.servers, self.windows, self.bitlocker = servers, windows, bitlocker
        self.c, self.d, self.agent = bitlocker.c, bitlocker.d, windows.agent
        self.name = f"PC-{uuid.uuid4().hex[:8]}".upper()
        # Every recovery password that any volume has had.
        self.passwords = set()
        # The protector that a step of the state table has disclosed.
        self.disclosed = None
        # The service is killed once after each of these changes, before it gets the response.
        self.kill_after = []
        bitlocker.after_change = self.watch

    def watch(self, drive, method):
        self.passwords |= {protector.password for protector in drive.of_kind(PASSWORD)}
        if method in ("Encrypt", "ResumeConversion", "EnableKeyProtectors", "ProtectKeyWithTPMAndPIN"):
            assert any(map(self.servers.find, drive.of_kind(PASSWORD))), (
                f"{method} was called before the servers had a key"
            )
        if self.kill_after[:1] == [method]:
            self.windows.kill()
            del self.kill_after[0]

    def install(self, *volumes):
        """Deploys as Group Policy does: the service enrols automatically and manages these volumes."""
        self.windows.configure(self.servers, firmware_uuid=str(uuid.uuid4()), host_name=self.name, volumes=volumes)
        self.windows.start()

    def volume(self, drive):
        status = self.windows.status()
        return next(
            (volume for volume in status.get("volumes", []) if status["running"] and volume["path"] == drive.letter), {}
        )

    def wait_for_status(self, drive, status):
        return until(
            f"{drive.letter} is {status}", lambda: (volume := self.volume(drive)).get("status") == status and volume
        )

    def protected(self, drive, beside=()):
        """Waits until the agent has finished, then checks the volume's recovery passwords.

        Apart from `beside`, there must be exactly one: the newest escrowed key.
        """
        volume = until(
            f"{drive.letter} is protected",
            lambda: (volume := self.volume(drive)).get("key_id") and volume["finished"] and volume,
        )
        own = [protector for protector in drive.of_kind(PASSWORD) if protector not in beside]
        assert [protector.id for protector in own] == [f"{{{volume['key_id']}}}".upper()], (volume, drive.protectors)
        assert drive.is_protected and all(protector in drive.protectors for protector in beside), drive.protectors
        assert [(key["status"], key["rotation_due"]) for key in self.servers.find(own[0])] in (
            [("verified", False)],
            [("not-verified", False)],
        ), self.servers.find(own[0])
        return own[0]

    def read_out(self, protector):
        assert self.servers.disclose(protector) == protector.password, (
            "the help desk has another password than the drive"
        )

    def is_well(self):
        """Returns the result of the monitoring check, `status --check`."""
        try:
            self.agent("status", "--check")
        except UnexpectedExit as error:
            if error.code != Exit.PARTIAL:
                raise
            return False
        return True

    def check_afterwards(self):
        assert not self.bitlocker.faults, "BitLocker was asked amiss"
        kept = b"".join(file.read_bytes() for file in self.windows.state.rglob("*") if file.is_file())
        assert not any(password.encode() in kept for password in self.passwords), (
            "a recovery password is in the agent's log or files"
        )

    def remove(self):
        """Stops the service. The package stays installed for the next case."""
        self.windows.log_off()
        if self.windows.processes():
            self.windows.stop()


def kinds(drive):
    return sorted(protector.kind for protector in drive.protectors)
