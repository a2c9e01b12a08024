//! A cluster of real server processes on this machine, each with its own data directory,
//! certificates and ports.
//!
//! `dev`, `demo`, `bench --local` and the cluster tests use it. All files are stored under one
//! directory and reused by the next start. There are no fixed sleeps: every wait is for a
//! condition, with a deadline.

mod conditions;
mod error;
mod files;
mod in_process;
mod lifecycle;
mod listeners;
mod node;
mod ports;
mod settings;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_proto::v1;
use uuid::Uuid;

pub use conditions::{CommonState, HttpResponse, http_get, wait_for};
pub use error::LocalError;
pub use files::NodePorts;
pub(crate) use files::{write_atomically, write_json};
pub use node::{LocalNode, wait_keeping_stdin};
pub(crate) use ports::claim;
pub use ports::{Claim, choose_one};
pub use settings::SECOND_ADMINISTRATOR;

use holdfast_cli::pki::{CaKind, IssuedPaths, Pki, Subject, write_root_key};
use holdfast_client::{Client, ClientOptions, wire};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::{ClusterId, DeviceId, NodeId, OperatorName, Role, Timestamp};

use files::{Description, check_own, io, lock};

/// Operator name of a local cluster's first administrator.
pub const ADMINISTRATOR: &str = "admin";
/// Interval between polls while waiting for a condition of the local cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Validity of local certificates, in days.
const CERTIFICATE_DAYS: u32 = 3653;
/// Maximum time for a local server to start listening or the cluster to become healthy; also the
/// deadline of client requests.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The options of a local cluster.
#[derive(Debug, Clone)]
pub struct LocalOptions {
    /// The executable whose `server` command is run.
    pub binary: PathBuf,
    /// Root directory of the cluster's files; created if missing.
    pub dir: PathBuf,
    /// Additional tables of the servers' configuration, such as `[log]`. Replicated settings among
    /// them are set when the cluster is initialised.
    pub extra: toml::Table,
}

impl LocalOptions {
    /// Returns the options for a cluster in `dir` whose servers run the current executable.
    pub fn of_this_program(dir: &Path) -> Result<Self, LocalError> {
        let binary = std::env::current_exe().map_err(io(Path::new("/proc/self/exe")))?;
        Ok(Self { binary, dir: dir.to_owned(), extra: toml::Table::new() })
    }
}

/// A cluster on this machine. Dropping it kills its servers.
pub struct LocalCluster {
    options: LocalOptions,
    /// The replicated settings with which the cluster is initialised.
    settings: toml::Table,
    description: Description,
    pki: Pki,
    nodes: Vec<LocalNode>,
    claims: Vec<ports::Claim>,
    /// How long before their creation new certificates become valid, in milliseconds.
    backdate_ms: u64,
    /// While this file is open, no other process can start servers in the directory.
    _lock: File,
}

impl LocalCluster {
    /// Creates the files of a three-node cluster, or opens those of an earlier one. Starts no
    /// server.
    pub fn prepare(options: LocalOptions) -> Result<Self, LocalError> {
        Self::prepare_backdated(options, 0)
    }

