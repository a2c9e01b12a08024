//! The reasons why a node is sealed, and which of them end automatically.

use std::fmt;

/// The message for a cluster that an operator has sealed.
const BY_OPERATOR: &str = "an operator sealed the cluster; unseal it with `holdfast operator unseal`, with --auto where the root key is in a file";

/// The message while the node is consulting the other servers.
const CONFIRMING: &str = "the other servers are asked whether an operator has sealed the cluster, before the root key is read";
/// The message for a node that cannot rule out having missed a seal.
pub(super) const UNCONFIRMED: &str = "the root key is not read before a majority of the servers confirms that no operator has sealed the cluster: start them, and this server continues automatically";

/// The reason why a node cannot decrypt keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SealedReason {
    /// The node has not tried to obtain the root key yet.
    NotInitialised,
    /// An operator sealed the cluster.
    Operator,
    /// The node is asking a quorum whether an operator sealed the cluster. This ends soon and
    /// automatically.
    Confirming,
    /// No quorum responds, so this node may be the only one that missed a seal. This also ends
    /// automatically. Holds the message for the operator.
    Unconfirmed(String),
    /// An operator must intervene. Holds the message for the operator.
    Other(String),
}

impl fmt::Display for SealedReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotInitialised => "the cluster is not initialised",
            Self::Operator => BY_OPERATOR,
            Self::Confirming => CONFIRMING,
            Self::Unconfirmed(why) | Self::Other(why) => why,
        })
    }
}
