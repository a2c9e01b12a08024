//! Output types for the cluster status.

use holdfast_core::faults::Component;
use holdfast_proto::v1;
use serde::Serialize;

use super::backup::BackupView;
use super::expiry::ExpiryView;
use super::sync::SyncView;
use crate::console::{Exit, Show, TextOutput, dash, time};

/// Number of voters from which a cluster survives the failure of one.
pub const MIN_REDUNDANT_VOTERS: usize = 3;

/// The output form of the cluster status (leader, quorum and members), as the responding node
/// reports it.
#[derive(Debug, Serialize)]
pub struct StatusView {
    cluster_id: String,
    answered_by: u64,
    /// The leader's node id; 0 if the responding node has had no evidence of a leader within the
    /// last second.
    pub(crate) leader_id: u64,
    /// Whether a majority of the voters responds.
    pub(crate) quorum: bool,
    /// Whether a majority of the voters could still serve after any one server is stopped.
    safe_to_stop: bool,
    /// The cluster's state version. It increases by one once all members support the next version.
    state_version: u32,
    pub members: Vec<MemberView>,
    /// The time until which a mass recovery lifts the disclosure quotas, in milliseconds since the
    /// Unix epoch; 0 if they are not lifted.
    mass_recovery_until_ms: u64,
    restored: Option<RestoredView>,
    /// The status of each `holdfast key sync` service for each of its sources.
    syncs: Vec<SyncView>,
    /// The scheduled backups; `None` before the cluster is initialised.
    pub backups: Option<BackupView>,
    /// The certificates that the cluster depends on.
    certificates: Vec<ExpiryView>,
}

/// The status of the cluster's last restore from a backup: the backup's time and how many devices
/// have caught up.
#[derive(Debug, Serialize)]
struct RestoredView {
    state_time_ms: u64,
    devices: u64,
    /// Number of the restored devices that have checked in since the restore. For the others, the
    /// newest key may be missing.
    called: u64,
    /// Number of the restored devices that have escrowed a key since the restore.
    newer: u64,
    /// Whether an administrator has confirmed that the changes that the restore undid have been
    /// repeated.
    confirmed: bool,
    /// Number of devices whose enrolment the restore has lost, and which wait for a group.
    unplaced: u64,
}

/// The output form of one cluster member's status. For an unreachable member, only its
/// configuration is known.
#[derive(Debug, Serialize)]
pub struct MemberView {
    pub node_id: u64,
    client_address: String,
    peer_address: String,
    incarnation: String,
    voter: bool,
    pub reachable: bool,
    error: String,
    pub role: &'static str,
    term: Option<u64>,
    last_log_index: Option<u64>,
    applied_index: Option<u64>,
    snapshot_index: Option<u64>,
    pub unsealed: Option<bool>,
    state_digest: String,
    record_count: Option<u64>,
    audit_sequence: Option<u64>,
    log_bytes: Option<u64>,
    pub version: String,
    newest_state_version: Option<u32>,
    /// A description of where the member's replicated state differs from another member's; empty if
    /// it does not.
    divergence: String,
    /// The settings that the member cannot apply, each with the reason; empty if there are none.
    settings_error: String,
    disk_low: Option<bool>,
    /// Whether the member started from a disk copy and cannot vote yet; `None` if it is
    /// unreachable.
    copied: Option<bool>,
    /// Whether the member is frozen for a disk copy; `None` if it is unreachable.
    frozen: Option<bool>,
    /// Whether the member has no contact with a leader or is still applying the log; `None` if it
    /// is unreachable.
    lagging: Option<bool>,
    /// The voters that the member cannot reach, although the responding node can.
    unreachable_voters: Vec<u64>,
    /// The member's components and external dependencies that are failing.
    faults: Vec<FaultView>,
}

/// The output form of a component or an external dependency that is failing.
#[derive(Debug, Serialize)]
struct FaultView {
    component: String,
    detail: String,
    duration_ms: u64,
}

impl From<v1::Fault> for FaultView {
    fn from(v1::Fault { component, detail, duration_ms }: v1::Fault) -> Self {
        Self { component, detail, duration_ms }
    }
}

