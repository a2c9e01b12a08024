//! What one of the client's addresses has returned.

use serde::Serialize;

use crate::cluster::survey::AddressReport;

/// The output form of the result at one address.
#[derive(Debug, Serialize)]
pub(super) struct AddressView {
    address: String,
    /// The server that has responded; `None` if the address has failed.
    pub(super) node_id: Option<u64>,
    /// The leader that this server knows, or 0; `None` if the address has failed.
    leader_id: Option<u64>,
    /// Why the address has failed; empty if it has not.
    error: String,
}

impl From<AddressReport> for AddressView {
    fn from(report: AddressReport) -> Self {
        let status = report.result.as_ref().ok();
        Self {
            address: report.address.to_string(),
            node_id: status.map(|status| status.node_id),
            leader_id: status.map(|status| status.leader_id),
            error: report.result.err().unwrap_or_default(),
        }
    }
}

impl AddressView {
    /// Returns the line that `cluster status` shows.
    pub(super) fn summary(&self) -> String {
        let Self { address, error, .. } = self;
        match self.node_id {
            None => format!("{address} FAILS: {error}"),
            Some(node) if self.leader_id == Some(0) => {
                format!("{address} reaches node {node}, which knows no leader")
            }
            Some(node) => format!("{address} reaches node {node}"),
        }
    }
}
