//! Connects clients to the servers: to all of them or to one, with a given identity.

use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use holdfast_client::{Address, Client, ClientError, ClientOptions, IdentityFiles};

use super::portal::{Portal, Portals};

/// Time allowed for one server before the next is tried.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Deadline of a call by a client that is pinned to one server.
const PINNED_CALL_TIMEOUT: Duration = Duration::from_millis(2500);
/// Deadline of a call that fails over between all servers.
pub(super) const FAILOVER_CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// Time allowed for one of several servers in a call that must succeed.
const SETUP_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Deadline of a call that must succeed.
pub(super) const SETUP_CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Locks a mutex and ignores poisoning, because no holder leaves the value inconsistent.
pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The current server addresses, with a generation number.
#[derive(Debug)]
pub(super) struct Endpoints {
    current: Mutex<ServerList>,
}

/// The servers at one point in time.
#[derive(Debug, Clone)]
struct ServerList {
    /// Increases with every change, so that clients know when to reconnect.
    generation: u64,
    /// The node ID and address of each server.
    servers: Vec<(u64, String)>,
}

impl Endpoints {
    pub(super) const fn new(servers: Vec<(u64, String)>) -> Self {
        Self { current: Mutex::new(ServerList { generation: 1, servers }) }
    }

    pub(super) fn set(&self, servers: Vec<(u64, String)>) {
        let mut current = locked(&self.current);
        *current = ServerList { generation: current.generation.saturating_add(1), servers };
    }

    fn get(&self) -> ServerList {
        locked(&self.current).clone()
    }
}

/// A client that reconnects when the server addresses change.
#[derive(Debug)]
pub(super) struct ClientConnection {
    ca: PathBuf,
    files: IdentityFiles,
    /// Index of the server that the client is pinned to; `None` for all servers.
    bound: Option<usize>,
    /// Index of the server that is tried first.
    first: usize,
    open: Option<OpenClient>,
}

/// A client that is reused until the server addresses change.
#[derive(Debug)]
struct OpenClient {
    /// The generation of the addresses that the client uses.
    generation: u64,
    /// The node that the client is pinned to.
    node: Option<u64>,
    client: Client,
}

impl ClientConnection {
    pub(super) const fn new(
        ca: PathBuf,
        files: IdentityFiles,
        bound: Option<usize>,
        first: usize,
    ) -> Self {
        Self { ca, files, bound, first, open: None }
    }

    /// Returns the node that the client is pinned to, and the client.
    pub(super) fn client(
        &mut self,
        endpoints: &Endpoints,
    ) -> Result<(Option<u64>, Client), ClientError> {
        let ServerList { generation, servers } = endpoints.get();
        if let Some(open) = &self.open
            && open.generation == generation
        {
            return Ok((open.node, open.client.clone()));
        }

        let wrap = |index: usize| index.checked_rem(servers.len()).unwrap_or(0);
        let node = self.bound.and_then(|index| servers.get(wrap(index))).map(|(node, _)| *node);
        let mut chosen = servers.clone();
        chosen.retain(|(id, _)| node.is_none_or(|node| node == *id));
        if node.is_none() {
            chosen.rotate_left(wrap(self.first));
        }

        let deadline = if node.is_some() { PINNED_CALL_TIMEOUT } else { FAILOVER_CALL_TIMEOUT };
        let client = self.connect(&chosen, deadline, ATTEMPT_TIMEOUT)?;
        self.open = Some(OpenClient { generation, node, client: client.clone() });
        Ok((node, client))
    }

    /// Returns the portals that this client knows, in the order of their address records, and the
    /// node that the client is bound to.
    pub(super) fn portals(
        &self,
        endpoints: &Endpoints,
        portals: &Portals,
    ) -> Option<(Option<u64>, Vec<Portal>)> {
        let servers = endpoints.get().servers;
        let bound = self.bound.and_then(|index| servers.get(index.checked_rem(servers.len())?));
        let node = bound.map(|(node, _)| *node);

        let known = servers.iter().filter(|(id, _)| node.is_none_or(|node| node == *id));
        let known = known.map(|(_, address)| {
            Portal::new(&self.ca, &self.files, portals.get(address)?.clone()).ok()
        });
        Some((node, known.collect::<Option<_>>()?))
    }

    /// Returns a client with a long deadline.
    pub(super) fn setup_client(&mut self, endpoints: &Endpoints) -> Result<Client, ClientError> {
        let servers = endpoints.get().servers;
        // With only one server, an early retry would only add to the load that made it slow.
        let attempt = if servers.len() == 1 { SETUP_CALL_TIMEOUT } else { SETUP_ATTEMPT_TIMEOUT };
        self.connect(&servers, SETUP_CALL_TIMEOUT, attempt)
    }

    fn connect(
        &self,
        servers: &[(u64, String)],
        deadline: Duration,
        attempt: Duration,
    ) -> Result<Client, ClientError> {
        let addresses = servers.iter().map(|(_, address)| address.parse::<Address>());
        Client::open(ClientOptions {
            endpoints: addresses.collect::<Result<_, _>>()?,
            fallbacks: Vec::new(),
            ca: self.ca.clone(),
            identity: Some(self.files.clone()),
            access_token: None,
            deadline,
            attempt,
            escrow_epoch: None,
            proxy: None,
        })
    }
}
