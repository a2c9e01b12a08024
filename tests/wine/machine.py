"""Test fixtures: three servers, and a Windows machine emulated by Wine."""

import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
import zipfile
from pathlib import Path

# Timeout for all waits, in seconds.
PATIENCE = 120
SERVICE = "holdfast-agent"
PROGRAM = r"C:\Program Files\Holdfast\holdfast-agent.exe"


def until(what, look):
    """Polls `look` until it returns a truthy value, and returns that value."""
    deadline = time.monotonic() + PATIENCE
    while not (found := look()):
        assert time.monotonic() < deadline, f"waited in vain until {what}"
        time.sleep(0.2)
    return found


def run(command, exits=(0,), env=None):
    """Returns a command's output, including standard error if it is expected to fail."""
    # Use files, because Wine's background processes would keep a pipe open.
    with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
        ended = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=out, stderr=err, env=env, timeout=PATIENCE).returncode
        out.seek(0), err.seek(0)
        printed, said = out.read(), err.read()
    assert ended in exits, f"{' '.join(map(str, command))} has ended with {ended}:\n{printed}{said}"
    return printed if printed or ended == 0 else said


class Servers:
    """The servers that `holdfast dev` runs."""

    def __init__(self, program, directory):
        self.program, self.directory = program, directory / "servers"
        with open(directory / "servers.log", "w") as log:
            self.process = subprocess.Popen([program, "dev", "--dir", self.directory], stdout=log, stderr=log)

    def prepare(self):
        described = self.directory / "dev.json"
        until("the servers run", lambda: described.exists() or self.process.poll() is not None)
        self.dev = json.loads(described.read_text())
        self.token = self.directory / "token"
        self.ask("admin", "agent-ca", "create", exits=(0, 6))
        self.ask("admin", "enrol", "token", "create", "--group", "wine", "--count", "100", "--ttl", "1d", "--out", self.token)
        self.ask("admin", "grant", "add", "admin", "data-migration")

    def end(self):
        self.process.terminate()
        self.process.wait(PATIENCE)

    def ask(self, who, *words, exits=(0,)):
        identity = f"{self.dev['identities']}/operator-{who}"
        env = {"HOLDFAST_ADDR": self.dev["endpoints"], "HOLDFAST_CACERT": self.dev["node_ca"], "HOLDFAST_CERT": f"{identity}.pem", "HOLDFAST_KEY": f"{identity}.key"}
        return json.loads(run([self.program, "-o", "json", *words], exits, env))

    def find(self, protector):
        """Returns the keys that the help desk finds by the digits on the recovery screen."""
        return self.ask("helpdesk", "key", "find", protector.digits, exits=(0, 4)).get("keys", [])

    def disclose(self, protector):
        [key] = self.find(protector)
        return self.ask("helpdesk", "key", "disclose", key["protector_id"], "--reason", "LOST_PIN", "--user", r"CORP\alice")["recovery_key"]


class Windows:
    """A separate, headless Wine prefix in which the package is unpacked."""

    def __init__(self, directory):
        self.prefix = directory / "windows"
        self.c = self.prefix / "drive_c"
        self.programs, self.state = self.c / "Program Files/Holdfast", self.c / "ProgramData/holdfast-agent"
        self.env = {name: value for name, value in os.environ.items() if not name.startswith(("HOLDFAST", "WINE", "DISPLAY", "WAYLAND"))}
        # Disable .NET, the browser, and the creation of entries in the user's desktop menus.
        self.env |= {"WINEPREFIX": str(self.prefix), "WINEDEBUG": "-all", "WINEDLLOVERRIDES": "mscoree,mshtml,winemenubuilder.exe="}

    def prepare(self, package, port):
        self.wine("wineboot", "--init")
        for source, library, flags in [
            ("random.c", "bcryptprimitives.dll", ["-lbcrypt"]),
            ("relay.c", "relay.dll", [f"-DPORT={port}", "-lws2_32", "-lole32", "-loleaut32", "-lwbemuuid", "-luuid"]),
        ]:
            run(["x86_64-w64-mingw32-gcc", "-Wall", "-Werror", "-shared", "-o", self.c / "windows/system32" / library, Path(__file__).with_name(source), *flags])
        wbem_locator = r"HKCR\CLSID\{4590F811-1D3A-11D0-891F-00AA004B2E24}\InprocServer32"
        self.wine("reg", "add", wbem_locator, "/ve", "/d", r"C:\windows\system32\relay.dll", "/f")
        with zipfile.ZipFile(package) as files:
            files.extractall(self.programs)
        self.restart()

    def restart(self):
        self.end()
        # Otherwise Wine exits after each command, which stops the service.
        run(["wineserver", "--persistent"], env=self.env)
        self.wine("wineboot")

    def end(self):
        # Exits with 1 if no wineserver is running.
        run(["wineserver", "--kill"], (0, 1), self.env)
        run(["wineserver", "--wait"], env=self.env)

    def wine(self, *words, exits=(0,)):
        return run(["wine", *words], exits, self.env)

    def agent(self, *words, exits=(0,)):
        return self.wine(PROGRAM, *words, exits=exits)

    def status(self):
        return json.loads(self.agent("status", "-o", "json", exits=(0, 4)))

    def configure(self, servers, **keys):
        """Resets the agent's state, and writes the example configuration with these settings."""
        if self.state.exists():
            shutil.rmtree(self.state)
        self.state.mkdir()
        shutil.copy(servers.dev["node_ca"], self.state / "node-ca.pem")
        shutil.copy(servers.token, self.state / "token")
        keys = {"servers": servers.dev["endpoints"].split(","), "enrolment_servers": servers.dev["enrolment"].split(","), "report.jitter_s": 0, **keys}
        example = [line for line in (self.programs / "agent.toml").read_text().splitlines() if line.split(" = ")[0] not in keys]
        (self.state / "agent.toml").write_text("\n".join(example + [f"{key} = {json.dumps(value)}" for key, value in keys.items()]), newline="\r\n")

    def has_service(self):
        return SERVICE in self.wine("reg", "query", r"HKLM\System\CurrentControlSet\Services")

    def create_service(self):
        """Replaces `service install`, which requests a delayed start that Wine lacks."""
        self.wine("sc", "create", SERVICE, "binpath=", f'"{PROGRAM}" run')

    def start(self):
        self.wine("net", "start", SERVICE)

    def stop(self):
        self.wine("net", "stop", SERVICE)
        until("the service has ended", lambda: not self.processes())

    def processes(self):
        """Returns the Linux process ids of the service in this Wine prefix."""
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            try:
                is_service = re.search(rb"holdfast-agent\.exe\0run\0", (process / "cmdline").read_bytes())
                if is_service and f"WINEPREFIX={self.prefix}\0".encode() in (process / "environ").read_bytes():
                    found.append(int(process.name))
            except (FileNotFoundError, ProcessLookupError, PermissionError):
                # The process has just exited, or belongs to another user.
                continue
        return found

    def kill(self):
        [process] = self.processes()
        os.kill(process, signal.SIGKILL)
        until("the service is dead", lambda: not self.processes())

    def log(self):
        return "".join(file.read_text() for file in sorted(self.state.glob("log/*")))
