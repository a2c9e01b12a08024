"""Test cases for the MSI, the settings in the registry, the Event Log and WinHTTP's proxy."""

import re
import select
import shutil
import signal
import socket
import socketserver
import threading
import uuid
from contextlib import contextmanager, suppress
from pathlib import Path

from bitlocker import PASSWORD, TPM
from fixture import case
from machine import DIALOG, POLICY, Exit, run, until, windows_path

# Wine's exit codes have eight bits. They are 1603 for a launch condition and 1627 for an action.
REFUSED, ACTION_FAILED = (1603 % 256,), (1627 % 256,)
# The installation has succeeded, and a file was in use.
RESTART_PENDING = (3010 % 256,)
CONNECTIONS = r"HKLM\SOFTWARE\Microsoft\Windows\CurrentVersion\Internet Settings\Connections"
SET_PROXY = r"C:\set-proxy.exe"
NOWHERE = ["127.0.0.1:1"]


def repack(windows, version, sign_options=""):
    """Returns an MSI with the files of the package under test, and another version."""
    files, package = windows.directory / "files", windows.directory / f"agent-{version}.msi"
    if not files.exists():
        run(["msiextract", "--directory", files, windows.package])
    [program] = files.rglob("holdfast-agent.exe")
    script = Path(__file__).parents[2] / "deploy/windows/msi"
    run([script, program.parent, version, package], env=windows.env | {"WINDOWS_SIGN_OPTIONS": sign_options})
    return package


def installed_versions(windows):
    products = windows.wine("reg", "query", r"HKLM\Software\Microsoft\Windows\CurrentVersion\Uninstall", "/s")
    return re.findall(r"DisplayVersion\s+REG_SZ\s+(\S+)", products)


def event_ids(windows, known):
    return [number for number, _ in windows.events()[known:]]


def wait_for_event(windows, known, number):
    return until(
        f"event {number} is logged", lambda: [text for found, text in windows.events()[known:] if found == number]
    )[-1]


@contextmanager
def proxy(pc, is_open=lambda: True):
    """Starts the service behind an HTTP proxy, which forwards data only while `is_open()` is true.

    Yields the proxy's address, and a list that receives the target of each CONNECT.
    """
    windows, tunnels = pc.windows, []

    class Handler(socketserver.StreamRequestHandler):
        def handle(self):
            target = self.rfile.readline().split()[1].decode()
            while self.rfile.readline().strip():
                pass
            tunnels.append(target)
            # The agent resets its connections when it stops.
            with (
                socket.create_connection(("127.0.0.1", int(target.rsplit(":", 1)[1]))) as server,
                suppress(ConnectionError),
            ):
                self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
                other = {self.connection: server, server: self.connection}
                while (data := (source := select.select(list(other), [], [])[0][0]).recv(65536)) and is_open():
                    other[source].sendall(data)

    # Wine has no `netsh winhttp`, so a small program calls the same function of WinHTTP.
    run(
        [
            "x86_64-w64-mingw32-gcc",
            "-Wall",
            "-Werror",
            "-municode",
            "-o",
            windows.c / "set-proxy.exe",
            Path(__file__).with_name("set_proxy.c"),
            "-lwinhttp",
        ]
    )
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        address = f"127.0.0.1:{server.server_address[1]}"
        windows.wine(SET_PROXY, f"http=127.0.0.1:1;https={address}", "<local>")
        try:
            windows.configure(pc.servers, ["C:"], firmware_uuid=str(uuid.uuid4()), host_name=pc.name)
            servers = [name.replace("127.0.0.1", pc.servers.PROXIED_NAME) for name in windows.policy["servers"]]
            windows.set_policy(windows.policy | {"servers": servers})
            windows.start()
            yield address, tunnels
        finally:
            windows.wine("reg", "delete", CONNECTIONS, "/v", "WinHttpSettings", "/f")
            server.shutdown()


@case
def msi_properties_upgrade_and_downgrade(pc):
    windows = pc.windows
    key, certificate = windows.directory / "signer.key", windows.directory / "signer.pem"
    run(
        [
            "openssl",
            "req",
            "-x509",
            "-newkey",
            "rsa:2048",
            "-nodes",
            "-subj",
            "/CN=Example",
            "-addext",
            "extendedKeyUsage=codeSigning",
            "-keyout",
            key,
            "-out",
            certificate,
        ]
    )
    newer = repack(windows, "99.0.0", f"-certs {certificate} -key {key}")
    [version] = installed_versions(windows)
    assert f"FileVersion\0\0{version}\0".encode("utf-16-le") in (windows.programs / "holdfast-agent.exe").read_bytes()

    windows.msiexec("/x", windows.package)
    windows.set_policy({})
    windows.reset(firmware_uuid=str(uuid.uuid4()), host_name=pc.name, **{"report.jitter_s": 0})
    shutil.copy(pc.servers.token, windows.directory / "set up.toml")
    beside = shutil.copy(windows.package, windows.directory / "first.msi")
    pc.c.encrypted_with(TPM)
    windows.msiexec("/i", beside, "SETUPFILE=set up.toml", "VOLUMES=C:")
    first = pc.protected(pc.c)
    windows.restart()
    until("the service and the dialog's program run", lambda: windows.processes() and windows.processes(DIALOG))
    configuration, service = (windows.state / "agent.toml").read_text(), windows.processes()
    assert '"C:"' in configuration

    def assert_signed(*files):
        for file in files:
            run(["osslsigncode", "verify", "-CAfile", certificate, "-in", file])

    def is_unchanged():
        return (installed_versions(windows), windows.processes(), (windows.state / "agent.toml").read_text()) == (
            [version],
            service,
            configuration,
        )

    for bad in "VOLUMES=sda1", "SETUPFILE=missing.toml", f"SETUPFILE={windows_path(certificate)}":
        [text] = [text for number, text in windows.msiexec("/i", newer, bad, exits=ACTION_FAILED) if number == 103]
        assert text.startswith(bad.split("=")[0]) and is_unchanged(), text
    windows.msiexec("/i", beside, "REINSTALL=ALL", "VOLUMES=D:", exits=REFUSED)
    assert is_unchanged(), "a repair, which any user may start, takes no properties"

    windows.msiexec("/i", newer, exits=RESTART_PENDING)
    version, old_service, service = "99.0.0", service, until("the service runs", windows.processes)
    assert is_unchanged() and service != old_service
    assert_signed(newer, windows.programs / "holdfast-agent.exe")
    assert pc.protected(pc.c) is first
    pc.read_out(first)
    pc.agent("report")
    assert pc.protected(pc.c) is not first

    windows.msiexec("/i", windows.package, exits=REFUSED)
    assert is_unchanged()
    windows.restart()
    assert_signed(windows.programs / "holdfast-agentw.exe")
    until("the new dialog's program runs", lambda: windows.processes(DIALOG))
    windows.log_off()
    windows.msiexec("/x", newer)
    windows.msiexec("/i", windows.package)


