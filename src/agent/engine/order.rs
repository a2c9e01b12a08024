//! What people order, as the commands say it to the agent that runs.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// What people order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "order", rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) enum Order {
    /// Say what is so. Needs no agent at work.
    Status,
    /// Look at everything soon; the answer does not wait for it.
    Look,
    /// Protect a volume; a secret may come with it.
    Protect {
        /// The volume.
        path: PathBuf,
        /// Whether the TPM2 is to open it.
        tpm2: bool,
    },
    /// Replace the key of a volume, or of all, by a new one.
    Rotate {
        /// The volume.
        path: Option<PathBuf>,
    },
    /// Prove the keys of all volumes anew.
    Prove,
    /// Report now.
    Report,
    /// Ask for an exemption from the policy.
    RequestExemption {
        /// The user; all of this machine's if left out.
        user: Option<String>,
        /// Why.
        reason: String,
    },
}

impl Order {
    /// Whether a report goes with it: whatever it changes, the servers are to know.
    pub const fn reports(&self) -> bool {
        match self {
            Self::Protect { .. } | Self::Rotate { .. } | Self::Prove | Self::Report => true,
            Self::Status | Self::Look | Self::RequestExemption { .. } => false,
        }
    }
}
