//! Numbers for Prometheus, as OpenMetrics text. No label names a device, a person or a key.

mod changes;
mod ports;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use holdfast_auth::oidc::Tokens;
use holdfast_core::domain::limits;
use holdfast_core::tls::ConnectionCounters;
use holdfast_state::{Heads, query};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;

use super::backups::Schedule;
use super::checkpoints::Sink as _;
use super::expiry::{Lasting, Life};
use super::renewal::Renewal;
use super::serve::Checkpoints;
use crate::grpc::{RpcMetrics, TokenMetrics};
use crate::portal::PortCounters;
use crate::service::{Context, Sealing};

/// Where the numbers come from.
pub(super) struct Sources {
    pub(super) context: Arc<Context>,
    pub(super) sealing: Arc<Sealing>,
    pub(super) client_port: Arc<ConnectionCounters>,
    pub(super) peer_port: Arc<ConnectionCounters>,
    pub(super) enrolment_port: Arc<ConnectionCounters>,
    /// The internal port of the portal, and the self-service port.
    pub(super) portal_ports: [Arc<PortCounters>; 2],
    pub(super) renewal: Arc<Renewal>,
    pub(super) checkpoints: Checkpoints,
    pub(super) backups: Option<Arc<Schedule>>,
    pub(super) tokens: Option<Arc<Tokens>>,
}

/// All numbers of a server.
pub(super) fn registry(sources: Sources, rpc: &RpcMetrics, tokens: &TokenMetrics) -> Registry {
    let mut registry = Registry::with_prefix("holdfast");
    let build = Info::new(vec![("version", env!("CARGO_PKG_VERSION"))]);
    registry.register("build", "The program", build);
    rpc.register(&mut registry);
    if sources.tokens.is_some() {
        tokens.register(&mut registry);
    }
    registry.register_collector(Box::new(sources));
    registry
}

impl fmt::Debug for Sources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sources")
    }
}

/// Writes metrics one by one.
struct Writer<'a>(DescriptorEncoder<'a>);

