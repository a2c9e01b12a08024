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
    /// Reads the verdict in a response. `named` is given if the agent is configured to manage only
    /// explicitly named volumes; only the verdicts on those volumes then count.
    pub(crate) fn of(verdict: &v1::DeviceVerdict, named: Option<&[VolumeReport]>) -> Self {
        let needs_attention = match named {
            Some(reports) => reports
                .iter()
                .filter_map(|report| report.volume_id)
                .any(|id| verdict.failing_volume_ids.contains(&id.to_string())),
            None => verdict.failing,
        };
        Self { summary: verdict.summary.clone(), needs_attention }
    }
}
