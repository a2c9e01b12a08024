//! The servers that restores have superseded, and the orders that stop them.

use holdfast_core::crypto::{FenceOrder, RootKeyId};
use holdfast_core::domain::{Incarnation, NodeId, RequestId, Text, Timestamp, limits};

use crate::Position;

/// The cluster's generation, and the servers of earlier generations.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FormerServers {
    /// 0 in a cluster that was never restored. A restore raises the generation to its time in
    /// milliseconds, so that the later of two restores of one backup supersedes the earlier one.
    pub generation: u64,
    /// The servers, oldest first.
    pub servers: Vec<FormerServer>,
}

/// A server that a restore has superseded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormerServer {
    pub node: NodeId,
    /// Identifies the server's data directory. A new server with the same id or address has another
    /// incarnation.
    pub incarnation: Incarnation,
    /// The peer addresses that are watched.
    pub addresses: Vec<Text>,
    /// The last log entry of the restored backup.
    pub backup: Position,
    /// The time of the last log entry of the restored backup.
    pub backup_time: Timestamp,
    /// The root key of the restored backup.
    pub root_key: RootKeyId,
    /// The newest order. It is kept after its delivery, because an older copy of the server's disk
    /// may be started.
    pub order: Option<FenceOrder>,
    /// Whether the server's last response to the order was to accept it.
    pub is_fenced: bool,
}

/// A change of [`FormerServers`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FenceStep {
    /// Begins a new generation, with the members of the restored backup.
    Supersede { servers: Vec<FormerServer> },
    /// Adds servers or addresses that the backup did not have.
    Discover { servers: Vec<FormerServer> },
    /// Stores an administrator's order.
    Order(FenceOrder),
    /// Records a former server's response to the order with the id `order`.
    Response { node: NodeId, order: RequestId, is_fenced: bool },
}

impl FormerServer {
    /// Returns true if this is the server with that id and data directory.
    pub fn is(&self, node: NodeId, incarnation: Incarnation) -> bool {
        (self.node, self.incarnation) == (node, incarnation)
    }

    /// Returns the id of the newest order.
    pub fn order_id(&self) -> Option<RequestId> {
        self.order.as_ref().map(|order| order.fields().id)
    }
}

impl FormerServers {
    /// Adds unknown servers and addresses up to the limits, and returns true if there were any.
    /// Existing entries are never evicted to make room, because the input may come from a former
    /// server.
    pub fn add(&mut self, servers: &[FormerServer]) -> bool {
        let mut changed = false;
        for server in servers {
            for address in &server.addresses {
                changed |= self.add_address(server, address);
            }
        }
        changed
    }

    /// Adds one address of a server, and the server if it is unknown. Returns true if it was added.
    fn add_address(&mut self, new: &FormerServer, address: &Text) -> bool {
        let known_server =
            self.servers.iter_mut().find(|server| server.is(new.node, new.incarnation));
        if let Some(FormerServer { addresses, .. }) = known_server {
            if addresses.len() >= limits::MAX_FORMER_ADDRESSES || addresses.contains(address) {
                return false;
            }
            addresses.push(address.clone());
            return true;
        }

        if self.servers.len() >= limits::MAX_FORMER_SERVERS {
            return false;
        }
        let addresses = vec![address.clone()];
        self.servers.push(FormerServer { addresses, order: None, is_fenced: false, ..*new });
        true
    }
}
