//! The set of hosts of a run.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use anyhow::Context as _;
use holdfast_devtools::local_cluster::{Claim, choose_one};

use super::command::find;
use super::disk::Disk;
use super::interrupt::Interrupt;
use super::name_servers;
use super::network::Switch;
use super::pki::TestPki;
use super::proxy::{Proxy, Source};
use super::registry::Registry;
use super::server::{Addresses, Server};
use crate::history::{Event, Finding, Micros};
use crate::recorder::Recorder;

/// Size of a host's disk. The image is sparse and uses space only for data that was written.
const DISK_MEBIBYTES: u64 = 768;

/// The configuration of a [`World`].
#[derive(Debug, Clone)]
pub struct WorldConfig {
    /// The `holdfast` binary.
    pub program: PathBuf,
    /// Output directory for all files of the run; it is created.
    pub out: PathBuf,
    /// Number of servers.
    pub nodes: u64,
    /// Whether each host gets its own network namespace and disk.
    pub isolated: bool,
    /// Aborts host setup.
    pub interrupt: Interrupt,
}

/// The hosts of a run.
#[derive(Debug)]
pub struct World {
    pub(super) plan: WorldConfig,
    pub(super) registry: Registry,
    pub(super) credentials: TestPki,
    pub(super) settings: toml::Table,
    servers: Vec<Server>,
    spare: Server,
    pub(super) proxy: Option<Arc<Proxy>>,
    pub(super) next_id: AtomicU64,
    recorder: OnceLock<Arc<Recorder>>,
    closed: std::sync::atomic::AtomicBool,
}

/// The parts that are created before the [`World`] itself.
struct WorldParts {
    credentials: TestPki,
    servers: Vec<Server>,
    spare: Server,
    proxy: Option<Arc<Proxy>>,
}

/// The PIDs of all hosts, which the proxy uses to identify the source of a connection.
#[derive(Debug)]
struct Processes {
    pids_by_host: Vec<(u64, Arc<AtomicU32>)>,
}

impl Source for Processes {
    fn host_of(&self, from: std::net::SocketAddr, to: std::net::SocketAddr) -> Option<u64> {
        let processes = self
            .pids_by_host
            .iter()
            .map(|(host, pid)| (*host, pid.load(Ordering::SeqCst)))
            .filter(|(_, pid)| *pid != super::server::NO_PID);
        super::proxy::process_of(from, to, processes)
    }
}

/// Returns server settings with small size limits, so that a one-minute run exercises segment
/// rollover, snapshots and log purging.
fn settings() -> toml::Table {
    toml::toml! {
        [log]
        level = "info"
        format = "json"
        [storage]
        wal_segment_bytes = 4194304
        wal_keep_entries = 500
        wal_cache_bytes = 8388608
        state_store_cache_bytes = 33554432
        snapshot_floor_bytes = 1048576
        [limits]
        records_per_device = 1000000
    }
}

/// Reserves the ports of this process's servers, including while they are down.
static CLAIMS: Mutex<Vec<Claim>> = Mutex::new(Vec::new());

/// Reserves a loopback port that is neither in use nor reserved.
fn reserve_port() -> anyhow::Result<String> {
    let (port, claim) = choose_one()?;
    CLAIMS.lock().unwrap_or_else(PoisonError::into_inner).push(claim);
    Ok(format!("127.0.0.1:{port}"))
}

impl World {
    /// Creates the hosts. If they are isolated, this moves the calling thread and the threads that
    /// it starts later into the clients' network, so it must be called before the runtime is
    /// created.
    ///
    /// # Errors
    /// Fails if a resource cannot be created. Resources already created are removed.
    pub fn create(plan: WorldConfig) -> anyhow::Result<Arc<Self>> {
        std::fs::create_dir_all(&plan.out).with_context(|| plan.out.display().to_string())?;
        let registry = Registry::open(&plan.out)?;

        match Self::create_parts(&plan, &registry) {
            Ok(WorldParts { credentials, servers, spare, proxy }) => Ok(Arc::new(Self {
                next_id: AtomicU64::new(plan.nodes + 1),
                plan,
                registry,
                credentials,
                settings: settings(),
                servers,
                spare,
                proxy,
                recorder: OnceLock::new(),
                closed: false.into(),
            })),
            Err(error) => {
                for problem in registry.close() {
                    tracing::warn!("{problem:#}");
                }
                Err(error)
            }
        }
    }

