//! The commands of network unlock.

use holdfast_core::domain::{BindingId, BindingStatus, DeviceId, Epoch, Text, VolumeId};

/// The public values from which a binding's exchange key is derived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BindingKey {
    /// The thumbprint of the derived key.
    pub id: BindingId,
    pub volume: VolumeId,
    /// The epoch of the escrow key that provides the secret.
    pub epoch: Epoch,
    /// A random value of the proposing server, so that no device can recreate a revoked key.
    pub nonce: [u8; 16],
}

/// A step in the life of a binding, or the address at which a server answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NetworkUnlock {
    /// An agent obtains a new binding for a volume.
    Create { device: DeviceId, key: BindingKey },
    /// An agent reports the result of a test, or that a binding is not on its volume.
    Report {
        device: DeviceId,
        binding: BindingId,
        status: BindingStatus,
        /// The agent's explanation of the status; empty if there is no problem.
        cause: Text,
    },
    /// An administrator revokes one binding of a device, or all of them.
    Revoke { device: DeviceId, binding: Option<BindingId> },
    /// A server audits a request from the command's address, before it answers or refuses.
    Request { device: DeviceId, binding: BindingId },
    /// A server publishes the address of its port for network unlock, as `host:port`.
    Announce(Text),
}
