//! Test harness: a cluster for one test, and the identities that use it.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use holdfast_cli::pki::IssuedPaths;
use holdfast_client::{Client, ClientOptions, DisclosureRequest, NewEscrow, Receipt};
use holdfast_core::crypto::system_rng;
use holdfast_core::domain::{
    DeviceId, KeyVersion, OperatorName, ProtectorId, ProtectorKind, Reason, RecoveryKey, Role,
    Text, User, VolumeId, VolumeKind,
};
use holdfast_core::faults::FaultKind;
use holdfast_devtools::local_cluster::{LocalCluster, LocalOptions, http_get, wait_for};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use uuid::Uuid;

use crate::exit;
use crate::support::disk::Mount;

/// Timeout for waiting on a condition. It is far longer than any wait takes on an idle machine.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Path of libfaketime, in the form that the dynamic linker expands.
pub(crate) const FAKETIME: &str = "/usr/$LIB/faketime/libfaketimeMT.so.1";

/// A running cluster with an identity of every kind.
pub(crate) struct Harness {
    pub(crate) cluster: LocalCluster,
    pub(crate) device: DeviceId,
    pub(crate) administrator: IssuedPaths,
    pub(crate) help_desk: IssuedPaths,
    pub(crate) auditor: IssuedPaths,
    pub(crate) reader: IssuedPaths,
    pub(crate) agent: IssuedPaths,
    /// The mounts of the nodes that have one. Field order matters: they are dropped after the
    /// servers and before the directory that contains them.
    pub(crate) mounts: Vec<Mount>,
    _dir: TempDir,
}

/// Returns the factor by which timeouts are stretched, from `HOLDFAST_TEST_SLOW` (default 1). Set
/// it, for example to 5, on a machine that is busy with more than a debug build and the other
/// tests.
pub(crate) fn slowdown_factor() -> u32 {
    std::env::var("HOLDFAST_TEST_SLOW").map_or(1, |times| times.parse().unwrap())
}

/// Returns the default settings: Raft timeouts that work while a debug build shares two CPUs with
/// other tests, and small files.
fn settings() -> toml::Table {
    let mut settings = toml::toml! {
        [log]
        level = "info"
        [raft]
        heartbeat_ms = 60
        election_min_ms = 400
        election_max_ms = 800
        [storage]
        wal_segment_bytes = 4194304
        state_store_cache_bytes = 16777216
    };
    for (_, time) in settings["raft"].as_table_mut().unwrap() {
        *time = toml::Value::Integer(time.as_integer().unwrap() * i64::from(slowdown_factor()));
    }
    settings
}

/// Returns settings for a test that needs a stable leader: one slow fdatasync does not cause an
/// election.
pub(crate) fn stable_leader_settings() -> toml::Table {
    let least = i64::from(2000 * slowdown_factor());
    let most = i64::from(2500 * slowdown_factor());
    toml::toml! {
        [raft]
        election_min_ms = least
        election_max_ms = most
    }
}

pub(crate) fn temporary_dir() -> TempDir {
    tempfile::Builder::new().prefix("holdfast-test-").tempdir().unwrap()
}

/// Prepares a local cluster with the default settings in `dir`, for tests that start the servers
/// one by one.
pub(crate) fn prepared(dir: &TempDir) -> LocalCluster {
    let options = LocalOptions { binary: binary(), dir: dir.path().to_owned(), extra: settings() };
    LocalCluster::prepare(options).unwrap()
}

pub(crate) fn binary() -> PathBuf {
    PathBuf::from(crate::programs::holdfast())
}

pub(crate) fn operator(name: &str) -> OperatorName {
    name.parse().unwrap()
}

impl Harness {
    pub(crate) async fn start() -> Self {
        Self::start_with(toml::Table::new()).await
    }

    /// Starts a cluster with the tables in `more` merged over the default settings.
    pub(crate) async fn start_with(more: toml::Table) -> Self {
        Self::start_mounted(more, |_| Vec::new()).await
    }

    /// Starts a cluster like [`Harness::start_with`], on the file systems that `mount` creates for
    /// the nodes.
    pub(crate) async fn start_mounted(
        more: toml::Table,
        mount: impl FnOnce(&LocalCluster) -> Vec<Mount>,
    ) -> Self {
        let mut harness = Self::prepare(more, mount);
        harness.begin().await;
        harness
    }

