//! Test fixture: a device with an unencrypted disk and its agent, next to a real cluster.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use holdfast_cli::pki::IssuedPaths;
use holdfast_core::domain::DeviceId;
use holdfast_devtools::local_cluster::wait_for;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::process::{Child, Command};

use crate::certificates::enrolment::Fleet;
use crate::certificates::ports;
use crate::exit;
use crate::support::harness::{
    CommandOutput, FAKETIME, WAIT_TIMEOUT, new_escrow, new_key, write_file,
};
use crate::support::imposter::Imposter;
use crate::support::require;

/// The passphrase that the device's user types.
pub(crate) const PASSPHRASE: &str = "correct horse battery staple";
const MIB: u64 = 1024 * 1024;
const QUICK_CRYPTSETUP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/quick-cryptsetup.sh");

pub(crate) fn agent_binary() -> PathBuf {
    PathBuf::from(crate::programs::agent())
}

/// A device with an unencrypted disk.
pub(crate) struct Machine {
    pub(crate) fleet: Fleet,
    pub(crate) dir: PathBuf,
    pub(crate) disk: PathBuf,
}

/// Starts a cluster and creates a device, with `more` added to the agent's configuration.
pub(crate) async fn machine(more: &str) -> Machine {
    require_encryption();
    machine_of(Fleet::start().await, more).await
}

pub(crate) fn require_encryption() {
    require::root();
    require::tools(&["cryptsetup", "mkfs.ext4"]);
}

pub(crate) async fn machine_of(fleet: Fleet, more: &str) -> Machine {
    fleet.admin(&["cert", "agent-ca", "create"]).await.assert_code(exit::OK);
    // The servers poll for a new agent CA four times per second, and a device could enrol before
    // the next poll.
    for node in 1..=3 {
        fleet.harness.wait_for_log(node, "accepting devices of the cluster's own CA").await;
    }
    let dir = fleet.dir("machine");
    std::fs::create_dir(&dir).unwrap();
    let machine = Machine { disk: dir.join("disk"), dir, fleet };
    machine.configure(more);
    machine.plain_disk();
    machine
}

/// Writes the configuration of an agent that keeps all of its files in `dir`.
pub(crate) fn configure(fleet: &Fleet, dir: &Path, more: &str) {
    let list = |addresses: &str| format!("{:?}", addresses.split(',').collect::<Vec<_>>());
    let cluster = &fleet.harness.cluster;
    let config = format!(
        "manage_system_volumes = false\nservers = {}\nnode_ca = {:?}\nstate_dir = {:?}\nsocket = {:?}\n\
         luks2.cryptsetup = {QUICK_CRYPTSETUP:?}\n{more}[keys]\nseal_with = \"host\"\n",
        list(&cluster.endpoints()),
        cluster.client_ca(),
        dir.join("state"),
        dir.join("agent.sock"),
    );
    write_file(&dir.join("agent.toml"), config.as_bytes());
}

impl Machine {
    /// Writes the agent's configuration for this machine's cluster.
    pub(crate) fn configure(&self, more: &str) {
        configure(&self.fleet, &self.dir, more);
    }

    /// Returns the id under which the machine has enrolled.
    pub(crate) fn device(&self) -> DeviceId {
        let path = self.dir.join("state/identity.pem");
        let identity = holdfast_core::tls::Identity::load(&path, &path).unwrap();
        identity.leaf().uri.rsplit('/').next().unwrap().parse().unwrap()
    }

    /// Creates a disk image whose file system leaves free space behind it for the LUKS header.
    pub(crate) fn plain_disk(&self) {
        std::fs::File::create(&self.disk).unwrap().set_len(48 * MIB).unwrap();
        let mut mkfs = std::process::Command::new("mkfs.ext4");
        assert!(mkfs.args(["-q", "-F"]).arg(&self.disk).arg("8M").status().unwrap().success());
    }

    pub(crate) async fn run(&self, args: &[&str], input: &str) -> CommandOutput {
        let mut command = Command::new(agent_binary());
        command.arg("--config").arg(self.dir.join("agent.toml"));
        let harness = &self.fleet.harness;
        harness.run_as(&mut command, &harness.agent, args, input).await
    }

    pub(crate) async fn enrol(&self) -> Value {
        self.enrol_with(&[]).await
    }

    pub(crate) async fn enrol_with(&self, more: &[&str]) -> Value {
        let (token, _) = self.fleet.single_token("machine-token").await;
        let args = ["enrol", token.to_str().unwrap(), "-o", "json"];
        self.run(&[&args, more].concat(), "").await.assert_code(exit::OK).json()
    }

