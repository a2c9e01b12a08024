//! Recognises volumes whose keys belong to the agent of another system: the second system of
//! a computer, or the owner of an attached disk.
//!
//! Only one system manages a volume, and every other system leaves the whole volume unchanged. As a
//! result, no single step, prompt or command needs its own rule to preserve the recovery key and
//! admin key of the managing system.

use std::collections::BTreeSet;
use std::path::Path;

use holdfast_core::domain::{ProtectorId, limits};
use holdfast_proto::v1;
use serde::{Deserialize, Serialize};

/// Maximum number of ids that are kept from each list, so that they fit into the state file. An
/// omitted key counts as unknown.
const MAX_IDS: usize = 2 * limits::MAX_DEVICE_VOLUMES;

/// The servers' classification of the keys on those volumes for which the last report listed keys
/// but no verified key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherKeys {
    /// The keys on which another system relies.
    pub(crate) in_use: BTreeSet<ProtectorId>,
    /// The keys on which no other system relies.
    pub(crate) replaceable: BTreeSet<ProtectorId>,
}

impl OtherKeys {
    /// Reads the lists in the response to a report. A malformed id is skipped, so its key counts as
    /// unknown and is not removed.
    pub(crate) fn from_response(response: &v1::ReportComplianceResponse) -> Self {
        let parse_ids =
            |ids: &[String]| ids.iter().take(MAX_IDS).filter_map(|id| id.parse().ok()).collect();
        Self {
            in_use: parse_ids(&response.in_use_key_ids),
            replaceable: parse_ids(&response.replaceable_key_ids),
        }
    }
}

/// The owner of a volume that has keys of an agent, but none of this system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum OtherOwner {
    /// The servers hold a key of the volume, and another system relies on it.
    Active,
    /// The servers have not been asked, or do not know the volume's keys.
    Unconfirmed,
}

impl OtherOwner {
    /// Returns why the agent leaves the volume unchanged, and the remedy if one is needed.
    pub(crate) const fn reason(self) -> &'static str {
        match self {
            Self::Active => "it belongs to another system, whose recovery key the servers hold",
            Self::Unconfirmed => {
                "it has keys of another system that the servers have not confirmed: start that \
                 system and its agent, detach the disk, or see \"Two systems on one computer\" in \
                 the manual"
            }
        }
    }

    /// Returns the sentence that describes the volume in the status.
    pub(crate) fn summary(self, path: &Path) -> String {
        format!("{} is left unchanged: {}", path.display(), self.reason())
    }
}
