"""The cluster, the load and the checks of mixed.py."""

import contextlib
import json
import os
import random
import re
import shutil
import socket
import subprocess
import threading
import time
import uuid
from dataclasses import dataclass
from pathlib import Path

from releases import (
    AGENT_CONFIG,
    HOME,
    TIMEOUT,
    addresses,
    cluster,
    command_line,
    config,
    create_volume,
    new_installation,
    run,
)

VOTERS = [1, 2, 3]
USER = "alice@corp.example"
REASON = ["--reason", "test"]
# Exit codes of `holdfast`.
FAILED, INVALID, DENIED, REFUSED, PENDING = 1, 2, 5, 6, 8
# These settings are of every kind that is stored or audited in a way of its own.
SETTINGS = {
    "device.retire_after_days": "400",
    "user.domains": "corp.example=CORP,lab.example",
    "self_service.users": "recent",
    "backup.at": "03:00,15:00",
    "portal.notice": "The servers are being upgraded.",
    "audit.webhook": "https://localhost:1/audit",
    "audit.webhook_ca_file": "cluster/pki/node-ca.pem",
    "audit.webhook_secret_file": "webhook.secret",
}
# The values that are tried for a setting in which the two programs differ.
TRIAL_VALUES = ["400", "30", "on", "off", "true", "test", "https://localhost:1", "192.0.2.0/24"]
# The two settings of network unlock are valid only together, so no trial value reaches the leader.
ENABLE_UNLOCK = ["settings", "set", "network_unlock.groups", "mixed", "network_unlock.networks", "127.0.0.0/8"]
# The state version that has added network unlock, and its default port.
UNLOCK_VERSION, UNLOCK_PORT = 2, 7406


@dataclass(frozen=True)
class Program:
    """One of the two versions. Calling it runs its client."""

    name: str
    directory: Path

    def attempt(self, *arguments, user="administrator", node=None, stdin=""):
        """Runs a command with the default timeout, at one server or at all in a random order."""
        command = command_line(*map(str, arguments), user=user)
        command[0] = self.directory / "holdfast"
        servers = [addresses()[node - 1]] if node else random.sample(addresses(), len(VOTERS))
        command[command.index("--addr") + 1] = ",".join(servers)
        timeout = command.index("--timeout")
        del command[timeout : timeout + 2]
        return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=TIMEOUT, check=False)

    def __call__(self, *arguments, code=0, **options):
        done = self.attempt(*arguments, **options)
        assert done.returncode == code, (
            f"{self.name} client, {arguments[:5]}: exit code {done.returncode}: {done.stderr}"
        )
        return json.loads(done.stdout or "null")

    def refusal(self, *arguments, **options):
        """Returns the exit code and the reason of a command that must fail."""
        done = self.attempt(*arguments, **options)
        assert done.returncode != 0, f"{self.name} client, {arguments[:5]}: accepted"
        return done.returncode, json.loads(done.stderr.splitlines()[-1])["error"]["reason"]

    def disclose(self, key, **options):
        reason = ["--user", USER, "--reason-text", "test"]
        return self("key", "disclose", key, *reason, user="help_desk", **options)["recovery_key"]

    def enrol(self, directory):
        """Enrols a device without an agent, and returns its id."""
        files = ["--token-file", "setup.toml", "--out", directory]
        return self("device", "enrol", *files)["device"]


class Load(threading.Thread):
    """Enrols, reports, escrows and discloses with one version's client until the first failure."""

    def __init__(self, program):
        super().__init__(daemon=True)
        self.program, self.keys, self.error = program, {}, None
        self.enabled, self.busy = threading.Event(), threading.Lock()

    def run(self):
        try:
            while True:
                directory, volume = f"devices/{uuid.uuid4()}", uuid.uuid4()
                for version in range(10):
                    self.enabled.wait()
                    with self.busy:
                        if version == 0:
                            ids = ["--device", self.program.enrol(directory), "--volume", volume]
                            self.program("device", "report", *ids, "--user", USER, user=directory)
                        self.escrow_and_disclose(directory, *ids, "--expected-version", version)
        except Exception as error:  # noqa: BLE001 (the main thread reports it)
            self.error = repr(error)

    def escrow_and_disclose(self, directory, *arguments):
        key = str(uuid.uuid4())
        password = "-".join(f"{random.randrange(65536) * 11:06}" for _ in range(8))
        files = ["--package-file", "package", "--receipt-out", f"receipts/{key}"]
        command = ["key", "escrow", *arguments, "--protector", key, *files]
        self.program(*command, user=directory, stdin=password)
        self.keys[key] = password
        assert self.program.disclose(key) == password, f"the key {key} has changed"


