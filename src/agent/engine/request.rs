//! Control requests, which commands send to the running agent.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "order", rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) enum ControlRequest {
    /// Returns the status. Does not need a working agent.
    Status,
    /// Schedules a round; the response does not wait for it.
    Look,
    /// Protects a volume. The request may carry a secret.
    Protect {
        /// The volume's device or file.
        path: PathBuf,
        /// True if the TPM2 should unlock the volume.
        tpm2: bool,
    },
    /// Rotates the key of one volume or of all volumes.
    Rotate {
        /// The volume's device or file; `None` for all volumes.
        path: Option<PathBuf>,
    },
    /// Verifies the keys of all volumes again.
    Prove,
    /// Sends a report now.
    Report,
    /// Requests an exemption from the policy.
    RequestExemption {
        /// The user; `None` for all users of this machine.
        user: Option<String>,
        /// The justification for the exemption.
        reason: String,
    },
}

impl ControlRequest {
    /// Returns true if the request is followed by a report, so that the servers learn what it
    /// changed.
    pub(crate) const fn sends_report(&self) -> bool {
        match self {
            Self::Protect { .. } | Self::Rotate { .. } | Self::Prove | Self::Report => true,
            Self::Status | Self::Look | Self::RequestExemption { .. } => false,
        }
    }
}
