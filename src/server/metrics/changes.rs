//! Metrics of pending changes.

use std::fmt;

use holdfast_core::domain::limits;
use holdfast_state::{StateMeta, query};

use super::{MetricWriter, Sources};

impl Sources {
    pub(super) fn write_changes(&self, out: &mut MetricWriter<'_>) -> fmt::Result {
        let view = self.context.consensus().state_store();
        let pending = query::pending_changes(view, 0, limits::MAX_PENDING_CHANGES);
        // Skip these metrics if the state store fails. Other code logs the failure and stops the
        // node.
        let (Ok(meta), Ok(pending)) = (StateMeta::load(view), pending) else { return Ok(()) };

        out.gauge(
            "changes_pending",
            "Changes that wait for a second administrator or for the end of their waiting time",
            pending.len() as u64,
        )?;
        out.gauge(
            "changes_proposed",
            "Total number of changes that have become pending in the cluster",
            meta.changes_proposed,
        )
    }
}
