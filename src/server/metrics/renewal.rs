//! Metrics of certificate renewals that need a person.

use std::fmt;

use super::{MetricWriter, Sources};

impl Sources {
    pub(super) fn renewals(&self, out: &mut MetricWriter<'_>) -> fmt::Result {
        // A state store failure stops the node elsewhere, and is logged there.
        let Ok(due) = self.context.due_operators() else { return Ok(()) };

        out.gauge(
            "operator_certificates_due",
            "Users with a role whose newest known certificate, or the newest in a browser, has \
             expired, or expires within 30 days and is in the last quarter of its lifetime",
            u64::try_from(due.len()).unwrap_or(u64::MAX),
        )
    }
}