class Agent:
    """The service of one version's agent, with a LUKS2 volume of its own."""

    def __init__(self, program, site):
        self.program, self.site, self.home = program, site, HOME / program.name
        self.volume, self.id = self.home / "volume.img", str(uuid.uuid4())
        self.host_name = f"{program.name}.corp.example"
        self.home.mkdir()
        shutil.copy("setup.toml", self.home)
        # The agent replaces a binding only if slots stay free for the rotation of its keys.
        create_volume(self.volume, slots=12)
        run("cryptsetup", "luksUUID", "--batch-mode", "--uuid", self.id, self.volume)
        text = AGENT_CONFIG.replace("/run/", "{home}/").format(
            servers=json.dumps(addresses()),
            node_ca=cluster()["node_ca"],
            home=self.home,
            host_name=self.host_name,
        )
        # The new agent asks for network unlock from the start, which old servers must tolerate.
        if program == site.new:
            text += "network_unlock = true\n"
        (self.home / "agent.toml").write_text(text)
        variable = f"HOLDFAST_AGENT_CONFIG={self.home}/agent.toml"
        self.command = ["env", variable, program.directory / "holdfast-agent"]
        site.spawn(f"agent-{program.name}", *self.command, "run")
        files = [self.home / "agent/identity.pem", self.home / "agent.sock"]
        site.wait("the agent's enrolment", lambda: all(map(Path.exists, files)))
        run(*self.command, "protect", "--wait", self.volume, stdin="test passphrase\n")

    def newest_key(self):
        keys = self.program("key", "find", self.id, user="help_desk")["keys"]
        return max(keys, key=lambda key: key["version"])["protector_id"]

    def rotate_and_recover(self):
        run(*self.command, "report")
        before = self.newest_key()
        run(*self.command, "rotate")
        self.site.wait("the agent's new key", lambda: self.newest_key() != before)
        key = self.program.disclose(self.newest_key())
        run("cryptsetup", "open", "--test-passphrase", "--key-file=-", self.volume, stdin=key)

    def tested_bindings(self):
        run(*self.command, "report")
        bindings = self.program("device", "show", self.host_name)["network_unlock"]["bindings"]
        return [one["id"] for one in bindings if not one.get("refusal") and one["status"] != "untested"]

    def clevis_slots(self):
        header = json.loads(run("cryptsetup", "luksDump", "--dump-json-metadata", self.volume))
        return [slot for token in header["tokens"].values() if token["type"] == "clevis" for slot in token["keyslots"]]


def clevis_unlocks(volume, slot):
    command = ["clevis", "luks", "pass", "-d", volume, "-s", slot]
    # A remaining curl may keep the standard error open.
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL, "text": True}
    done = subprocess.run(command, timeout=TIMEOUT, check=False, **options)
    if done.returncode == 0:
        run("cryptsetup", "open", "--test-passphrase", "--key-file=-", volume, stdin=done.stdout)
    return done.returncode == 0


def unlock_port_is_open(node):
    """Tries the port of a server. That of server 1 is also the default port of all servers."""
    with socket.socket() as connection:
        return connection.connect_ex(("127.0.0.1", UNLOCK_PORT + node - 1)) == 0


def administer(program, node):
    """Sends accepted, refused and pending commands of many subjects through one server."""

    def call(*arguments, **options):
        return program(*arguments, node=node, **options)

    name = f"n{uuid.uuid4().hex[:8]}"
    person, account = f"operator/{name}", f"{name}@corp.example"
    call("settings", "set", *(word for pair in SETTINGS.items() for word in pair))
    call("settings", "set", *(f"--unset={key.removesuffix('_file')}" for key in SETTINGS))
    call("settings", "set", "retention.retired_device_days", "400", code=PENDING)
    pending = call("approval", "change", "list")["changes"]
    call("approval", "change", "cancel", *(change["change_id"] for change in pending))
    device = program.enrol(f"devices/{name}")
    call("device", "report", "--device", device, "--user", account, user=f"devices/{name}")
    call("device", "group", "create", name)
    call("device", "group", "add", name, device)
    call("device", "user", "add", device, account)
    call("user", "grant", person, "help-desk", "--group", name)
    call("user", "revoke", person, "help-desk")
    call("cert", "deny", person, *REASON)
    call("cert", "allow", person)
    call("approval", "exemption", "approve", "--device", device, *REASON)
    call("device", "delete", device, *REASON, code=REFUSED)
    call("device", "retire", device, *REASON, user="help_desk", code=DENIED)
    for change in "mark-lost", "hold", "mark-found", "lift-hold", "retire":
        call("device", change, device, *REASON)
    call("device", "evidence", device, "--out", f"{name}.evidence", user="auditor")
    call("key", "controls", "set", "--per-hour", random.randrange(100, 1000))


