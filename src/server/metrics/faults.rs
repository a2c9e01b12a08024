//! The metrics of the server's failing components and external dependencies.

use std::fmt;

use holdfast_core::faults::Component;

use super::{MetricWriter, Sources};

impl Sources {
    pub(super) fn faults(&self, out: &mut MetricWriter<'_>) -> fmt::Result {
        let faults = self.context.consensus().faults();
        out.counter(
            "log_lines_dropped",
            "Log lines that were dropped because standard error did not accept them",
            holdfast_core::telemetry::stderr_queue().status().dropped,
        )?;
        out.gauges(
            "component_failing",
            "Whether a component or an external dependency of this server is failing",
            "component",
            Component::ALL.iter().map(|one| (one.as_str(), faults.is_failing(*one).into())),
        )
    }
}