    /// Starts the servers of a prepared cluster, initialises the cluster, and grants each user's
    /// role.
    pub(crate) async fn begin(&mut self) {
        let cluster = &mut self.cluster;
        cluster.start().await.unwrap();
        cluster.grant(&operator("helen"), &[Role::HelpDesk]).await.unwrap();
        cluster.grant(&operator("arthur"), &[Role::Auditor]).await.unwrap();
        cluster.grant(&operator("rita"), &[Role::ReportReader]).await.unwrap();
        let second = operator(holdfast_devtools::local_cluster::SECOND_ADMINISTRATOR);
        cluster.grant(&second, &[Role::Administrator]).await.unwrap();
    }

    /// Runs a command that must become a proposal, and approves it as the second administrator.
    pub(crate) async fn agree(&self, args: &[&str]) {
        self.run(&self.administrator, args).await.assert_code(exit::PENDING);
        let second = operator(holdfast_devtools::local_cluster::SECOND_ADMINISTRATOR);
        let second = self.client(&self.cluster.operator(&second).unwrap());
        let newest = second.pending_changes().await.unwrap().pop().unwrap();
        second.approve_change(newest.change_id).await.unwrap();
    }

    pub(crate) async fn enter_two_person_mode(&self) {
        self.agree(&["cluster", "mode", "two-person"]).await;
    }

    /// Switches to two-person mode, and puts a group under dual control: two pending changes.
    pub(crate) async fn set_dual_control(&self, group: &str) {
        self.enter_two_person_mode().await;
        self.agree(&["key", "controls", "set", "--dual-control", group]).await;
    }

    /// Prepares, without starting them, three servers whose clocks are set with
    /// [`Harness::set_clock`].
    pub(crate) fn not_started_with_clocks() -> Self {
        Self::prepare_with_clocks(crate::programs::holdfast())
    }

    /// Prepares servers like [`Harness::not_started_with_clocks`] that also obey
    /// [`Harness::set_elapsed`]. The packaged program lacks that hook, so they are debug builds.
    pub(crate) fn not_started_with_time_hook() -> Self {
        let harness = Self::prepare_with_clocks(crate::programs::HOLDFAST_WITH_HOOKS);
        set_clock(&harness.elapsed_file(), "0");
        harness
    }

    fn elapsed_file(&self) -> PathBuf {
        self.cluster.dir().join("nodes/skipped")
    }

    fn prepare_with_clocks(server: &str) -> Self {
        let environment = format!(
            "export LD_PRELOAD='{FAKETIME}' FAKETIME_TIMESTAMP_FILE=\"$own/clock\" \
             FAKETIME_NO_CACHE=1 FAKETIME_DONT_FAKE_MONOTONIC=1 \
             FAKETIME_SKIPPED_FILE=\"$own/../skipped\""
        );
        let harness = Self::prepare_in_shell(server, &environment);

        for node in 1..=3 {
            harness.set_clock(node, "+0");
        }
        harness
    }

    /// Prepares three servers that run the shell commands `first` before each start. In those
    /// commands, `$own` is the server's own directory and `$3` is its configuration file.
    pub(crate) fn not_started_with(first: &str) -> Self {
        Self::prepare_in_shell(crate::programs::holdfast(), first)
    }

    fn prepare_in_shell(server: &str, first: &str) -> Self {
        let dir = temporary_dir();
        let program = dir.path().join("holdfast-in-a-shell");
        let script =
            format!("#!/bin/sh\nown=\"$(dirname \"$3\")\"\n{first}\nexec '{server}' \"$@\"\n");
        write_file(&program, script.as_bytes());
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
        Self::prepare_in(dir, program, toml::Table::new(), |_| Vec::new())
    }

    /// Sets a server's clock offset, such as `+120` (seconds) or `-3650d`.
    pub(crate) fn set_clock(&self, node: u64, offset: &str) {
        set_clock(&self.cluster.node(node).unwrap().config_path().with_file_name("clock"), offset);
    }

    /// Lets time pass until `seconds` after the real time: all wall clocks advance, and the running
    /// servers count the difference as elapsed. After [`Harness::set_clock`] alone they do not.
    pub(crate) fn pass_time_until(&self, seconds: u64) {
        (1..=3).for_each(|node| self.set_clock(node, &format!("+{seconds}")));
        self.set_elapsed(seconds);
    }