class Site:
    """The servers, the agents and the load."""

    def __init__(self, old, new, logs):
        self.old, self.new, self.logs = old, new, logs
        self.processes, self.installed, self.agents = {}, {}, []
        self.loads = [Load(old), Load(new)]
        self.last_node, self.began = VOTERS[-1], time.monotonic()

    def note(self, text):
        versions = " ".join(self.installed[node].name for node in VOTERS)
        print(f"{time.monotonic() - self.began:4.0f} s  [{versions}]  {text}", flush=True)

    def log(self, name):
        return self.logs / f"{name}.log"

    def spawn(self, name, *command):
        with self.log(name).open("a") as log:
            self.processes[name] = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log)

    def start(self, node, program):
        self.installed[node] = program
        self.spawn(f"server-{node}", program.directory / "holdfast", "server", "--config", config(node))

    def stop(self, node):
        process = self.processes.pop(f"server-{node}")
        process.terminate()
        assert process.wait(TIMEOUT) == 0, f"server {node} did not stop cleanly"

    def check_running(self):
        for name, process in self.processes.items():
            assert process.poll() is None, f"{name} has stopped: {self.log(name).read_text()[-600:]}"
        for load in self.loads:
            assert not load.error, f"the load has failed: {load.error}"

    def wait(self, what, condition):
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            self.check_running()
            assert time.monotonic() < deadline, f"timed out waiting for {what}"
            time.sleep(0.1)
        self.check_running()

    def status(self):
        done = self.new.attempt("cluster", "status")
        assert done.stdout, f"there is no status: {done.stderr}"
        return json.loads(done.stdout)

    def wait_until_safe(self):
        command = ["cluster", "status", "--safe-to-stop"]
        self.wait("--safe-to-stop", lambda: self.old.attempt(*command).returncode == 0)

    def wait_for_load(self):
        targets = {load: len(load.keys) + 2 for load in self.loads}
        self.wait("the load", lambda: all(len(load.keys) >= n for load, n in targets.items()))

    @contextlib.contextmanager
    def paused(self):
        for load in self.loads:
            load.enabled.clear()
        with self.loads[0].busy, self.loads[1].busy:
            yield
        for load in self.loads:
            load.enabled.set()

    def has_one_digest(self):
        """Returns whether all members are at the same log index, and fails if they then differ."""
        members = self.status()["members"]
        if len({member["applied_index"] for member in members}) > 1:
            return False
        digests = {member["node_id"]: member["state_digest"] for member in members}
        assert len(set(digests.values())) == 1, f"the states have diverged: {digests}"
        return True

    def compare_digests(self):
        self.wait_for_load()
        with self.paused():
            self.wait("all servers to reach one log index", self.has_one_digest)

    def install(self, node, program):
        """Replaces the program of a server as the manual describes."""
        self.wait_until_safe()
        self.stop(node)
        self.wait_for_load()
        self.start(node, program)
        self.wait_until_safe()
        self.compare_digests()
        self.note(f"server {node} runs the {program.name} program")

    def nodes(self):
        """Returns one voter for each program that is installed."""
        return {self.installed[node]: node for node in VOTERS}

    def other(self, program):
        return self.new if program == self.old else self.old

    def lead(self, node):
        def leads():
            # On a busy machine, the leader refuses a transfer to a server that has answered late.
            done = self.new.attempt("cluster", "transfer", node)
            return done.returncode == 0 and self.status()["leader_id"] == node

        self.wait(f"server {node} to lead", leads)

    def try_differing_settings(self):
        """Sets each setting that only one program has, or whose default differs. The cluster may
        refuse that, but must not split."""
        known = {}
        for program, node in self.nodes().items():
            settings = program("settings", "show", node=node)["settings"]
            known[program] = {(one["key"], one["default_value"]) for one in settings}
        for program, node in self.nodes().items():
            for key, _ in known[program] - set.intersection(*known.values()):
                for change in [*([key, value] for value in TRIAL_VALUES), ["--unset", key]]:
                    program.attempt("settings", "set", *change, node=node)
                    self.check_running()
                self.note(f"tried the setting {key} of the {program.name} program")

    def check_unlock_refused(self):
        """Checks that no server accepts a command of network unlock before its state version."""
        if self.status()["state_version"] >= UNLOCK_VERSION:
            return
        device = self.agents[1].host_name
        for node in VOTERS:
            commands = ENABLE_UNLOCK, ["device", "revoke-binding", device]
            found = [self.new.refusal(*command, node=node) for command in commands]
            expected = [(REFUSED, "UPGRADE_UNFINISHED")] * 2
            if self.installed[node] == self.old:
                # The old program knows neither the settings nor the call.
                expected = [(INVALID, "INVALID_FIELD"), (FAILED, "")]
            assert found == expected, f"server {node} has refused network unlock with {found}"
        assert not unlock_port_is_open(1), "the port for network unlock is open"
        assert "network_unlock" not in self.new("device", "show", device), "network unlock is shown"
        self.note("network unlock is refused")

    def enable_unlock(self):
        # The servers share an IP address, and 0.2.0 would have refused this key.
        for node in VOTERS:
            path = Path(config(node))
            others = re.sub(r"network_unlock_listen = .*\n", "", path.read_text())
            path.write_text(f'network_unlock_listen = "127.0.0.1:{UNLOCK_PORT + node - 1}"\n{others}')
            self.install(node, self.new)
        assert not any(map(unlock_port_is_open, VOTERS)), "a port for network unlock is open"
        self.new(*ENABLE_UNLOCK)
        self.wait("the ports for network unlock", lambda: all(map(unlock_port_is_open, VOTERS)))
        self.wait("a tested binding", self.agents[1].tested_bindings)
        self.compare_digests()
        self.note("network unlock is enabled, and the new agent has bound its volume")

    def unlock_until_lost(self, outdated):
        """Unlocks with clevis, once the agent has replaced the bindings in `outdated`."""
        old_agent, agent = self.agents
        self.wait("a new binding", lambda: set(agent.tested_bindings()) - set(outdated))
        self.wait("the removal of the old binding", lambda: len(agent.clevis_slots()) == 1)
        # The copy stands for a stolen disk, which the agent cannot change.
        [slot], stolen = agent.clevis_slots(), shutil.copy(agent.volume, "stolen.img")
        assert clevis_unlocks(stolen, slot), "clevis does not unlock the volume"
        assert not old_agent.clevis_slots(), "an agent has bound a volume without its configuration"
        self.old("device", "show", agent.host_name)
        self.old("device", "mark-lost", agent.host_name, *REASON)
        assert not clevis_unlocks(stolen, slot), "clevis unlocks the volume of a lost device"
        records = self.new("audit", "list", "--action", "network-unlock", user="auditor")["records"]
        outcomes = {record["outcome"] for record in records}
        assert outcomes == {"ok", "BINDING_REVOKED"}, f"the audited outcomes are {outcomes}"
        # A client reads only the audit records whose action and details it knows.
        assert self.old("audit", "list", "--action", "device-lost", user="auditor")["records"]
        self.compare_digests()
        self.note("clevis has unlocked the volume until the device was marked as lost")

    def work(self):
        """Makes each program the leader, and sends it commands through servers of each program."""
        for leading, leader in self.nodes().items():
            self.lead(leader)
            self.try_differing_settings()
            self.check_unlock_refused()
            self.compare_digests()
            # Over both leaders, each version's client calls each version's server.
            for node in self.nodes().values():
                administer(self.other(leading), node)
                self.compare_digests()
            for agent in self.agents:
                agent.rotate_and_recover()
            self.compare_digests()
            self.note(f"the {leading.name} program has led, and the digests are equal")

    def transfer_state(self, sender):
        """Has the other program read a backup of `sender`, and join from one of its snapshots."""
        leader, receiver = self.nodes()[sender], self.other(sender)
        self.last_node = node = self.last_node + 1
        self.lead(leader)
        sender("escrow-key", "rotate", node=leader)
        sender("backup", "create", "--to", f"{node}.backup", node=leader)
        receiver("backup", "verify", f"{node}.backup", "--key-file", "cluster/root.key")
        run(
            "holdfast",
            "cert",
            "issue",
            "node",
            "--dir",
            "cluster/pki",
            "--id",
            str(node),
            "--host",
            "127.0.0.1",
            "--out",
            f"cluster/nodes/{node}",
        )
        text = re.sub(r"(nodes/|node-|node_id = )1\b", rf"\g<1>{node}", Path(config(1)).read_text())
        for port, name in enumerate(["client", "peer", "http", "portal"]):
            text = re.sub(f"{name}_listen = .*", f'{name}_listen = "127.0.0.1:70{node}{port}"', text)
        Path(config(node)).write_text(text)
        self.start(node, receiver)
        add = ["cluster", "add-node", f"{node}=127.0.0.1:70{node}0,127.0.0.1:70{node}1"]
        self.wait("the learner to be added", lambda: receiver.attempt(*add).returncode == 0)
        self.wait("the snapshot", lambda: "snapshot installed" in self.log(f"server-{node}").read_text())
        assert self.status()["leader_id"] == leader, "another server may have sent the snapshot"
        self.compare_digests()
        self.stop(node)
        sender("cluster", "remove-node", node)
        self.note(f"the {receiver.name} program has read a snapshot and a backup of the other")

    def check_unfinished(self, active):
        """Checks that the state version has not changed. Returns the newest supported one."""
        status = self.status()
        supported = [member["newest_state_version"] for member in status["members"]]
        assert status["state_version"] == active, "the state version has changed automatically"
        is_shown = any(fault["kind"] == "upgrade_unfinished" for fault in status["faults"])
        assert is_shown == (max(supported) > active), f"wrong faults: {status['faults']}"
        if min(supported) < max(supported):
            self.new("cluster", "finish-upgrade", code=REFUSED)
        return max(supported)

    def finish(self, active):
        newest = self.check_unfinished(active)
        assert self.new("cluster", "finish-upgrade")["changed"] == (newest > active)
        self.compare_digests()
        assert self.status()["state_version"] == newest, "the state version has not changed"
        self.note(f"the upgrade is finished; the state version was {active}, and is {newest}")
        if newest > active:
            self.stop(1)
            self.start(1, self.old)
            assert self.processes.pop("server-1").wait(TIMEOUT) != 0
            self.start(1, self.new)
            self.wait_until_safe()
            self.note("the old program refuses to start")

    def verify_audit(self, program):
        """Checks that each server's audit chain has all receipts, and returns their number."""
        receipts = [*HOME.glob("receipts/*"), *HOME.glob("*/agent/spool/receipts/*")]
        options = [f"--receipt={receipt}" for receipt in receipts]
        for node in VOTERS:
            export = f"audit-{program.name}-{node}.jsonl"
            self.new("audit", "export", "--out", export, user="auditor", node=node)
            program("audit", "verify", export, *options)
        return len(receipts)

    def check_receipts(self):
        """Ends the load, and checks every key, every receipt and each server's audit chain."""
        with self.paused():
            keys = self.loads[0].keys | self.loads[1].keys
            for key, password in keys.items():
                assert self.new.disclose(key) == password, f"the key {key} has changed"
            receipts = self.verify_audit(self.new)
            self.wait("all servers to reach one log index", self.has_one_digest)
            self.note(
                f"passed: no escrow or disclosure failed, all {len(keys)} keys were disclosed "
                f"again, and each server's audit chain has all {receipts} receipts"
            )


