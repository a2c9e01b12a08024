//! Metrics of certificate renewals that need a person.

use std::fmt;

use super::{MetricWriter, Sources};

impl Sources {
    pub(super) fn write_renewals(&self, out: &mut MetricWriter<'_>) -> fmt::Result {
        // Skip this metric if the state store fails. Other code logs the failure and stops the
        // node.
        let Ok(due_operators) = self.context.due_operators() else { return Ok(()) };

        out.gauge(
            "operator_certificates_due",
            "Users with a role whose newest known certificate, or the newest in a browser, has \
             expired, or expires within 30 days and is in the last quarter of its lifetime",
            due_operators.len() as u64,
        )
    }
}
