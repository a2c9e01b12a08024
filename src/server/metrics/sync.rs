//! Metrics of the `holdfast key sync` services. The servers export them, so that a service that has
//! stopped is noticed without a scrape target of its own.

use std::fmt;

use holdfast_state::{SyncStatus, query};
use prometheus_client::encoding::EncodeMetric as _;
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

use super::{MetricWriter, Sources};

impl Sources {
    pub(super) fn sync(&self, out: &mut MetricWriter<'_>) -> fmt::Result {
        // A state store failure stops the node elsewhere, and is logged there.
        let Ok(statuses) = query::syncs(self.context.consensus().state_store()) else {
            return Ok(());
        };
        let now = self.context.now();

        // A value that is unknown has no series, because zero would look like a result.
        let mut gauge = |name, help, value: &dyn Fn(&SyncStatus) -> Option<u64>| {
            let mut family = out.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
            statuses.iter().try_for_each(|status| {
                let Some(value) = value(status) else { return Ok(()) };
                let labels =
                    [("source", status.report.source.as_str()), ("sync", status.service.as_str())];
                ConstGauge::new(value as f64).encode(family.encode_family(&labels)?)
            })
        };

        gauge(
            "sync_last_success_seconds",
            "Time of a sync service's last successful pass over a source, in seconds since the \
             Unix epoch; 0 if there was none",
            &|status| Some(status.succeeded_at.unwrap_or_default().as_millis() / 1000),
        )?;
        gauge(
            "sync_source_keys",
            "Keys that a source listed in the last full comparison",
            &|status| Some(status.report.keys),
        )?;
        gauge("sync_refused_keys", "Keys of a source that cannot be imported", &|status| {
            Some(status.report.refused)
        })?;
        gauge(
            "sync_computers_with_key",
            "Active Windows computers of a source that have a key in Holdfast; absent while the \
             source is overdue",
            &|status| Some(status.computers(now)?.with_key),
        )?;
        gauge(
            "sync_computers_without_key",
            "Active Windows computers of a source that have no key in Holdfast; absent while the \
             source is overdue",
            &|status| Some(status.computers(now)?.without_key),
        )?;
        gauge(
            "sync_certificate_not_after_seconds",
            "Expiry time of a sync service's certificate, in seconds since the Unix epoch",
            &|status| Some(status.report.certificate_not_after.as_millis() / 1000),
        )
    }
}