impl From<v1::MemberStatus> for MemberView {
    fn from(member: v1::MemberStatus) -> Self {
        let role = match v1::MemberRole::try_from(member.role) {
            Ok(v1::MemberRole::Leader) => "leader",
            Ok(v1::MemberRole::Follower) => "follower",
            Ok(v1::MemberRole::Candidate) => "candidate",
            Ok(v1::MemberRole::Learner) => "learner",
            Ok(v1::MemberRole::IsolatedLeader) => "isolated leader",
            Ok(v1::MemberRole::Unspecified) | Err(_) => "unknown",
        };
        let node = member.node.unwrap_or_default();
        let reachable = member.reachable;
        let number = |value: u64| reachable.then_some(value);
        Self {
            node_id: node.node_id,
            client_address: node.client_address,
            peer_address: node.peer_address,
            incarnation: member.incarnation,
            voter: member.voter,
            reachable,
            error: member.error,
            role,
            term: number(member.term),
            last_log_index: number(member.last_log_index),
            applied_index: number(member.applied_index),
            snapshot_index: number(member.snapshot_index),
            unsealed: reachable.then_some(member.unsealed),
            state_digest: hex::encode(&member.state_digest),
            record_count: number(member.record_count),
            audit_sequence: number(member.audit_head.map_or(0, |head| head.sequence)),
            log_bytes: number(member.log_bytes),
            version: member.version,
            newest_state_version: reachable.then_some(member.newest_state_version),
            divergence: member.divergence,
            settings_error: member.settings_error,
            disk_low: reachable.then_some(member.disk_low),
            copied: reachable.then_some(member.copied),
            frozen: reachable.then_some(member.frozen),
            lagging: reachable.then_some(member.lagging),
            unreachable_voters: member.unreachable_voters,
            faults: member.faults.into_iter().map(FaultView::from).collect(),
        }
    }
}

impl From<v1::GetStatusResponse> for StatusView {
    fn from(status: v1::GetStatusResponse) -> Self {
        let mut members: Vec<_> = status.members.into_iter().map(MemberView::from).collect();
        // A server that is down is listed once, and not again for each other server.
        let reachable: Vec<_> =
            members.iter().filter(|member| member.reachable).map(|member| member.node_id).collect();
        for member in &mut members {
            member.unreachable_voters.retain(|id| reachable.contains(id));
        }
        let voters = || members.iter().filter(|member| member.voter);
        let majority = voters().count() / 2 + 1;
        let serving = voters().filter(|member| member.is_serving()).count();
        let has_diverged = members.iter().any(|member| !member.divergence.is_empty());
        Self {
            cluster_id: status.cluster_id,
            answered_by: status.node_id,
            leader_id: status.leader_id,
            quorum: voters().filter(|member| member.reachable).count() >= majority,
            safe_to_stop: status.leader_id != 0 && serving > majority && !has_diverged,
            state_version: status.state_version,
            members,
            mass_recovery_until_ms: status.mass_recovery_until_ms,
            backups: status.backups.map(BackupView::from),
            syncs: status.syncs.into_iter().map(SyncView::from).collect(),
            certificates: status.certificates.into_iter().map(ExpiryView::from).collect(),
            restored: status.restored.map(|last| RestoredView {
                state_time_ms: last.state_time_ms,
                devices: last.devices,
                called: last.called,
                newer: last.newer,
                confirmed: last.confirmed,
                unplaced: last.unplaced,
            }),
        }
    }
}

impl StatusView {
    /// Returns the exit code for this cluster status: failed on divergence, unavailable without a
    /// leader or quorum, partial if anything needs attention, otherwise success.
    pub fn exit(&self) -> Exit {
        if self.members.iter().any(|member| !member.divergence.is_empty()) {
            Exit::Failed
        } else if self.leader_id == 0 || !self.quorum {
            Exit::Unavailable
        } else if !self.problems().is_empty() {
            Exit::Partial
        } else {
            Exit::Ok
        }
    }

    /// Describes the members whose state has diverged.
    pub fn diverged(&self) -> String {
        let diverged = self.members.iter().filter(|member| !member.divergence.is_empty());
        let names: Vec<_> = diverged
            .map(|member| format!("STATE DIVERGED: node {} {}", member.node_id, member.divergence))
            .collect();
        names.join("; ")
    }

