//! One entry of the list of faults that the servers compute.

use holdfast_core::faults::Severity;
use holdfast_proto::{mirror, v1};
use serde::Serialize;

/// The output form of a fault. [`v1::ClusterFault`] describes the fields.
#[derive(Debug, Clone, Serialize)]
pub struct FaultView {
    pub kind: String,
    pub severity: Severity,
    pub node_ids: Vec<u64>,
    pub summary: String,
    pub remedy: String,
    command: String,
    pub details: Vec<String>,
    duration_ms: u64,
    pub forbids_stop: bool,
}

impl From<v1::ClusterFault> for FaultView {
    fn from(fault: v1::ClusterFault) -> Self {
        Self {
            severity: mirror!(fault.severity(), v1::FaultSeverity => Severity)
                .unwrap_or(Severity::Warning),
            kind: fault.kind,
            node_ids: fault.node_ids,
            summary: fault.summary,
            remedy: fault.remedy,
            command: fault.command,
            details: fault.details,
            duration_ms: fault.duration_ms,
            forbids_stop: fault.forbids_stop,
        }
    }
}

impl FaultView {
    /// Returns whether the cluster counts as unhealthy because of this fault.
    pub fn needs_attention(&self) -> bool {
        self.severity != Severity::Info
    }

    /// Returns the lines for a terminal: the sentence, the remedy and the details.
    pub fn lines(&self) -> Vec<String> {
        let Self { kind, summary, remedy, command, .. } = self;
        let severity = self.severity.as_str().to_uppercase();
        let age = match self.duration_ms / 60_000 {
            0 => String::new(),
            minutes @ 1..120 => format!(", for {minutes} min"),
            minutes => format!(", for {} h", minutes / 60),
        };

        let mut lines = vec![format!("{severity} ({kind}{age}): {summary}"), format!("  {remedy}")];
        if !command.is_empty() {
            lines.push(format!("  Command: {command}"));
        }
        lines.extend(self.details.iter().map(|detail| format!("  - {detail}")));
        lines
    }
}