    /// Like [`LocalCluster::prepare`], for servers whose clock is up to `backdate_ms` milliseconds
    /// behind. The certificates are backdated by that much, so that those servers already accept
    /// them.
    pub(crate) fn prepare_backdated(
        mut options: LocalOptions,
        backdate_ms: u64,
    ) -> Result<Self, LocalError> {
        std::fs::create_dir_all(&options.dir).map_err(io(&options.dir))?;
        options.dir = options.dir.canonicalize().map_err(io(&options.dir))?;
        let dir = &options.dir;
        check_own(dir)?;
        let lock = lock(dir)?;

        let pki_dir = dir.join("pki");
        let pki = if pki_dir.join("cluster.json").exists() {
            Pki::open(&pki_dir)?
        } else {
            Pki::init(&pki_dir, ClusterId::new(Uuid::new_v4()), ago(backdate_ms))?
        };

        let root_key = dir.join("root.key");
        if !root_key.exists() {
            write_root_key(&root_key)?;
        }

        let path = dir.join("local.json");
        let (description, claims) = match Description::read(&path)? {
            // Keep the recorded ports if the cluster is initialised, because they are then fixed,
            // or if they are all free. Otherwise choose new ports.
            Some(existing)
                if existing.initialised
                    || existing.nodes.iter().all(|node| ports::check(node).is_ok()) =>
            {
                let claims = ports::claim_all(&existing.nodes);
                (existing, claims)
            }
            Some(_) | None => {
                let (nodes, claims) = ports::choose(&[1, 2, 3])?;
                let description = Description::new(nodes, DeviceId::new(Uuid::new_v4()));
                write_json(&path, &description)?;
                (description, claims)
            }
        };

        let nodes = Vec::new();
        let settings = settings::split_off(&mut options.extra);
        let mut cluster =
            Self { options, settings, description, pki, nodes, claims, backdate_ms, _lock: lock };
        for ports in cluster.description.nodes.clone() {
            cluster.add_files(ports)?;
        }

        Ok(cluster)
    }

    fn add_files(&mut self, ports: NodePorts) -> Result<(), LocalError> {
        let dir = self.options.dir.join("nodes").join(ports.id.to_string());
        std::fs::create_dir_all(&dir).map_err(io(&dir))?;

        let hosts = vec!["127.0.0.1".to_owned(), "localhost".to_owned()];
        let subject = Subject::Node { id: NodeId::new(ports.id), hosts };
        let identity = self.ensure_issued(&subject, &dir, &format!("node-{}", ports.id))?;

        let node = LocalNode::new(ports, dir);
        let root_key = self.options.dir.join("root.key");
        node.configure(&self.pki, &identity, &root_key, &self.options.extra)?;
        self.nodes.push(node);
        Ok(())
    }

    /// Issues a certificate, or returns the one that was issued earlier.
    fn ensure_issued(
        &self,
        subject: &Subject,
        dir: &Path,
        stem: &str,
    ) -> Result<IssuedPaths, LocalError> {
        let paths = IssuedPaths {
            certificate: dir.join(format!("{stem}.pem")),
            private_key: dir.join(format!("{stem}.key")),
        };
        if paths.certificate.exists() && paths.private_key.exists() {
            return Ok(paths);
        }

        Ok(self.pki.issue(subject, CERTIFICATE_DAYS, dir, ago(self.backdate_ms))?)
    }

    /// Returns the root directory of the cluster's files.
    pub fn dir(&self) -> &Path {
        &self.options.dir
    }

    /// Returns the executable that runs the servers.
    pub fn program(&self) -> &Path {
        &self.options.binary
    }

    /// Returns the certificate authorities.
    pub const fn pki(&self) -> &Pki {
        &self.pki
    }

    /// Returns the default device to pass to [`LocalCluster::agent`].
    pub const fn device(&self) -> DeviceId {
        self.description.device
    }

    /// Returns true if the cluster has been initialised, in this run or an earlier one.
    pub const fn initialised(&self) -> bool {
        self.description.initialised
    }

    /// Returns all nodes, whether or not they are running.
    pub fn nodes(&self) -> &[LocalNode] {
        &self.nodes
    }

    /// Returns the node with this id.
    pub fn node(&self, id: u64) -> Result<&LocalNode, LocalError> {
        self.nodes.iter().find(|node| node.id() == id).ok_or(LocalError::NoNode(id))
    }

    /// Returns the node with this id mutably, for example to wait for its process.
    pub fn node_mut(&mut self, id: u64) -> Result<&mut LocalNode, LocalError> {
        self.nodes.iter_mut().find(|node| node.id() == id).ok_or(LocalError::NoNode(id))
    }