    /// Explains why there is no leader, as far as the members' responses show.
    pub fn leaderless(&self) -> String {
        if self.quorum {
            return "there is no leader at the moment, although a majority of the voters answers: an election is under way; \
                    ask again in a few seconds"
                .to_owned();
        }
        let missing = self.members.iter().filter(|member| !member.reachable);
        let names: Vec<_> = missing.map(MemberView::unreachable).collect();
        let mut faults = self.members.iter().flat_map(|member| &member.faults);
        let advice = if faults.any(|fault| fault.component == Component::NameResolution.as_str()) {
            "name resolution is failing: see docs/troubleshoot/network.md"
        } else {
            "start these servers or repair the network (docs/troubleshoot/network.md); only if their disks are permanently lost, see docs/operate/restore.md"
        };
        format!(
            "there is no leader: no majority of the voters answers: {}; {advice}",
            names.join("; ")
        )
    }

    /// Describes the devices that wait for a group after a restore; `None` if there are none.
    fn unplaced_devices(&self) -> Option<String> {
        let count = self.restored.as_ref().map(|last| last.unplaced).filter(|count| *count > 0)?;
        Some(format!(
            "the restore has lost the groups of {count} devices, whose keys need an approval: add each of `holdfast device list --state unplaced` to a group"
        ))
    }

    /// Describes why no server may be stopped; `None` if any one server may be.
    pub fn stop_blockers(&self) -> Option<String> {
        let voters = self.members.iter().filter(|member| member.voter);
        let blockers = voters.flat_map(MemberView::impairments).chain(self.missing_redundancy());
        (!self.safe_to_stop).then(|| blockers.collect::<Vec<_>>().join("; "))
    }

    /// Describes a cluster with fewer than three voters; `None` for a larger cluster.
    fn missing_redundancy(&self) -> Option<String> {
        let voters = self.members.iter().filter(|member| member.voter).count();
        (voters < MIN_REDUNDANT_VOTERS).then(|| {
            format!(
                "the cluster has {voters} of the {MIN_REDUNDANT_VOTERS} voters that it needs to survive a failure: add a server with `holdfast cluster invite`"
            )
        })
    }

    /// Describes everything that needs an administrator's attention; empty if nothing does.
    pub fn problems(&self) -> String {
        let mut problems: Vec<_> = self.members.iter().flat_map(MemberView::problems).collect();
        problems.extend(self.missing_redundancy());
        problems.extend(self.unplaced_devices());
        problems.extend(self.backups.iter().filter_map(BackupView::fault));
        problems.extend(self.syncs.iter().filter_map(SyncView::fault));
        problems.extend(self.certificates.iter().filter_map(ExpiryView::fault));
        problems.join("; ")
    }
}

impl MemberView {
    /// Returns true if the member could take over from another server, even if a dependency fails.
    pub fn is_serving(&self) -> bool {
        self.impairments().is_empty()
    }

    /// Describes each reason why the member could not take over from another server.
    fn impairments(&self) -> Vec<String> {
        if !self.reachable {
            return vec![self.unreachable()];
        }
        let conditions = [
            (
                self.unsealed.map(|unsealed| !unsealed),
                "is sealed: it cannot decrypt keys; `holdfast root-key status` shows why, and whether it needs \
                 shares of the root key (`holdfast root-key unseal`) or its file (auto_unseal_key_file)",
            ),
            (self.disk_low, "is low on disk space and refuses writes: free some space"),
            (
                self.copied,
                "was started from a disk copy: it cannot vote until a leader has brought it up to date",
            ),
            (self.frozen, "is frozen for a disk copy"),
            (self.lagging, "is catching up, or has no contact with the leader"),
        ];
        let present = conditions.into_iter().filter(|(is_present, _)| *is_present == Some(true));
        let id = self.node_id;
        let cut_off = self.unreachable_voters.iter().map(|other| {
            format!("node {id} cannot reach node {other}: check the firewalls and the names for the peer port")
        });
        present.map(|(_, what)| format!("node {id} {what}")).chain(cut_off).collect()
    }

