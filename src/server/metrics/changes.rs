//! Metrics of pending changes.

use std::fmt;

use holdfast_core::domain::limits;
use holdfast_state::{Heads, query};

use super::{Sources, Writer};

impl Sources {
    pub(super) fn changes(&self, out: &mut Writer<'_>) -> fmt::Result {
        let view = self.context.consensus().view();
        let pending = query::pending_changes(view, 0, limits::PENDING_CHANGES);
        // A store that can't be read stops the node elsewhere, which logs the fault.
        let (Ok(heads), Ok(pending)) = (Heads::load(view), pending) else { return Ok(()) };
        out.gauge(
            "changes_pending",
            "Changes that loosen dual control and wait for a second administrator or for their delay",
            u64::try_from(pending.len()).unwrap_or(u64::MAX),
        )?;
        out.gauge(
            "changes_proposed",
            "Changes that loosen dual control and were ever proposed in the cluster",
            heads.changes_proposed,
        )
    }
}
