//! The operations of network unlock that a history records. Binding IDs are in hex.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// An operation of the network-unlock workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UnlockOperation {
    /// The device creates a binding.
    Bind(Uuid),
    /// An administrator proposes to remove the device's lost mark.
    MarkFound(Uuid),
    /// A command that revokes a binding whose creation was acknowledged earlier.
    Revoke { binding: String, by: Revocation },
    /// An anonymous HTTP request for the exchange.
    Request {
        /// The address of the server's port for network unlock.
        server: String,
        binding: String,
        /// The JWK of the correct answer, which the client computes from the binding's public key.
        expected: String,
    },
}

/// The command that revokes a binding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Revocation {
    /// An administrator revokes the binding by its ID.
    OneBinding,
    /// An administrator revokes all bindings of the device.
    AllBindings,
    /// An administrator marks the device as lost.
    MarkLost,
    /// The device reports that a newer binding of the volume has passed its test.
    Replacement,
}
