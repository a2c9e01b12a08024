//! The status of one cluster member.

use std::collections::BTreeMap;

use holdfast_core::wording::server;
use holdfast_proto::v1;
use serde::Serialize;

/// The output form of one cluster member's status. For an unreachable member, only its
/// configuration is known.
#[derive(Debug, Serialize)]
pub struct MemberView {
    pub node_id: u64,
    pub(super) client_address: String,
    peer_address: String,
    incarnation: String,
    pub(super) voter: bool,
    pub reachable: bool,
    error: String,
    pub role: &'static str,
    pub(super) term: Option<u64>,
    pub(super) last_log_index: Option<u64>,
    pub(super) applied_index: Option<u64>,
    snapshot_index: Option<u64>,
    pub unsealed: Option<bool>,
    /// Where the member obtains the root key when it starts.
    pub root_key_source: &'static str,
    pub(super) state_digest: String,
    record_count: Option<u64>,
    audit_sequence: Option<u64>,
    log_bytes: Option<u64>,
    pub version: String,
    pub(super) newest_state_version: Option<u32>,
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
}

impl MemberView {
    /// Returns the member's id with its host, as in `3 (keys3.example.org)`.
    pub fn label(&self) -> String {
        server(self.node_id, &self.client_address)
    }
}

/// Returns the client address of each member, by its id.
pub fn server_addresses(members: &[v1::MemberStatus]) -> BTreeMap<u64, String> {
    members
        .iter()
        .filter_map(|member| member.node.as_ref())
        .map(|node| (node.node_id, node.client_address.clone()))
        .collect()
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
        let root_key_source = super::custody::source_name(member.root_key_source());
        let node = member.node.unwrap_or_default();
        let reachable = member.reachable;
        let if_reachable = |value: u64| reachable.then_some(value);

        Self {
            node_id: node.node_id,
            client_address: node.client_address,
            peer_address: node.peer_address,
            incarnation: member.incarnation,
            voter: member.voter,
            reachable,
            error: member.error,
            role,
            term: if_reachable(member.term),
            last_log_index: if_reachable(member.last_log_index),
            applied_index: if_reachable(member.applied_index),
            snapshot_index: if_reachable(member.snapshot_index),
            unsealed: reachable.then_some(member.unsealed),
            root_key_source,
            state_digest: hex::encode(&member.state_digest),
            record_count: if_reachable(member.record_count),
            audit_sequence: if_reachable(member.audit_head.map_or(0, |head| head.sequence)),
            log_bytes: if_reachable(member.log_bytes),
            version: member.version,
            newest_state_version: reachable.then_some(member.newest_state_version),
            divergence: member.divergence,
            settings_error: member.settings_error,
            disk_low: reachable.then_some(member.disk_low),
            copied: reachable.then_some(member.copied),
            frozen: reachable.then_some(member.frozen),
            lagging: reachable.then_some(member.lagging),
        }
    }
}
