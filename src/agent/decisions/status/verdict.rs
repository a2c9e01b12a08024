//! The servers' verdict on the device. The agent does not judge compliance itself.

use holdfast_proto::v1;
use serde::{Deserialize, Serialize};

use crate::decisions::reconciler::VolumeReport;

/// The verdict on the device's last report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerVerdict {
    /// The compliance status and its reasons, for display.
    pub summary: String,
    /// True if `status --check` fails because of the verdict.
    pub needs_attention: bool,
}

impl ServerVerdict {
    /// Reads the verdict in a response. An agent that is told to leave the system's volumes alone
    /// passes the `named` ones, and only their verdicts count.
    pub(crate) fn of(verdict: &v1::DeviceVerdict, named: Option<&[VolumeReport]>) -> Self {
        let is_at_fault = |report: &VolumeReport| {
            report.volume_id.is_some_and(|id| verdict.failing_volume_ids.contains(&id.to_string()))
        };
        Self {
            summary: verdict.summary.clone(),
            needs_attention: named.map_or(verdict.failing, |named| named.iter().any(is_at_fault)),
        }
    }
}