def upgrade_and_go_back(old, new, logs):
    """Runs the whole test. Its processes end with the namespace of the caller."""
    with open(logs / "setup.log", "w") as log, contextlib.redirect_stderr(log), new_installation(20):
        old("device", "group", "create", "mixed")
        old("token", "create", "--group", "mixed", "--count", "10000", "--out", "setup.toml")
        old("key", "mass-recovery", "start", *REASON)
    run("mount", "--bind", "systemd", "/var/lib/systemd")
    Path("receipts").mkdir()
    Path("package").write_bytes(os.urandom(4096))
    Path("webhook.secret").write_text("whsec_" + "test" * 8)
    # With the default, a learner would replay a log of this size instead of receiving a snapshot.
    for node in VOTERS:
        with open(config(node), "a") as file:
            file.write("\n[storage]\nsnapshot_floor_bytes = 1048576\n")

    site = Site(old, new, logs)
    for node in VOTERS:
        site.start(node, old)
    site.wait_until_safe()
    active = site.status()["state_version"]
    site.agents = [Agent(old, site), Agent(new, site)]
    for load in site.loads:
        load.enabled.set()
        load.start()

    for program in new, old:
        for node in VOTERS:
            site.install(node, program)
            site.check_unfinished(active)
            if node == VOTERS[1]:
                site.transfer_state(program)
            else:
                site.work()
    for node in VOTERS:
        site.install(node, new)
    site.finish(active)
    # The old client can read the whole audit log only until a new feature has written to it.
    with site.paused():
        old("audit", "list", user="auditor")
        site.verify_audit(old)
    site.enable_unlock()
    bindings = site.agents[1].tested_bindings()
    # This discloses the recovery keys, after which the binding must be replaced.
    site.work()
    site.unlock_until_lost(bindings)
    site.check_receipts()
