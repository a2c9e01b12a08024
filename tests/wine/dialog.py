"""Test cases for the PIN dialog, which the logon starts on a virtual display."""

import os
import subprocess
from contextlib import contextmanager

import states
from bitlocker import PASSWORD, TPM, TPM_AND_PIN
from fixture import case, kinds
from machine import run, until


class Display:
    """The user's screen and keyboard."""

    def __init__(self, env):
        self.env = env

    def dialogs(self):
        return run(["xdotool", "search", "--onlyvisible", "--name", "Disk encryption"], (0, 1), self.env).split()

    def answer(self, *keys):
        """Waits for a dialog, presses these keys in it, and waits until it has closed."""
        [dialog] = until("a dialog is shown", self.dialogs)
        run(["xdotool", "windowfocus", "--sync", dialog], env=self.env)
        run(["xdotool", "key", "--delay", "100", *keys], env=self.env)
        until("the dialog has closed", lambda: dialog not in self.dialogs())

    def enter(self, pin, repeated):
        self.answer(*pin, "Tab", *repeated, "Return")


@contextmanager
def logged_on(pc, rules):
    """Starts a machine that the TPM alone unlocks, under a policy that requires a PIN."""
    windows = pc.windows
    # Xvfb prints the number of a free display when it is ready.
    with subprocess.Popen(
        ["Xvfb", "-displayfd", "1", "-noreset", "-screen", "0", "800x500x24"],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    ) as server:
        try:
            windows.env["DISPLAY"] = f":{server.stdout.readline().strip()}"
            states.arrange(pc, {"rules": f'tpm = "with-pin"\n{rules}', "C": {"state": "on", "protectors": ["tpm"]}})
            pc.install()
            until("the key is escrowed", lambda: pc.volume(pc.c).get("key_id"))
            windows.restart()
            windows.start()
            yield Display(os.environ | {"DISPLAY": windows.env["DISPLAY"]})
        finally:
            del windows.env["DISPLAY"]
            windows.restart()
            server.terminate()
            states.clear_policies(pc)


@case
def dialog_sets_and_replaces_the_pin(pc):
    with logged_on(pc, "") as display:
        display.enter(states.PIN, "000000")
        display.enter("123", "123")
        assert kinds(pc.c) == [TPM, PASSWORD]
        display.enter(states.PIN, states.PIN)
        display.answer("Return")
        assert [protector.password for protector in pc.c.of_kind(TPM_AND_PIN)] == [states.PIN] and not pc.c.of_kind(TPM)
        pc.passwords.add(states.PIN)
        until(
            "the device complies",
            lambda: pc.servers.ask("administrator", "device", "show", pc.name)["device"]["compliance"] == "compliant",
        )
        [disclosed] = pc.c.of_kind(PASSWORD)
        pc.read_out(disclosed)
        states.report(pc)
        for key in "1", disclosed.password.replace("-", ""):
            assert [protector.password for protector in pc.c.of_kind(TPM_AND_PIN)] == [states.PIN]
            display.answer(*key, "Return")
            display.enter("582047", "582047")
        display.answer("Return")
        assert [protector.password for protector in pc.c.of_kind(TPM_AND_PIN)] == ["582047"]
        until("the key is replaced", lambda: disclosed not in pc.c.protectors)


@case
def dialog_is_postponed(pc):
    with logged_on(pc, "grace_days = 7") as display:
        display.answer("Escape")
        assert kinds(pc.c) == [TPM, PASSWORD] and pc.c.is_protected
