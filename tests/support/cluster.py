"""Three servers on loopback, and the process helpers of all test and benchmark scripts.

`holdfast dev` creates the files, the users and the first state. A script either lets that command
run the servers (`start_dev`), or runs each server itself (`create`, then `start`):

    with Cluster(program, directory) as cluster:
        cluster.create()
        cluster.start(1, 2)
        cluster.start(3, program=older, env={"FAKETIME": "+2h"})
        cluster.wait_until_safe()
        cluster.query("key", "find", "4812E034", user="help_desk")

Tests of the installation use hosts.py instead.
"""

import contextlib
import json
import os
import random
import re
import signal
import socket
import subprocess
import sys
import time
from enum import IntEnum
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
# Time limit, in seconds, for a command or a condition. It only ends a test that hangs.
TIMEOUT = 300
VOTERS = (1, 2, 3)
# The processes that `spawn` has started.
children = []
_reservations = []


class Exit(IntEnum):
    """The exit codes of Holdfast's commands, as in exit.rs."""

    OK = 0
    FAILED = 1
    USAGE = 2
    UNAVAILABLE = 3
    NOT_FOUND = 4
    DENIED = 5
    CONFLICT = 6
    PARTIAL = 7
    PENDING = 8


def wait_for(what, condition, seconds=TIMEOUT):
    """Polls `condition` until its value is true, and returns the value. An OSError counts as false."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            if result := condition():
                return result
        except OSError as error:
            result = error

        assert time.monotonic() < deadline, f"timed out waiting for {what}: {result!r}"
        time.sleep(0.1)


def wait_for_port(host, port):
    """Waits until a TCP port accepts connections."""
    wait_for(f"{host}:{port}", lambda: socket.create_connection((host, port)).close() or True)


def attempt(*command, stdin="", timeout=TIMEOUT):
    """Runs a command that may fail, and returns its CompletedProcess."""
    words = list(map(str, command))
    return subprocess.run(words, input=stdin, capture_output=True, text=True, timeout=timeout, check=False)


def output_of(done, code=0):
    """Asserts the exit code of a CompletedProcess, and returns its standard output."""
    assert done.returncode == code, f"{done.args}: exit code {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout


def run(*command, code=0, **options):
    """Runs a command, asserts its exit code, and returns its standard output."""
    return output_of(attempt(*command, **options), code)


def spawn(log, *command, **options):
    """Starts a process whose output is appended to the file `log`. The options are those of Popen."""
    with open(log, "ab") as output:
        child = subprocess.Popen([*map(str, command)], stdin=subprocess.PIPE, stdout=output, stderr=output, **options)

    children.append(child)
    return child


def terminate(*processes):
    """Ends processes with SIGTERM, even if they are paused, and returns their exit codes."""
    for process in processes:
        process.terminate()
        process.send_signal(signal.SIGCONT)

    return [process.wait(TIMEOUT) for process in processes]


def enter_namespaces():
    """Runs the script again in private mount, network, UTS and PID namespaces, where this call returns.

    The end of the script then removes all its mounts, links and processes."""
    if os.getpid() != 1:
        unshare = ["unshare", "--mount", "--net", "--uts", "--pid", "--kill-child", "--mount-proc"]
        os.execvp("unshare", [*unshare, sys.executable, "-B", *sys.argv])

    # The first process of a PID namespace must reap orphans, so the script continues in a child.
    if script := os.fork():
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        while True:
            pid, status = os.wait()
            if pid == script:
                os._exit(os.waitstatus_to_exitcode(status))

    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    run("ip", "link", "set", "lo", "up")


def _reserve(port):
    """Keeps other tests away from a port, as src/devtools/local_cluster/ports.rs does."""
    reservation = socket.socket(socket.AF_UNIX)
    reservation.bind(f"\0holdfast-local-port-{port}")
    _reservations.append(reservation)


def free_port():
    """Reserves a port below the ephemeral range, where no outgoing connection can take it."""

    def reserved():
        port = random.randrange(20_000, 32_000)
        _reserve(port)
        socket.create_server(("127.0.0.1", port)).close()
        return port

    return wait_for("a free port", reserved)


class Cluster(contextlib.AbstractContextManager):
    """The cluster in `directory`, which may come from an archive. The logs are written to `logs`,
    or else beside the directory. A `program` or an `env` of a method applies to that call only."""

    def __init__(self, program, directory, logs=None):
        self.program = program
        self.directory = Path(directory).absolute()
        self.logs = Path(logs or self.directory.parent)
        # The process of each server that `start` has started, by node id.
        self.servers = {}
        self._dev = None

    def __exit__(self, *_):
        self.close()

    def close(self):
        """Ends all processes of the cluster. Its files remain."""
        self.kill(*self.servers)
        if self._dev:
            terminate(self._dev)
            self._dev = None

    @property
    def about(self):
        """The addresses, files and users in dev.json. Its process ids apply only after `start_dev`."""
        return json.loads((self.directory / "dev.json").read_text())

    def config(self, node):
        """Returns the path of a server's configuration."""
        return self.directory / f"nodes/{node}/holdfast.toml"

    def log(self, node):
        """Returns the path of the log of a server that `start` has started."""
        return self.logs / f"server-{node}.log"

    def address(self, node, port="client"):
        """Returns the address in a server's key `PORT_listen`."""
        return re.search(rf'(?m)^{port}_listen = "(.*)"', self.config(node).read_text())[1]

    def configure(self, node, **keys):
        """Sets top-level keys in a server's configuration, for its next start."""
        text = self.config(node).read_text()
        for key, value in keys.items():
            text = f"{key} = {json.dumps(value)}\n" + re.sub(rf"(?m)^{key} = .*\n", "", text)

        self.config(node).write_text(text)

    def start_dev(self, devices=0):
        """Creates the cluster. `holdfast dev` keeps running, restarts servers and serves the portal's login."""
        log = self.logs / "dev.log"
        self._dev = spawn(log, self.program, "dev", f"--devices={devices}", "--dir", self.directory)

        wait_for("holdfast dev", lambda: self._dev.poll() is not None or self.about)
        assert self._dev.poll() is None, log.read_text()

    def create(self, devices=0):
        """Creates the cluster, and leaves its servers stopped."""
        self.start_dev(devices)
        self.close()

        configs = "".join(self.config(node).read_text() for node in VOTERS)
        for port in set(re.findall(r'_listen = ".*:(\d+)"', configs)):
            wait_for(f"the reservation of port {port}", lambda port=port: _reserve(port) or True)

    def prepare_server(self, node):
        """Writes a certificate, and a configuration like server 1's with new ports, for an empty server.

        Returns the argument that names the server in `cluster add-node` and `cluster replace`."""
        issue = ["cert", "issue", "node", "--dir", self.directory / "pki", "--host", "127.0.0.1"]
        run(self.program, *issue, "--id", node, "--out", self.config(node).parent)

        text = re.sub(r"(nodes/|node-|node_id = )1\b", rf"\g<1>{node}", self.config(1).read_text())
        for address in set(re.findall(r'_listen = (".*")', text)):
            text = text.replace(address, f'"127.0.0.1:{free_port()}"')
        self.config(node).write_text(text)

        return f"{node}={self.address(node)},{self.address(node, 'peer')}"

    def start(self, *nodes, program=None, env=None):
        """Starts servers, with the variables in `env` added to their environment. Does not wait."""
        for node in nodes:
            assert node not in self.servers, f"server {node} has not been stopped"
            command = [program or self.program, "server", "--exit-with-stdin", "--config", self.config(node)]
            self.servers[node] = spawn(self.log(node), *command, env={**os.environ, **(env or {})})

    def stop(self, *nodes):
        """Stops servers, and asserts that they exit cleanly."""
        codes = terminate(*(self.servers.pop(node) for node in nodes))
        assert not any(codes), f"the servers {nodes} have exited with {codes}"

    def kill(self, *nodes):
        """Ends servers with SIGKILL."""
        for node in nodes:
            self.servers[node].kill()
        for node in nodes:
            self.servers.pop(node).wait(TIMEOUT)

    def check_running(self):
        """Asserts that no server has exited unless it was stopped."""
        for node, server in self.servers.items():
            assert server.poll() is None, f"server {node} has exited: {self.log(node).read_text()[-2000:]}"

    def command_line(self, *arguments, user="administrator", address=None, program=None):
        """Returns a client's command for the servers at `address`, or else for the first three.

        `user` is administrator, help_desk, auditor, agent, or a directory with a certificate and its key."""
        about = self.about
        files = about.get(user) or {"cert": next(Path(user).glob("*.pem")), "key": next(Path(user).glob("*.key"))}

        connection = ["--addr", address or about["endpoints"], "--cacert", about["node_ca"]]
        return [program or self.program, *arguments, *connection, "--cert", files["cert"], "--key", files["key"]]

    def attempt(self, *arguments, stdin="", **options):
        """Runs a client's command that may fail, with the client's default timeout. See `command_line`."""
        return attempt(*self.command_line(*arguments, **options), stdin=stdin)

    def call(self, *arguments, code=Exit.OK, **options):
        """Runs a client's command with a generous timeout, asserts its exit code, and returns its output."""
        return output_of(self.attempt(*arguments, "--timeout", TIMEOUT // 2, **options), code)

    def query(self, *arguments, **options):
        """Runs a command like `call`, and returns its parsed JSON output."""
        return json.loads(self.call(*arguments, "-o", "json", **options) or "null")

    def leader(self):
        """Waits for a leader, and returns its node id."""

        def leader_id():
            # Every warning changes the exit code of the status.
            status = self.attempt("cluster", "status", "-o", "json").stdout
            return status and json.loads(status)["leader_id"]

        return wait_for("a leader", leader_id)

    def wait_until_safe(self):
        """Waits until the cluster would survive the loss of any one server."""

        def is_safe():
            self.check_running()
            return self.attempt("cluster", "status", "--safe-to-stop").returncode == Exit.OK

        try:
            wait_for("--safe-to-stop", is_safe)
        except AssertionError as error:
            error.add_note(self.attempt("cluster", "status").stdout)
            raise