    /// Starts a malicious server between this machine and its cluster. It uses the certificate
    /// `identity`, or that of node 1 if `None`.
    pub(crate) async fn imposter(&self, identity: Option<&IssuedPaths>) -> Imposter {
        let harness = &self.fleet.harness;
        let own = self.dir.join("state/identity.pem");
        let own = IssuedPaths { certificate: own.clone(), private_key: own };
        let address = harness.cluster.node(2).unwrap().ports().client_address();
        let cluster = ports::connect(harness, &address, &own).await.unwrap();
        let other = harness.client(&harness.agent);
        let other = other.escrow(&new_escrow(harness.device), &new_key(), None).await.unwrap();
        let identity = identity.cloned().unwrap_or_else(|| harness.node_identity(1));
        Imposter::start(&identity, cluster, other.message).await
    }

    /// Starts the agent service, and waits until it accepts connections.
    pub(crate) async fn start(&self) -> Child {
        self.start_with(&[]).await
    }

    /// Starts the agent service with additional arguments. If the file `clock` exists, it sets the
    /// agent's clock offset.
    pub(crate) async fn start_with(&self, args: &[&str]) -> Child {
        let log = std::fs::File::options().create(true).append(true).open(self.log_path()).unwrap();
        let mut command = Command::new(agent_binary());
        command.arg("--config").arg(self.dir.join("agent.toml")).arg("run").args(args);
        let clock = self.dir.join("clock");
        if clock.exists() {
            command.env("LD_PRELOAD", FAKETIME).env("FAKETIME_TIMESTAMP_FILE", clock);
            command.env("FAKETIME_NO_CACHE", "1").env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }
        let agent = command.stdin(Stdio::null()).stderr(log).kill_on_drop(true).spawn().unwrap();
        wait_for("the agent answers", WAIT_TIMEOUT, || async {
            let socket = self.dir.join("agent.sock");
            tokio::net::UnixStream::connect(socket).await.map(drop).map_err(|e| e.to_string())
        })
        .await
        .unwrap();
        agent
    }

    pub(crate) fn log_path(&self) -> PathBuf {
        self.dir.join("log.txt")
    }

    pub(crate) async fn status(&self) -> Value {
        self.run(&["status", "-o", "json"], "").await.assert_code(exit::OK).json()
    }

    /// Returns the disk's entry in the agent's status.
    pub(crate) async fn disk(&self) -> Value {
        let status = self.status().await;
        let volumes = status["volumes"].as_array().unwrap();
        let disk = self.disk.canonicalize().unwrap();
        let of_disk =
            volumes.iter().find(|volume| Path::new(volume["path"].as_str().unwrap()) == disk);
        of_disk.cloned().unwrap_or_default()
    }

    pub(crate) async fn wait_for_disk_status(&self, status: &str) {
        wait_for(&format!("the disk is {status}"), WAIT_TIMEOUT * 3, || async {
            let disk = self.disk().await;
            if disk["status"] == status { Ok(()) } else { Err(disk.to_string()) }
        })
        .await
        .unwrap_or_else(|error| {
            panic!("{error}\n{}", std::fs::read_to_string(self.log_path()).unwrap())
        });
    }

    pub(crate) fn is_unencrypted(&self) -> bool {
        let mut magic = [0; 6];
        std::io::Read::read_exact(&mut std::fs::File::open(&self.disk).unwrap(), &mut magic)
            .unwrap();
        magic != *b"LUKS\xba\xbe"
    }
}

/// Returns the CPU time that a process has used, in hundredths of a second.
pub(crate) fn cpu_ticks(agent: &Child) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", agent.id().unwrap())).unwrap();
    let fields: Vec<&str> = stat.rsplit(") ").next().unwrap().split(' ').collect();
    fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
}

/// Sends SIGTERM to the agent service, and waits until it has exited cleanly.
pub(crate) async fn stop(agent: Child) {
    let id = agent.id().unwrap();
    stop_process(agent, id).await;
}

/// Like [`stop`], for an agent that runs as the process `id` below the process `agent`.
pub(crate) async fn stop_process(mut agent: Child, id: u32) {
    let pid = Pid::from_raw(i32::try_from(id).unwrap()).unwrap();
    kill_process(pid, Signal::TERM).unwrap();
    let status =
        tokio::time::timeout(Duration::from_secs(10), agent.wait()).await.unwrap().unwrap();
    assert_eq!(status.code(), Some(exit::OK));
}