    /// Creates the files of an additional node with free ports. The node is neither started nor
    /// added as a member. `id` must be unused; this is not checked.
    pub fn add_node(&mut self, id: u64) -> Result<&LocalNode, LocalError> {
        let (chosen, claims) = ports::choose(&[id])?;
        self.claims.extend(claims);
        for ports in chosen {
            self.add_files(ports)?;
            self.description.nodes.push(ports);
        }

        self.save()?;
        self.node(id)
    }

    fn save(&self) -> Result<(), LocalError> {
        write_json(&self.options.dir.join("local.json"), &self.description)
    }

    /// Returns a node's specification for `InitCluster` and `AddLearner`.
    pub fn spec(&self, id: u64) -> Result<v1::NodeSpec, LocalError> {
        let ports = self.node(id)?.ports();
        Ok(v1::NodeSpec {
            node_id: id,
            client_address: ports.client_address(),
            peer_address: ports.peer_address(),
        })
    }

    /// Returns all client addresses, separated by commas.
    pub fn endpoints(&self) -> String {
        let addresses: Vec<_> =
            self.nodes.iter().map(|node| node.ports().client_address()).collect();
        addresses.join(",")
    }

    /// Returns the path of the CA that clients pin.
    pub fn client_ca(&self) -> PathBuf {
        self.pki.ca_path(CaKind::Node)
    }

    /// Returns the directory of the operator and device certificates.
    pub fn identities(&self) -> PathBuf {
        self.options.dir.join("identities")
    }

    /// Returns an operator's certificate and key, and issues them if needed.
    pub fn operator(&self, name: &OperatorName) -> Result<IssuedPaths, LocalError> {
        let stem = format!("operator-{name}");
        self.ensure_issued(&Subject::Operator(name.clone()), &self.identities(), &stem)
    }

    /// Returns a device's certificate and key, and issues them if needed.
    pub fn agent(&self, device: DeviceId) -> Result<IssuedPaths, LocalError> {
        let stem = format!("agent-{device}");
        self.ensure_issued(&Subject::Agent(device), &self.identities(), &stem)
    }

    /// Creates a client for all nodes with the given certificate.
    pub fn client(&self, identity: &IssuedPaths) -> Result<Client, LocalError> {
        self.client_of(&self.endpoints(), identity)
    }

    /// Creates a client for a single node.
    pub fn client_of_node(&self, id: u64, identity: &IssuedPaths) -> Result<Client, LocalError> {
        self.client_of(&self.node(id)?.ports().client_address(), identity)
    }

    fn client_of(&self, addresses: &str, identity: &IssuedPaths) -> Result<Client, LocalError> {
        let options = ClientOptions::new(addresses, self.client_ca())
            .map_err(holdfast_client::ClientError::from)?
            .with_identity(&identity.certificate, &identity.private_key)
            // Use a long deadline: all servers share this machine, perhaps with a compiler, so a
            // slow response is not a failure.
            .with_deadline(START_TIMEOUT);
        Ok(Client::open(options)?)
    }

    /// Creates a client for the first administrator.
    pub fn administrator(&self) -> Result<Client, LocalError> {
        let identity = self.operator(&administrator()?)?;
        self.client(&identity)
    }

    /// Grants roles as the first administrator. Existing grants are skipped, so that they create no
    /// second audit record.
    pub async fn grant(&self, operator: &OperatorName, roles: &[Role]) -> Result<(), LocalError> {
        let client = self.administrator()?;
        let grants = client.grants().await?;

        for &role in roles {
            let is_granted = grants.iter().any(|grant| {
                grant.grantee == operator.as_str() && grant.role() == wire::role(role)
            });
            if !is_granted {
                client.grant(operator, role).await?;
            }
        }
        Ok(())
    }
}

/// Returns the time `ms` milliseconds before now.
pub(crate) fn ago(ms: u64) -> Timestamp {
    Timestamp::from_millis(SystemClock.now().as_millis().saturating_sub(ms))
}

fn administrator() -> Result<OperatorName, LocalError> {
    Ok(ADMINISTRATOR.parse().map_err(holdfast_client::ClientError::from)?)
}
