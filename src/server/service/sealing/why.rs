//! Why a node can't open keys, and which of that passes by itself.

use std::fmt;

/// Why a node is sealed whose operator said so.
const BY_OPERATOR: &str = "an operator sealed the cluster; unseal it with `holdfast operator unseal`, with --auto where the root key is in a file";

/// Why a node is sealed that asks the others just now.
const CONFIRMING: &str = "the other servers are asked whether an operator has sealed the cluster, before the root key is read";
/// Why a node is sealed that may be the only one that has not heard of a seal.
pub(super) const UNCONFIRMED: &str = "the root key is not read before a majority of the servers confirms that no operator has sealed the cluster: start them, and this server goes on by itself";

/// Why a node can't open keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Why {
    /// It has not looked for the root key at all.
    NotInitialised,
    /// An operator said so.
    Operator,
    /// The others are asked just now whether an operator said so. Soon over, and by itself.
    Confirming,
    /// No majority answers that, and this node may be the only one that has not heard of a seal. Over by itself too; for a person.
    Unconfirmed(String),
    /// Somebody has to do something; for a person.
    Other(String),
}

impl fmt::Display for Why {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotInitialised => "the cluster is not initialised",
            Self::Operator => BY_OPERATOR,
            Self::Confirming => CONFIRMING,
            Self::Unconfirmed(why) | Self::Other(why) => why,
        })
    }
}