    /// Adds `seconds` in total to the elapsed time that the running servers measure.
    pub(crate) fn set_elapsed(&self, seconds: u64) {
        assert!(self.elapsed_file().exists(), "use Harness::not_started_with_time_hook");
        set_clock(&self.elapsed_file(), &seconds.to_string());
    }

    /// Changes the configuration of all servers. The change takes effect at their next start.
    pub(crate) fn reconfigure(&self, change: impl Fn(&mut toml::Table)) {
        for node in self.cluster.nodes() {
            let path = node.config_path();
            let mut config: toml::Table = std::fs::read_to_string(&path).unwrap().parse().unwrap();
            change(&mut config);
            write_file(&path, config.to_string().as_bytes());
        }
    }

    /// Changes the replicated settings in a TOML text, and asserts that every running server
    /// applies them.
    pub(crate) async fn set_settings(&self, text: &str) {
        let problems = self.cluster.set_settings(&text.parse().unwrap()).await.unwrap();
        assert!(problems.is_empty(), "{problems:?}");
    }

    /// Sets a key in a server's configuration. The change takes effect at its next start.
    pub(crate) fn set(&self, node: u64, key: &str, value: &str) {
        let path = self.cluster.node(node).unwrap().config_path();
        let mut config: toml::Table = std::fs::read_to_string(&path).unwrap().parse().unwrap();
        config.insert(key.to_owned(), value.into());
        write_file(&path, config.to_string().as_bytes());
    }

    /// Prepares the files of three servers, for a test that changes them before it starts anything.
    pub(crate) fn not_started() -> Self {
        Self::prepare(toml::Table::new(), |_| Vec::new())
    }

    /// Starts three servers without initialising a cluster.
    pub(crate) async fn not_initialised() -> Self {
        let mut harness = Self::prepare(toml::Table::new(), |_| Vec::new());
        harness.cluster.start_nodes().await.unwrap();
        harness
    }

    fn prepare(more: toml::Table, mount: impl FnOnce(&LocalCluster) -> Vec<Mount>) -> Self {
        Self::prepare_in(temporary_dir(), binary(), more, mount)
    }

    fn prepare_in(
        dir: TempDir,
        binary: PathBuf,
        more: toml::Table,
        mount: impl FnOnce(&LocalCluster) -> Vec<Mount>,
    ) -> Self {
        let mut extra = settings();
        for (name, table) in more {
            let usual = extra.entry(name).or_insert_with(|| toml::Table::new().into());
            usual.as_table_mut().unwrap().extend(table.as_table().unwrap().clone());
        }
        let options = LocalOptions { binary, dir: dir.path().join("cluster"), extra };
        let cluster = LocalCluster::prepare(options).unwrap();
        let mounts = mount(&cluster);
        let device = cluster.device();
        Self {
            administrator: cluster.operator(&operator("admin")).unwrap(),
            help_desk: cluster.operator(&operator("helen")).unwrap(),
            auditor: cluster.operator(&operator("arthur")).unwrap(),
            reader: cluster.operator(&operator("rita")).unwrap(),
            agent: cluster.agent(device).unwrap(),
            cluster,
            mounts,
            device,
            _dir: dir,
        }
    }

    pub(crate) fn client(&self, who: &IssuedPaths) -> Client {
        self.cluster.client(who).unwrap()
    }

    pub(crate) fn client_of_node(&self, node: u64, who: &IssuedPaths) -> Client {
        self.cluster.client_of_node(node, who).unwrap()
    }

    /// Returns a client with a deadline of five seconds.
    pub(crate) fn short_deadline_client(
        &self,
        addresses: &str,
        ca: &Path,
        who: &IssuedPaths,
    ) -> Client {
        let options = ClientOptions::new(addresses, ca).unwrap();
        let options = options.with_identity(&who.certificate, &who.private_key);
        Client::open(options.with_deadline(Duration::from_secs(5))).unwrap()
    }

    /// Sends a signal to a server. `STOP` suspends the server at an arbitrary point, and `CONT`
    /// resumes it.
    pub(crate) fn signal(&self, node: u64, signal: Signal) {
        let pid = i32::try_from(self.cluster.node(node).unwrap().pid().unwrap()).unwrap();
        kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
    }