    /// Describes the member's impairments, and the faults with which it still serves.
    fn problems(&self) -> Vec<String> {
        let (id, mut problems) = (self.node_id, self.impairments());
        if !self.settings_error.is_empty() {
            problems.push(format!("node {id} can't apply {}", self.settings_error));
        }
        problems.extend(self.faults.iter().map(|FaultView { component, detail, duration_ms }| {
            format!(
                "node {id}: {component} has been failing for {} s: {detail}",
                duration_ms / 1000
            )
        }));
        problems
    }

    /// Returns the member's most important problem for the status table's error column; empty if
    /// there is none.
    pub fn fault(&self) -> &str {
        if !self.divergence.is_empty() {
            &self.divergence
        } else if self.disk_low == Some(true) && self.error.is_empty() {
            "disk low"
        } else if self.frozen == Some(true) && self.error.is_empty() {
            "frozen for a disk copy"
        } else if self.copied == Some(true) && self.error.is_empty() {
            "started from a disk copy"
        } else if self.lagging == Some(true) {
            "catching up"
        } else if !self.unreachable_voters.is_empty() {
            "cannot reach another server"
        } else if !self.settings_error.is_empty() {
            "settings not applied"
        } else if let Some(fault) = self.faults.first() {
            &fault.component
        } else {
            &self.error
        }
    }

    fn unreachable(&self) -> String {
        format!("node {} does not answer: {}", self.node_id, self.error)
    }
}