    fn create_parts(plan: &WorldConfig, registry: &Registry) -> anyhow::Result<WorldParts> {
        let credentials = TestPki::create(&plan.program, plan.out.join("papers"))?;
        let switch = if plan.isolated { Some(Switch::create(registry)?) } else { None };
        let proxy = if plan.isolated { None } else { Some(Arc::<Proxy>::default()) };

        let mut servers = Vec::new();

        // The additional host is the spare.
        for host in 1..=plan.nodes + 1 {
            plan.interrupt.check()?;
            let server = match &switch {
                Some(switch) => Self::create_isolated_host(plan, registry, switch, host)?,
                None => Self::create_process_host(plan, proxy.as_deref(), host)?,
            };
            servers.push(server);
        }
        if plan.isolated && name_servers::missing_reason().is_none() {
            Self::start_name_servers(registry, &mut servers)?;
        }

        let spare = servers.pop().context("no host")?;
        for server in &servers {
            credentials.provision(server, &settings())?;
        }

        plan.interrupt.check()?;
        if let Some(switch) = switch {
            switch.join()?;
        }
        Ok(WorldParts { credentials, servers, spare, proxy })
    }

    /// Gives each host a name server, and makes the servers reach each other by name.
    fn start_name_servers(registry: &Registry, servers: &mut [Server]) -> anyhow::Result<()> {
        let records: Vec<_> = servers
            .iter()
            .filter_map(|server: &Server| {
                Some((server.host, server.network.as_ref()?.address.clone()))
            })
            .collect();

        for server in servers {
            let network = server.network.as_ref().context("a host without a network")?;
            server.name_server = Some(name_servers::start(registry, network, &records)?);
            server.addresses.peer = format!("{}:7402", name_servers::host_name(server.host));
        }

        Ok(())
    }

    /// Creates a host with its own network namespace and disk.
    fn create_isolated_host(
        plan: &WorldConfig,
        registry: &Registry,
        switch: &Switch,
        host: u64,
    ) -> anyhow::Result<Server> {
        let dir = plan.out.join(format!("host-{host}"));
        std::fs::create_dir_all(dir.join("disk")).context("a host's directory")?;

        let network = switch.host(registry, u8::try_from(host)?)?;
        let [client, peer, http, portal, unlock] =
            [7401, 7402, 7403, 7404, 7406].map(|port| format!("{}:{port}", network.address));
        let client_listen = client.clone();
        let peer_listen = peer.clone();
        let portal_listen = portal.clone();
        let addresses = Addresses {
            client,
            peer,
            portal,
            http,
            client_listen,
            peer_listen,
            portal_listen,
            unlock,
        };

        let mut server = Server::new(host, addresses, dir.clone(), plan.program.clone());
        server.network = Some(network);
        let image = plan.out.join(format!("host-{host}.img"));
        server.disk = Some(Disk::create(image, dir.join("disk"), DISK_MEBIBYTES)?);

        for root in super::cgroup::hierarchies() {
            let group = root.join(registry.name(&format!("{host}")));
            if std::fs::create_dir(&group).is_ok() {
                server.groups.push(group.join("cgroup.procs"));
            }
        }

        Ok(server)
    }

    /// Creates a host that is a plain process on loopback, behind the proxy.
    fn create_process_host(
        plan: &WorldConfig,
        proxy: Option<&Proxy>,
        host: u64,
    ) -> anyhow::Result<Server> {
        let dir = plan.out.join(format!("host-{host}"));
        std::fs::create_dir_all(dir.join("disk")).context("a host's directory")?;

        let client_listen = reserve_port()?;
        let peer_listen = reserve_port()?;
        let http = reserve_port()?;
        let portal_listen = reserve_port()?;
        let unlock = reserve_port()?;

        let bind_proxy_port = |listen: &String, is_peer_port: bool| {
            proxy.map_or_else(
                || Ok(listen.clone()),
                |proxy| proxy.bind_port(host, listen, is_peer_port),
            )
        };
        let proxied_for_clients = |listen: &String| bind_proxy_port(listen, false);
        let proxied_for_peers = |listen: &String| bind_proxy_port(listen, true);
        let client = proxied_for_clients(&client_listen)?;
        let peer = proxied_for_peers(&peer_listen)?;
        let portal = proxied_for_clients(&portal_listen)?;

        let addresses = Addresses {
            client,
            peer,
            portal,
            http,
            client_listen,
            peer_listen,
            portal_listen,
            unlock,
        };
        Ok(Server::new(host, addresses, dir, plan.program.clone()))
    }