    /// Fetches a page from a server's monitoring port, and returns the HTTP status and body.
    pub(crate) async fn page(&self, node: u64, path: &str) -> (u16, String) {
        let address = self.cluster.node(node).unwrap().ports().http_address();
        let response = http_get(&address, path).await.unwrap();
        (response.status, response.body)
    }

    /// Waits until a server that cannot start or continue has exited. Returns its exit code and
    /// last log line.
    pub(crate) async fn wait_for_exit(&mut self, node: u64) -> (Option<i32>, String) {
        wait_for_exit(&mut self.cluster, node).await
    }

    /// Returns a node's log output from all of its runs.
    pub(crate) fn log(&self, node: u64) -> String {
        std::fs::read_to_string(self.cluster.node(node).unwrap().log_path()).unwrap()
    }

    /// Waits until a node's log contains `words`.
    pub(crate) async fn wait_for_log(&self, node: u64, words: &str) {
        wait_for(&format!("node {node} says {words:?}"), WAIT_TIMEOUT, || async {
            if self.log(node).contains(words) { Ok(()) } else { Err(String::new()) }
        })
        .await
        .unwrap();
    }

    /// Returns the value of a node's metric.
    pub(crate) async fn metric(&self, node: u64, name: impl Series) -> f64 {
        let name = &name.on(node);
        let address = self.cluster.node(node).unwrap().ports().http_address();
        let page = http_get(&address, "/metrics").await.unwrap().body;
        let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.unwrap_or_else(|| panic!("no {name}\n{page}")).parse().unwrap()
    }

    /// Waits until a node's metric equals `value`.
    pub(crate) async fn wait_for_metric(&self, node: u64, name: impl Series, value: f64) {
        let name = &name.on(node);
        wait_for(&format!("{name} of node {node} is {value}"), WAIT_TIMEOUT, || async {
            let now = self.metric(node, name).await;
            if now == value { Ok(()) } else { Err(now.to_string()) }
        })
        .await
        .unwrap();
    }

    /// Returns the paths of the certificate and private key that a node's server uses.
    pub(crate) fn node_identity(&self, id: u64) -> IssuedPaths {
        let dir = self.cluster.dir().join("nodes").join(id.to_string());
        IssuedPaths {
            certificate: dir.join(format!("node-{id}.pem")),
            private_key: dir.join(format!("node-{id}.key")),
        }
    }

    /// Runs the `holdfast` command with the identity `who`.
    pub(crate) async fn run(&self, who: &IssuedPaths, args: &[&str]) -> CommandOutput {
        self.run_with_input(who, args, "").await
    }

    pub(crate) async fn run_with_input(
        &self,
        who: &IssuedPaths,
        args: &[&str],
        input: &str,
    ) -> CommandOutput {
        self.run_as(&mut Command::new(binary()), who, args, input).await
    }

    /// Runs the `holdfast` command with a clock offset, in the format of [`Harness::set_clock`].
    pub(crate) async fn run_at(
        &self,
        offset: &str,
        who: &IssuedPaths,
        args: &[&str],
    ) -> CommandOutput {
        let mut command = Command::new(binary());
        command.env("LD_PRELOAD", FAKETIME).env("FAKETIME", offset);
        self.run_as(command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1"), who, args, "").await
    }

    /// Runs the `holdfast` command with a file size limit of zero, to simulate a full disk.
    pub(crate) async fn run_on_full_disk(&self, who: &IssuedPaths, args: &[&str]) -> CommandOutput {
        let mut command = Command::new("sh");
        command.args(["-c", "trap '' XFSZ; ulimit -f 0; exec \"$0\" \"$@\""]).arg(binary());
        self.run_as(&mut command, who, args, "").await
    }

    /// Runs `command` with `args` and the identity `who`.
    pub(crate) async fn run_as(
        &self,
        command: &mut Command,
        who: &IssuedPaths,
        args: &[&str],
        input: &str,
    ) -> CommandOutput {
        command
            .args(args)
            .env("HOLDFAST_ADDR", self.cluster.endpoints())
            .env("HOLDFAST_CACERT", self.cluster.client_ca())
            .env("HOLDFAST_CERT", &who.certificate)
            .env("HOLDFAST_KEY", &who.private_key)
            .env("HOLDFAST_TIMEOUT", "30")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        let mut child = command.spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        stdin.write_all(input.as_bytes()).await.unwrap();
        drop(stdin);
        let output =
            tokio::time::timeout(WAIT_TIMEOUT, child.wait_with_output()).await.unwrap().unwrap();
        CommandOutput { args: args.join(" "), output }
    }
}

/// Waits until a server has exited without being stopped. Returns its exit code and last log line.
pub(crate) async fn wait_for_exit(cluster: &mut LocalCluster, node: u64) -> (Option<i32>, String) {
    let node = cluster.node_mut(node).unwrap();
    let status = node.wait_ended(WAIT_TIMEOUT).await.unwrap();
    let log = std::fs::read_to_string(node.log_path()).unwrap();
    let last = log.lines().last().unwrap_or_default().to_owned();
    assert!(!log.contains("panic"), "{log}");
    (status.code(), last)
}

/// The output and exit status of a finished command.
pub(crate) struct CommandOutput {
    args: String,
    output: Output,
}

impl CommandOutput {
    pub(crate) fn stdout(&self) -> String {
        String::from_utf8(self.output.stdout.clone()).unwrap()
    }