@case
def msi_removal_keeps_undelivered_keys(pc):
    windows = pc.windows
    pc.c.encrypted_with(TPM)
    first, is_failing = None, True

    def is_open():
        """Makes the network fail as soon as the second key is in the spool."""
        if not (first and is_failing and list(windows.state.glob("spool/escrows/*.sealed"))):
            return True
        # The agent falls back to the addresses that it has learned, and reaches them directly.
        pc.servers.send_signal(signal.SIGSTOP)
        return False

    try:
        with proxy(pc, is_open):
            first = pc.protected(pc.c)
            pc.agent("rotate", "C:", exits=(Exit.OK, Exit.PARTIAL))
            assert len(windows.status()["spool"]["keys"]) == 1
            windows.msiexec("/x", windows.package)
        until("the service is gone", lambda: not windows.processes() and not windows.has_service())
    finally:
        is_failing = False
        pc.servers.send_signal(signal.SIGCONT)
    assert not list(windows.programs.glob("*")) and not installed_versions(windows)
    assert "Holdfast" not in windows.wine(
        "reg", "query", r"HKLM\Software\Microsoft\Windows\CurrentVersion\Run", exits=(0, 1)
    )
    [second] = [protector for protector in pc.c.of_kind(PASSWORD) if protector is not first]
    assert first in pc.c.protectors and not pc.servers.find(second)

    windows.set_policy(windows.policy | {"servers": pc.servers.about["endpoints"].split(",")})
    windows.msiexec("/i", windows.package)
    until("the key is delivered", lambda: pc.servers.find(second))
    pc.read_out(second)


@case
def registry_settings_apply_without_a_restart(pc):
    windows = pc.windows
    pc.c.encrypted_with(TPM)
    windows.configure(pc.servers)
    windows.reset(firmware_uuid=str(uuid.uuid4()), host_name=pc.name, servers=NOWHERE)
    policy, known = windows.policy, len(windows.events())
    windows.set_policy({})
    windows.start()
    assert "node_ca" in wait_for_event(windows, known, 101)
    service = windows.processes()

    windows.set_policy(policy | {"volumes": ["C:"], "from_a_newer_template": 1})
    first, known = pc.protected(pc.c), len(windows.events())
    windows.set_policy(policy | {"report.every_s": "often"})
    assert POLICY.split("\\")[-1] in wait_for_event(windows, known, 101)
    pc.agent("config", "check", exits=(Exit.USAGE,))
    windows.set_policy(policy | {"volumes": ["C:"]})
    assert pc.protected(pc.c) is first and windows.processes() == service
    assert 100 not in event_ids(windows, known), "the last valid configuration stayed in use"


@case
def event_log(pc):
    windows, known = pc.windows, len(pc.windows.events())
    pc.c.encrypted_with(TPM)
    pc.install("C:")
    first = pc.protected(pc.c)
    assert first.digits.lower() in wait_for_event(windows, known, 29).lower()
    assert {100, 19} <= set(event_ids(windows, known)), windows.events()[known:]
    # The agent can log the protection and the report after the escrow.
    for number in 1, 3:
        wait_for_event(windows, known, number)
    assert 30 not in event_ids(windows, known), windows.events()[known:]
    pc.read_out(first)
    pc.agent("report")
    assert pc.protected(pc.c).digits.lower() in wait_for_event(windows, known, 30).lower()
    windows.set_policy(windows.policy | {"servers": NOWHERE})
    wait_for_event(windows, known, 18)
    wait_for_event(windows, known, 4)
    assert not any(password in text for password in pc.passwords for _, text in windows.events())


@case
def event_log_without_a_tpm(pc):
    known = len(pc.windows.events())
    pc.c.has_tpm = False
    pc.install("C:")
    assert wait_for_event(pc.windows, known, 9) == wait_for_event(pc.windows, known, 2)


@case
def winhttp_proxy(pc):
    windows = pc.windows
    pc.c.encrypted_with(TPM)
    with proxy(pc) as (address, tunnels):
        pc.protected(pc.c)
        assert tunnels and set(tunnels) <= set(windows.policy["servers"]), tunnels
        known = len(windows.events())
        windows.wine(SET_PROXY, address, "*.example.org;local*")
        wait_for_event(windows, known, 100)
        tunnels.clear()
        until("it answers", lambda: windows.status()["running"])
        # The direct connection fails, unless the agent has learned the servers' addresses.
        pc.agent("report", exits=(Exit.OK, Exit.UNAVAILABLE))
        assert not tunnels