    /// Starts the proxy, if there is one.
    pub(super) fn start_proxy(&self) -> anyhow::Result<()> {
        let Some(proxy) = &self.proxy else { return Ok(()) };
        let pids_by_host =
            self.all().map(|server| (server.host, Arc::clone(&server.pid))).collect();
        let source: Arc<dyn Source> = Arc::new(Processes { pids_by_host });
        proxy.start(&source)
    }

    /// Returns the run's output directory.
    pub fn out(&self) -> &Path {
        &self.plan.out
    }

    /// Returns the run's certificates and keys.
    pub const fn credentials(&self) -> &TestPki {
        &self.credentials
    }

    pub const fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Returns the hosts whose servers form the cluster, except during a membership change.
    pub fn servers(&self) -> &[Server] {
        &self.servers
    }

    /// Returns the spare host for membership changes. Its server runs only during a change.
    pub const fn spare(&self) -> &Server {
        &self.spare
    }

    /// Returns all hosts, including the spare.
    pub fn all(&self) -> impl Iterator<Item = &Server> {
        self.servers.iter().chain([&self.spare])
    }

    /// Returns the proxy for all connections, or `None` if each host has its own network namespace.
    pub const fn proxy(&self) -> Option<&Arc<Proxy>> {
        self.proxy.as_ref()
    }

    /// Sets the recorder for all later events.
    pub fn set_recorder(&self, recorder: Arc<Recorder>) {
        // If a recorder is already set, it is kept and the new one is dropped.
        drop(self.recorder.set(recorder));
    }

    /// Records an event, if a recorder is set. The closure gets the recorder for its timestamps.
    pub(crate) fn record(&self, event: impl FnOnce(&Recorder) -> Event) {
        if let Some(recorder) = self.recorder.get() {
            recorder.record(&event(recorder));
        }
    }

    /// Records an anomaly that was found outside the operations.
    pub(crate) fn record_anomaly(&self, checker: &str, description: String) {
        let bad = true;
        self.record_finding(checker, bad, description);
    }

    /// Records that a check outside the operations found no anomaly.
    pub(crate) fn record_clean_result(&self, checker: &str, description: String) {
        let bad = false;
        self.record_finding(checker, bad, description);
    }

    /// Records a finding made outside the operations.
    pub(crate) fn record_finding(&self, checker: &str, bad: bool, description: String) {
        if bad {
            tracing::error!("{checker}: {description}");
        }

        self.record(|recorder| {
            let at: Micros = recorder.now();
            Event::Finding(Finding { at, checker: checker.to_owned(), bad, what: description })
        });
    }

    /// Returns the servers' node IDs in host order.
    pub fn ids(&self) -> Vec<u64> {
        self.servers.iter().map(Server::id).collect()
    }

    /// Kills all servers and removes all resources outside the run's directory.
    pub async fn tear_down(&self) -> anyhow::Result<()> {
        for server in self.all() {
            server.signal(rustix::process::Signal::CONT);
        }

        let mut problems = Vec::new();
        for server in self.all() {
            if let Err(error) = server.kill().await {
                problems.push(error);
            }
        }
        problems.extend(self.close());

        match problems.into_iter().next() {
            Some(problem) => Err(problem),
            None => Ok(()),
        }
    }

    fn close(&self) -> Vec<anyhow::Error> {
        let was_closed = self.closed.swap(true, Ordering::SeqCst);
        if was_closed {
            return Vec::new();
        }

        self.registry.close()
    }
}

impl Drop for World {
    fn drop(&mut self) {
        for problem in self.close() {
            tracing::warn!("{problem:#}");
        }
    }
}

/// Finds the `holdfast` binary next to this executable, in the parent directory (for tests), or on
/// the `PATH`.
pub(crate) fn find_server_binary() -> Option<PathBuf> {
    let executable = std::env::current_exe().ok()?;
    let sibling = executable
        .ancestors()
        .skip(1)
        .take(2)
        .map(|dir| dir.join("holdfast"))
        .find(|path| path.is_file());
    sibling.or_else(|| find("holdfast"))
}