    pub(crate) fn stderr(&self) -> String {
        String::from_utf8(self.output.stderr.clone()).unwrap()
    }

    pub(crate) fn code(&self) -> i32 {
        self.output.status.code().unwrap()
    }

    /// Asserts that the command exited with `code`.
    #[track_caller]
    pub(crate) fn assert_code(self, code: i32) -> Self {
        let args = &self.args;
        let out = self.stdout();
        let err = self.stderr();
        assert_eq!(self.output.status.code(), Some(code), "{args}\n{out}\n{err}");
        self
    }

    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.stdout()).unwrap_or_else(|error| {
            panic!("{}: {error}\n{}\n{}", self.args, self.stdout(), self.stderr())
        })
    }
}

/// Returns an escrow request for the first key of a new volume.
pub(crate) fn new_escrow(device: DeviceId) -> NewEscrow {
    NewEscrow {
        device,
        volume: VolumeId::new(Uuid::new_v4()),
        volume_kind: VolumeKind::OperatingSystem,
        protector: ProtectorId::new(Uuid::new_v4()),
        expected_version: KeyVersion::NONE,
        host_name: Text::name("host_name", "laptop-0042").unwrap(),
        users: vec![User::new("CORP", "alice").unwrap()],
    }
}

/// Turns `escrow` into a request for the next key of the same volume. Continuous writers need this,
/// because the number of volumes per device is limited.
pub(crate) fn advance_escrow(escrow: &mut NewEscrow, receipt: &Receipt) {
    escrow.expected_version = receipt.fields.version;
    escrow.protector = ProtectorId::new(Uuid::new_v4());
}

pub(crate) fn new_key() -> RecoveryKey {
    RecoveryKey::generate(ProtectorKind::BitLockerRecoveryPassword, &mut system_rng())
}

pub(crate) fn disclosure(protector: ProtectorId) -> DisclosureRequest {
    DisclosureRequest {
        protector,
        version: KeyVersion::NONE,
        reason: Reason::new("LOST_PIN", "").unwrap(),
        user: Some(User::new("CORP", "alice").unwrap()),
        ticket: Text::name("ticket", "INC-4711").unwrap(),
        with_package: false,
        approval: None,
    }
}

/// Sets the clock offset of the processes whose libfaketime reads `file`.
pub(crate) fn set_clock(file: &Path, offset: &str) {
    // The file is replaced atomically, because it may be read at any moment.
    let new = file.with_extension("new");
    write_file(&new, offset.as_bytes());
    std::fs::rename(&new, file).unwrap();
}

pub(crate) fn write_file(path: &Path, bytes: &[u8]) {
    let mut file = File::create(path).unwrap();
    file.write_all(bytes).unwrap();
}

/// A series of a server's metrics, given by its full name or as a fault of that server.
pub(crate) trait Series {
    fn on(self, node: u64) -> String;
}

impl<T: AsRef<str> + ?Sized> Series for &T {
    fn on(self, _: u64) -> String {
        self.as_ref().to_owned()
    }
}

impl Series for FaultKind {
    fn on(self, node: u64) -> String {
        self.series(node)
    }
}
