//! Control requests, which commands send to the running agent.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "order", rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) enum ControlRequest {
    /// Requests the agent's status. Is answered even while the agent cannot run rounds.
    Status,
    /// Asks the agent to run a reconciliation round; the response does not wait for the round.
    Look,
    /// Asks the agent to manage and protect a volume. The request may carry an unlock secret.
    Protect {
        /// Path of the block device or file to protect.
        path: PathBuf,
        /// True if the TPM2 should unlock the volume.
        tpm2: bool,
    },
    /// Asks the agent to rotate the recovery key of one volume or of all volumes.
    Rotate {
        /// Path of the volume whose key is to be rotated; `None` for all volumes.
        path: Option<PathBuf>,
    },
    /// Asks the agent to verify again that the escrowed keys unlock their volumes.
    Prove,
    /// Asks the agent to send a compliance report now.
    Report,
    /// Asks the agent to request an exemption from the encryption policy for users of this machine.
    RequestExemption {
        /// The user to be exempted; `None` for all users of this machine.
        user: Option<String>,
        /// The justification for the exemption.
        reason: String,
    },
}

impl ControlRequest {
    /// Returns true if the agent sends a compliance report after this control request, so that the
    /// servers learn what it changed.
    pub(crate) const fn sends_report(&self) -> bool {
        match self {
            Self::Protect { .. } | Self::Rotate { .. } | Self::Prove | Self::Report => true,
            Self::Status | Self::Look | Self::RequestExemption { .. } => false,
        }
    }
}