impl Show for StatusView {
    fn text_output(&self) -> TextOutput {
        let rows = self.members.iter().map(|member| {
            let number = |value: Option<u64>| value.map_or("-".to_owned(), |n| n.to_string());
            let known = |text: &str| if member.reachable { text } else { "-" }.to_owned();
            [
                member.node_id.to_string(),
                if member.reachable { member.role } else { "UNREACHABLE" }.to_owned(),
                if member.voter { "yes" } else { "no" }.to_owned(),
                member.client_address.clone(),
                number(member.term),
                number(member.last_log_index),
                number(member.applied_index),
                known(if member.unsealed == Some(true) { "yes" } else { "NO" }),
                known(member.state_digest.get(..12).unwrap_or_default()),
                known(&member.version),
                number(member.newest_state_version.map(u64::from)),
                dash(member.fault()),
            ]
        });
        let leader = if self.leader_id == 0 || !self.quorum {
            "none".to_owned()
        } else {
            self.leader_id.to_string()
        };
        let header = [
            "node",
            "role",
            "vote",
            "address",
            "term",
            "log",
            "applied",
            "unsealed",
            "digest",
            "version",
            "state up to",
            "error",
        ];
        let lifted = match self.mass_recovery_until_ms {
            0 => "in force".to_owned(),
            until => format!("LIFTED BY A MASS RECOVERY until {}", time(until)),
        };
        let facts = [
            ("cluster", dash(&self.cluster_id)),
            ("answered by node", self.answered_by.to_string()),
            ("leader", leader),
            ("majority", if self.quorum { "answers" } else { "DOES NOT ANSWER" }.to_owned()),
            ("safe to stop a server", if self.safe_to_stop { "yes" } else { "NO" }.to_owned()),
            ("state version", self.state_version.to_string()),
            ("disclosure quotas", lifted),
        ];
        let restored = self.restored.as_ref().map(|last| {
            let state = time(last.state_time_ms);
            let since = format!(
                "{} of {} devices have checked in since, and {} have sent a newer key",
                last.called, last.devices, last.newer
            );
            ("restored", format!("to the state of {state}; {since}"))
        });
        let syncs = self.syncs.iter().map(|sync| ("sync", sync.summary()));
        let due = self.certificates.iter().filter_map(|one| Some(("RENEW", one.summary()?)));
        let redundancy = self.missing_redundancy().map(|_| {
            ("redundancy", "NONE: with fewer than three voters, no server may fail".to_owned())
        });
        let facts = facts.into_iter().chain(redundancy).chain(restored).chain(syncs).chain(due);
        let facts = facts.chain(self.backups.iter().map(|backups| ("backups", backups.summary())));
        TextOutput::new().key_values(facts).line("").table(header, rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, reachable: bool) -> v1::MemberStatus {
        let node = v1::NodeSpec { node_id: id, ..Default::default() };
        let error = if reachable { "" } else { "connection refused" }.to_owned();
        let node = Some(node);
        let base = v1::MemberStatus { node, voter: true, reachable, error, ..Default::default() };
        v1::MemberStatus { unsealed: reachable, ..base }
    }

    #[test]
    fn an_unreachable_member_is_listed_with_its_error_and_makes_the_exit_code_partial() {
        let members = vec![member(1, true), member(2, false), member(3, true)];
        let status = v1::GetStatusResponse { leader_id: 1, members, ..Default::default() };
        let view = StatusView::from(status);
        assert_eq!(view.exit(), Exit::Partial);
        assert!(view.text_output().as_str().contains("connection refused"));
        let json = serde_json::to_value(&view).unwrap();
        assert_eq!(json["members"][1]["error"], "connection refused");
    }

    #[test]
    fn fewer_than_three_voters_are_shown_as_no_redundancy() {
        for (voters, warns) in [(1, true), (2, true), (3, false)] {
            let voter = |id| v1::MemberStatus { voter: id <= voters, ..member(id, true) };
            let members = (1..=3).map(voter).collect();
            let status = v1::GetStatusResponse { leader_id: 1, members, ..Default::default() };
            let view = StatusView::from(status);
            assert_eq!(
                view.text_output().as_str().contains("no server may fail"),
                warns,
                "{voters}"
            );
            assert_eq!(view.exit() == Exit::Partial, warns, "{voters}");
            assert_eq!(view.stop_blockers().is_some(), warns, "{voters}");
        }
    }

    #[test]
    fn only_conditions_that_keep_a_server_from_taking_over_forbid_a_stop() {
        let fault = v1::Fault { component: "mail_server".to_owned(), ..Default::default() };
        let healthy = || member(2, true);
        for (second, is_safe) in [
            (v1::MemberStatus { faults: vec![fault], ..healthy() }, true),
            (v1::MemberStatus { settings_error: "mail".to_owned(), ..healthy() }, true),
            (v1::MemberStatus { unsealed: false, ..healthy() }, false),
            (v1::MemberStatus { disk_low: true, ..healthy() }, false),
            (v1::MemberStatus { copied: true, ..healthy() }, false),
            (v1::MemberStatus { frozen: true, ..healthy() }, false),
            (v1::MemberStatus { lagging: true, ..healthy() }, false),
            (v1::MemberStatus { unreachable_voters: vec![3], ..healthy() }, false),
            (member(2, false), false),
        ] {
            let members = vec![member(1, true), second, member(3, true)];
            let status = v1::GetStatusResponse { leader_id: 1, members, ..Default::default() };
            let view = StatusView::from(status);
            assert_eq!(view.exit(), Exit::Partial, "{view:?}");
            let names_node = view.stop_blockers().map(|why| why.starts_with("node 2"));
            assert_eq!(names_node, (!is_safe).then_some(true), "{view:?}");
        }
    }

    #[test]
    fn a_due_certificate_is_listed_and_needs_attention_unless_it_is_a_users() {
        use v1::CertificateKind::{Portal, User};
        for (kind, exit) in [(User, Exit::Ok), (Portal, Exit::Partial)] {
            let due = v1::CertificateExpiry {
                kind: kind.into(),
                renewal_due: true,
                ..Default::default()
            };
            let view = StatusView::from(v1::GetStatusResponse {
                leader_id: 1,
                members: (1..=3).map(|id| member(id, true)).collect(),
                certificates: vec![due],
                ..Default::default()
            });
            assert_eq!((view.exit(), view.stop_blockers()), (exit, None));
            assert!(view.text_output().as_str().contains("RENEW"));
        }
    }

    #[test]
    fn a_state_that_differs_is_named_and_makes_the_exit_code_failed() {
        let mut members = vec![member(1, true), member(2, true), member(3, false)];
        members[1].divergence = "differs from node 1 at log index 1024".to_owned();
        let status = v1::GetStatusResponse { leader_id: 1, members, ..Default::default() };
        let view = StatusView::from(status);
        assert_eq!(view.exit(), Exit::Failed);
        assert!(view.diverged().contains("node 2 differs from node 1"), "{}", view.diverged());
        assert!(view.text_output().as_str().contains("log index 1024"));
    }

    #[test]
    fn without_a_leader_or_a_majority_the_exit_code_is_unavailable() {
        for (leader_id, second) in [(0, true), (1, false)] {
            let members = vec![member(1, true), member(2, second), member(3, false)];
            let status = v1::GetStatusResponse { leader_id, members, ..Default::default() };
            assert_eq!(StatusView::from(status).exit(), Exit::Unavailable);
        }
    }

    #[test]
    fn unreachable_member_has_null_status_fields() {
        let members = vec![member(1, true), member(2, false), member(3, true)];
        let status = v1::GetStatusResponse { leader_id: 1, members, ..Default::default() };
        let json = serde_json::to_value(StatusView::from(status)).unwrap();
        for fact in ["term", "applied_index", "unsealed", "disk_low", "audit_sequence"] {
            assert!(json["members"][1][fact].is_null(), "{fact}: {json}");
            assert!(!json["members"][0][fact].is_null(), "{fact}: {json}");
        }
    }

    #[test]
    fn a_sealed_member_and_one_short_of_disk_are_named_and_make_the_exit_code_partial() {
        let mut members = vec![member(1, true), member(2, true), member(3, true)];
        members[1].unsealed = false;
        members[2].disk_low = true;
        let status = v1::GetStatusResponse { leader_id: 1, members, ..Default::default() };
        let view = StatusView::from(status);
        assert_eq!(view.exit(), Exit::Partial);
        let problems = view.problems();
        assert!(
            problems.contains("node 2 is sealed") && problems.contains("root key"),
            "{problems}"
        );
        assert!(problems.contains("node 3 is low on disk space"), "{problems}");
        assert!(!problems.contains("node 1"), "{problems}");
    }

    #[test]
    fn a_member_that_started_from_a_disk_copy_is_named_and_makes_the_exit_code_partial() {
        let mut members = vec![member(1, true), member(2, true), member(3, true)];
        members[1].copied = true;
        let status = v1::GetStatusResponse { leader_id: 1, members, ..Default::default() };
        let view = StatusView::from(status);
        assert_eq!(view.exit(), Exit::Partial);
        assert!(view.problems().contains("node 2 was started from a disk copy"));
        assert!(view.text_output().as_str().contains("started from a disk copy"));
    }

    #[test]
    fn a_mass_recovery_is_shown_while_it_lasts() {
        for (until_ms, expected) in
            [(0, "in force"), (1_700_000_000_000, "LIFTED BY A MASS RECOVERY")]
        {
            let status =
                v1::GetStatusResponse { mass_recovery_until_ms: until_ms, ..Default::default() };
            let view = StatusView::from(status);
            assert!(
                view.text_output().as_str().contains(expected),
                "{}",
                view.text_output().as_str()
            );
        }
    }

    #[test]
    fn state_version_and_each_members_version_are_shown() {
        let mut members = vec![member(1, true), member(2, false)];
        members[0].version = "0.2.0".to_owned();
        members[0].newest_state_version = 8;
        let status = v1::GetStatusResponse { state_version: 7, members, ..Default::default() };
        let view = StatusView::from(status);
        let json = serde_json::to_value(&view).unwrap();
        assert_eq!(json["state_version"], 7);
        assert_eq!(json["members"][0]["newest_state_version"], 8);
        assert!(json["members"][1]["newest_state_version"].is_null(), "{json}");
        let output = view.text_output();
        let line = output.as_str().lines().find(|line| line.contains("0.2.0")).unwrap();
        assert!(line.contains(" 8 "), "{line}");
    }

    #[test]
    fn election_is_distinguished_from_a_lost_majority() {
        for (second, expected, other) in
            [(true, "an election is under way", "no majority"), (false, "no majority", "election")]
        {
            let members = vec![member(1, true), member(2, second), member(3, false)];
            let status = v1::GetStatusResponse { leader_id: 0, members, ..Default::default() };
            let text = StatusView::from(status).leaderless();
            assert!(text.contains(expected) && !text.contains(other), "{text}");
        }
    }
}
