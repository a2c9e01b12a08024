//! The metric that renders the cluster's list of faults.

use std::fmt;

use holdfast_core::faults::{FaultKind, Scope};
use holdfast_replication::raft::{Identity, Member, MemberStatus};
use prometheus_client::encoding::EncodeMetric as _;
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

use super::{MetricWriter, Sources};
use crate::faults::assess;

/// The node id of a fault that affects the whole cluster instead of one server.
const WHOLE_CLUSTER: u64 = 0;

impl Sources {
    pub(super) fn write_faults(&self, out: &mut MetricWriter<'_>) -> fmt::Result {
        out.counter(
            "log_lines_dropped",
            "Log lines that were dropped because standard error did not accept them",
            holdfast_core::telemetry::stderr_queue().status().dropped,
        )?;

        let node = self.context.consensus();
        let mut view = node.last_check();
        let Identity { id, incarnation, .. } = node.identity();
        // Include this server even if it is not a member yet. One of its faults, such as a full
        // disk, may be the reason why it has not joined.
        if view.members.iter().all(|status| status.member.id != id) {
            let (peer_address, client_address) = Default::default();
            let member = Member { id, incarnation, peer_address, client_address };
            view.members.push(MemberStatus { member, voter: false, report: Ok(node.report()) });
        }

        // If the faults cannot be assessed, fail the scrape. An empty list would wrongly suggest
        // that there are no faults.
        let fault_list =
            assess(&self.context, self.renewal.authorities(), &view).map_err(|_| fmt::Error)?;

        let help = "Whether the cluster has a fault of this kind, as this server sees it; the \
             node is the affected server, or empty for the whole cluster";
        let mut family = out.0.encode_descriptor("fault", help, None, MetricType::Gauge)?;
        let members: Vec<_> = view.members.iter().map(|status| status.member.id.get()).collect();

        // Omit `ClientConnection`: only a client can detect that its connections fail, so the
        // server cannot claim that this fault is absent.
        for kind in FaultKind::ALL.into_iter().filter(|kind| *kind != FaultKind::ClientConnection) {
            let is_per_server = kind.definition().scope == Scope::Server;
            let nodes = if is_per_server { &*members } else { &[WHOLE_CLUSTER] };
            for node in nodes {
                let value = ConstGauge::new(f64::from(fault_list.has(kind, *node)));
                value.encode(family.encode_family(&kind.labels(*node))?)?;
            }
        }

        Ok(())
    }
}