impl Writer<'_> {
    fn counter(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        let counter = ConstCounter::new(value);
        let encoder = self.0.encode_descriptor(
            name,
            help,
            None,
            prometheus_client::encoding::EncodeMetric::metric_type(&counter),
        )?;
        counter.encode(encoder)
    }

    fn gauge(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        self.seconds(name, help, value as f64)
    }

    /// One series for each value of a label.
    fn gauges(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        values: impl Iterator<Item = (&'static str, u64)>,
    ) -> fmt::Result {
        let mut family = self.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (value_of_label, value) in values {
            let labels = [(label, value_of_label)];
            ConstGauge::new(value as f64).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }

    fn seconds(&mut self, name: &str, help: &str, value: f64) -> fmt::Result {
        let gauge = ConstGauge::new(value);
        let encoder = self.0.encode_descriptor(
            name,
            help,
            None,
            prometheus_client::encoding::EncodeMetric::metric_type(&gauge),
        )?;
        gauge.encode(encoder)
    }
}

impl Sources {
    fn raft(&self, out: &mut Writer<'_>) -> fmt::Result {
        let node = self.context.consensus().metrics();
        let fresh = self.context.consensus().freshness();
        out.gauge("raft_term", "Current term", node.term)?;
        out.gauge(
            "raft_leader",
            "Id of the leader, 0 if none was known to have a quorum within the last second",
            node.leader,
        )?;
        out.gauge(
            "raft_is_leader",
            "Whether this node is the leader, with a quorum within the last second",
            node.is_leader.into(),
        )?;
        out.gauge(
            "clock_ahead",
            "Whether this node's clock is far ahead of a majority's, so that it proposes nothing",
            node.clock_ahead.into(),
        )?;
        out.gauge(
            "clock_behind",
            "Whether this node's clock is far behind a majority's, or the time of what is recorded",
            node.clock_behind.into(),
        )?;
        out.gauge("raft_committed_index", "Last committed entry known", node.committed_index)?;
        out.gauge("raft_applied_index", "Last applied entry", node.applied_index)?;
        out.gauge("raft_last_log_index", "Last entry in the log", node.last_log_index)?;
        out.counter("raft_elections", "Elections that this node stood in", node.elections)?;
        out.seconds(
            "quorum_age_seconds",
            "Time since the last proof of a quorum; infinite if there was none",
            if fresh.age == std::time::Duration::MAX {
                f64::INFINITY
            } else {
                fresh.age.as_secs_f64()
            },
        )
    }

    fn storage(&self, out: &mut Writer<'_>) -> fmt::Result {
        let node = self.context.consensus().metrics();
        out.counter("wal_fsyncs", "Times that the log was brought to disk", node.wal_fsyncs)?;
        out.counter("wal_written_bytes", "Bytes written to the log", node.wal_written_bytes)?;
        out.gauge("wal_disk_bytes", "Bytes of the log on disk", node.wal_disk_bytes)?;
        out.gauge("view_overlay_bytes", "Applied bytes not yet in the engine", node.overlay_bytes)?;
        out.gauge(
            "view_lag_entries",
            "Applied entries not yet in the engine",
            node.view_lag_entries,
        )?;
        if let Some(age) = node.snapshot_age_ms {
            let seconds = age as f64 / 1000.0;
            out.seconds(
                "snapshot_age_seconds",
                "Time since the newest command in the newest snapshot; absent without one",
                seconds,
            )?;
        }
        out.gauge(
            "state_divergence",
            "Whether the state was found to differ from another member's at the same log index",
            node.divergence.into(),
        )?;
        out.gauge("disk_low", "Whether writes are refused for want of room", node.disk_low.into())
    }

    fn service(&self, out: &mut Writer<'_>) -> fmt::Result {
        let counters = self.context.counters();
        out.counter("disclosures", "Keys that this node opened", counters.disclosures())?;
        out.counter("refusals", "Calls refused for want of a right", counters.refusals())?;
        out.counter(
            "records_refused",
            "Calls refused because their device, or their enrolment token, had left too many records",
            self.context.records_refused(),
        )?;
        let until = self.renewal.leaf().not_after.as_millis() / 1000;
        out.gauge(
            "certificate_not_after_seconds",
            "When the certificate of both ports ends, in seconds since the Unix epoch",
            until,
        )?;
        out.gauge(
            "certificate_reload_failed",
            "Whether changed certificate files could not be used, so that older ones are in use",
            self.renewal.failed().into(),
        )?;
        out.counter(
            "self_test_keys",
            "Stored keys that were opened to see whether they open",
            counters.self_tested_keys(),
        )?;
        out.gauge(
            "self_test_failed",
            "Whether a volume's newest key or the escrow key did not open when that was last tested",
            counters.self_test_failed().into(),
        )?;
        out.gauge(
            "self_test_replaced_keys_failed",
            "Keys that others have replaced and that did not open when a sample of them was last tested",
            counters.replaced_keys_failed(),
        )?;
        out.counter(
            "root_keys_given",
            "Times that this node gave the root key to another server that asked for it",
            counters.root_keys_given(),
        )?;
        let unsealed = self.sealing.lacks_keys_because().is_none();
        out.gauge("unsealed", "Whether this node can open all keys", unsealed.into())
    }

    fn certificates(&self, out: &mut Writer<'_>) -> fmt::Result {
        // A store that can't be read stops the node elsewhere, and says so there.
        let Ok(Lasting { signer, cas }) = Lasting::of(&self.context, &self.renewal) else {
            return Ok(());
        };
        let seconds = |life: Life| life.end.as_millis() / 1000;
        if let Some(signer) = signer {
            out.gauge(
                "escrow_signer_not_after_seconds",
                "When the certificate of the escrow signer ends, in seconds since the Unix epoch; 0 if devices refuse it already, so that they can't escrow",
                signer.map_or(0, seconds),
            )?;
        }
        out.gauges(
            "ca_not_after_seconds",
            "When a CA that this server trusts ends, the first of several of a kind, in seconds since the Unix epoch",
            "ca",
            cas.into_iter().map(|(name, life)| (name, seconds(life))),
        )
    }

    fn audit(&self, out: &mut Writer<'_>) -> fmt::Result {
        out.gauge(
            "audit_chain_conflict",
            "Whether the audit chain here is not the one that was signed before, so that no key is opened",
            self.context.chain_conflict().is_some().into(),
        )?;
        if let Some(file) = &self.checkpoints.file {
            out.gauge(
                "audit_checkpoint_failing",
                "Whether checkpoints of the audit chain can't be written; absent without a file for them",
                file.failing().load(Ordering::Relaxed).into(),
            )?;
        }
        self.forwarding(out)?;
        let Some(syslog) = &self.checkpoints.syslog else { return Ok(()) };
        out.gauge(
            "audit_syslog_failing",
            "Whether checkpoints don't reach the collector, or can't be kept for it; absent without one",
            syslog.failing().into(),
        )?;
        out.gauge("audit_syslog_waiting", "Checkpoints that wait", syslog.waiting())?;
        out.seconds(
            "audit_syslog_lag_seconds",
            "For how long the oldest checkpoint that the collector lacks has been waiting; 0 if it has all",
            syslog.lag().as_secs_f64(),
        )?;
        out.counter("audit_syslog_sent", "Checkpoints handed over", syslog.sent())?;
        out.counter(
            "audit_syslog_unconfirmed",
            "Those among them after which the collector ended its connection without the end of TLS",
            syslog.unsaid(),
        )?;
        out.counter("audit_syslog_failures", "Tries that failed", syslog.failures())?;
        out.counter(
            "audit_syslog_replaced",
            "Checkpoints that gave their place to a newer one because too many waited",
            syslog.replaced(),
        )?;
        out.counter(
            "audit_syslog_lost",
            "Checkpoints that were damaged or taken away while they waited",
            syslog.lost(),
        )
    }

    fn forwarding(&self, out: &mut Writer<'_>) -> fmt::Result {
        let forwarders = &self.checkpoints.forwarders;
        if forwarders.is_empty() {
            return Ok(());
        }
        out.gauges(
            "audit_forward_failing",
            "Whether audit records could not be forwarded when this server last tried",
            "to",
            forwarders.iter().map(|one| (one.to().as_str(), one.failing().into())),
        )?;
        // A store that can't be read stops the node elsewhere, and says so there.
        let lags = forwarders.iter().filter_map(|one| Some((one.to(), one.lag().ok()?)));
        out.gauges(
            "audit_forward_lag_seconds",
            "For how long the oldest audit record has been waiting that was not forwarded yet; 0 if all were",
            "to",
            lags.map(|(to, lag)| (to.as_str(), lag.as_secs())),
        )
    }

    fn backups(&self, out: &mut Writer<'_>) -> fmt::Result {
        let Some(backups) = &self.backups else { return Ok(()) };
        out.gauge(
            "backup_failing",
            "Whether the last scheduled backup that this server began failed; absent where none are configured",
            backups.failing().into(),
        )?;
        // A store that can't be read stops the node elsewhere, and says so there.
        let Ok((newest, late)) = backups.age() else { return Ok(()) };
        out.gauge(
            "backup_newest_seconds",
            "When the cluster's newest scheduled backup was taken, in seconds since the Unix epoch; 0 if there is none",
            newest.as_millis() / 1000,
        )?;
        out.seconds(
            "backup_overdue_seconds",
            "For how long a scheduled backup of the cluster has been due; 0 if there is one since",
            late.as_secs_f64(),
        )
    }

    fn disclosure(&self, out: &mut Writer<'_>) -> fmt::Result {
        let counters = self.context.counters();
        out.counter(
            "disclosures_by_approval",
            "Keys that this node opened by the approval of another person",
            counters.by_approval(),
        )?;
        out.counter(
            "disclosures_over_quota",
            "Disclosures that were refused at this node because a quota was used up",
            counters.over_quota(),
        )?;
        out.counter(
            "disclosures_unapproved",
            "Disclosures that were refused at this node for want of an approval",
            counters.unapproved(),
        )?;
        let view = self.context.consensus().view();
        // A store that can't be read stops the node elsewhere, and says so there.
        let Ok(heads) = Heads::load(view) else { return Ok(()) };
        let now = self.context.now().max(heads.time);
        let until = heads.mass_recovery_until;
        out.gauge(
            "mass_recovery",
            "Whether disclosure quotas are lifted in the cluster",
            (now < until).into(),
        )?;
        out.gauge(
            "mass_recovery_until_seconds",
            "When the last mass recovery ends or ended by itself, in seconds since the Unix epoch; 0 if it was ended early",
            until.as_millis() / 1000,
        )?;
        let most = usize::try_from(limits::APPROVALS).unwrap_or(usize::MAX);
        let Ok(approvals) = query::approvals(view, None, most) else { return Ok(()) };
        let waiting = approvals.iter().filter(|of| of.is_open(now) && of.decision.is_none());
        out.gauge(
            "approvals_waiting",
            "Requests for approval in the cluster that nobody has decided on",
            u64::try_from(waiting.count()).unwrap_or(u64::MAX),
        )
    }

    fn enrolment(&self, out: &mut Writer<'_>) -> fmt::Result {
        let counters = self.context.counters();
        out.counter("enrolments", "Devices that this node enrolled", counters.enrolments())?;
        out.counter(
            "enrolments_again",
            "Devices that this node enrolled which had enrolled before",
            counters.enrolments_again(),
        )?;
        out.counter(
            "enrolments_refused",
            "Enrolments and renewals of certificates that this node refused",
            counters.enrolments_refused(),
        )?;
        out.counter(
            "certificate_renewals",
            "Certificates of devices that this node renewed",
            counters.renewals(),
        )?;
        // A store that can't be read stops the node elsewhere, and says so there.
        let Ok(heads) = Heads::load(self.context.consensus().view()) else { return Ok(()) };
        out.gauge(
            "enrolled_devices",
            "Devices with a certificate of the cluster's CA",
            heads.enrolled,
        )?;
        out.gauge(
            "enrolled_again",
            "How often a device of the cluster enrolled that had enrolled before",
            heads.enrolled_again,
        )
    }

    fn oidc(&self, out: &mut Writer<'_>) -> fmt::Result {
        let Some(tokens) = &self.tokens else { return Ok(()) };
        if let Some(age) = tokens.keys_age() {
            out.seconds(
                "oidc_keys_age_seconds",
                "Time since the keys of the OIDC provider were read; absent before",
                age.as_secs_f64(),
            )?;
        }
        out.counter(
            "oidc_key_failures",
            "Times that the keys of the OIDC provider could not be read",
            tokens.failures(),
        )
    }
}

impl Collector for Sources {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut out = Writer(encoder);
        self.raft(&mut out)?;
        self.storage(&mut out)?;
        self.service(&mut out)?;
        self.certificates(&mut out)?;
        self.audit(&mut out)?;
        self.backups(&mut out)?;
        self.disclosure(&mut out)?;
        self.changes(&mut out)?;
        self.enrolment(&mut out)?;
        self.oidc(&mut out)?;
        self.ports(&mut out)
    }
}
