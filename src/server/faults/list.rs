//! The list of faults, with one entry for each kind, and the rule for stopping a server.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_core::faults::{FaultKind, Scope, Severity, StopEffect};
use holdfast_core::wording::server;
use holdfast_proto::{mirror, v1};

/// All occurrences of one kind of fault.
#[derive(Debug, Default)]
pub(super) struct Entry {
    /// The affected servers; empty for a fault of the whole cluster.
    pub(super) nodes: BTreeSet<u64>,
    /// Each distinct detail, with the servers that it comes from.
    details: BTreeMap<String, BTreeSet<u64>>,
    pub(super) duration: Duration,
}

impl Entry {
    /// Adds a detail, unless it is empty.
    pub(super) fn detail(&mut self, from: Option<u64>, text: &str) {
        if !text.is_empty() {
            self.details.entry(text.to_owned()).or_default().extend(from);
        }
    }

    fn detail_lines(&self, addresses: &BTreeMap<u64, String>) -> Vec<String> {
        let named = |id: &u64| {
            let address = addresses.get(id).map_or("", String::as_str);
            format!("server {}", server(*id, address))
        };

        let lines = self.details.iter().map(|(text, from)| {
            let from: Vec<_> = from.iter().map(named).collect();
            if from.is_empty() { text.clone() } else { format!("{}: {text}", from.join(", ")) }
        });
        lines.collect()
    }
}

/// The faults of the cluster, as one server sees them.
#[derive(Debug, Default)]
pub(crate) struct FaultList {
    pub(super) entries: BTreeMap<FaultKind, Entry>,
    pub(super) voters: BTreeSet<u64>,
    /// The client address of each member.
    pub(super) addresses: BTreeMap<u64, String>,
    /// The members that do not answer this server.
    pub(super) silent: BTreeSet<u64>,
    /// Whether this server, or a member that it reaches, is in contact with a leader.
    pub(super) has_leader: bool,
}

impl FaultList {
    /// Adds a fault that concerns `node`, unless its kind concerns the whole cluster.
    pub(super) fn add(&mut self, kind: FaultKind, node: u64) -> &mut Entry {
        let entry = self.entries.entry(kind).or_default();
        entry.nodes.extend((kind.definition().scope == Scope::Server).then_some(node));
        entry
    }

    /// Adds a fault of the whole cluster.
    pub(super) fn add_for_cluster(&mut self, kind: FaultKind, detail: &str) {
        self.entries.entry(kind).or_default().detail(None, detail);
    }

    /// Removes the faults of the whole cluster if this server is isolated. Its state is then
    /// outdated: a backup seems overdue, for example, although the others have written it.
    pub(super) fn restrict_if_isolated(&mut self) {
        use FaultKind::{CaDue, DiskCopiesWaiting, FormerMemberServing, NoQuorum};

        if !self.has_leader && self.entries.contains_key(&NoQuorum) {
            self.entries.retain(|kind, _| {
                let is_observed_here =
                    matches!(kind, CaDue | DiskCopiesWaiting | FormerMemberServing);
                is_observed_here || kind.definition().scope == Scope::Server
            });
        }
    }

    /// Returns whether `node`, or the whole cluster, has this fault.
    pub(crate) fn has(&self, kind: FaultKind, node: u64) -> bool {
        self.entries
            .get(&kind)
            .is_some_and(|entry| entry.nodes.is_empty() || entry.nodes.contains(&node))
    }

    /// Returns whether a fault keeps `node` from taking over from another server.
    pub(super) fn is_impaired(&self, node: u64) -> bool {
        let mut kinds = self.entries.keys();
        kinds.any(|kind| kind.definition().stop == StopEffect::Impairs && self.has(*kind, node))
    }

    fn forbids_stop(&self, kind: FaultKind) -> bool {
        // A learner that reaches no majority has no evidence about the voters.
        let concerns_voter = kind == FaultKind::NoQuorum
            || self.voters.is_empty()
            || self.voters.iter().any(|node| self.has(kind, *node));
        let serving = self.voters.iter().filter(|node| !self.is_impaired(**node)).count();

        match kind.definition().stop {
            StopEffect::Allows => false,
            StopEffect::Impairs => concerns_voter && serving <= self.voters.len() / 2 + 1,
            StopEffect::Forbids => concerns_voter,
        }
    }

    /// Returns whether any one server may be stopped.
    pub(crate) fn is_safe_to_stop(&self) -> bool {
        !self.entries.keys().any(|kind| self.forbids_stop(*kind))
    }

    /// Returns whether `node` sends the mail about faults. The leader does, and so does each voter
    /// whose predecessors cannot. Without any leader, every server does.
    pub(super) fn is_sender(&self, node: u64, leader: Option<u64>) -> bool {
        let Some(leader) = leader else { return !self.has_leader };

        let has_no_mail = |id: u64| self.has(FaultKind::MailServer, id);
        let cannot_send = |id: &u64| has_no_mail(*id) || self.silent.contains(id);
        leader == node || has_no_mail(leader) && self.voters.range(..node).all(cannot_send)
    }

    /// Encodes the list for the API, with the most urgent fault first.
    pub(crate) fn encode(&self) -> Vec<v1::ClusterFault> {
        let encode = |(kind, entry): (&FaultKind, &Entry)| {
            let definition = kind.definition();
            let node_ids = Vec::from_iter(entry.nodes.clone());
            v1::ClusterFault {
                kind: kind.to_string(),
                severity: mirror!(definition.severity, Severity => v1::FaultSeverity).into(),
                summary: kind.summary(&node_ids, &self.addresses),
                remedy: definition.remedy.to_owned(),
                command: definition.command.to_owned(),
                node_ids,
                details: entry.detail_lines(&self.addresses),
                duration_ms: u64::try_from(entry.duration.as_millis()).unwrap_or(u64::MAX),
                forbids_stop: self.forbids_stop(*kind),
            }
        };

        self.entries.iter().map(encode).collect()
    }
}
