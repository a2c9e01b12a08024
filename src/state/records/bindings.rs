//! The bindings with which volumes unlock in the network.

use std::collections::BTreeSet;
use std::net::IpAddr;

use holdfast_core::domain::{
    AuditOutcome, BindingId, BindingStatus, NodeId, PresentedCertificate, Text, Timestamp,
    UnlockMethod, limits,
};

use crate::bounds::MAX_REACHED_SERVERS;
use crate::{BindingKey, StateMeta, Volume};

/// A binding of one volume of one device. It contains no secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkBinding {
    pub key: BindingKey,
    pub created_at: Timestamp,
    /// The certificate with which the agent has requested the binding.
    pub certificate: Option<PresentedCertificate>,
    pub status: BindingStatus,
    /// The agent's explanation of the status. For a ready binding, it names unreachable servers.
    pub cause: Text,
    /// When the binding stops working because the volume's recovery key was disclosed.
    pub expires_at: Option<Timestamp>,
    /// When the binding was revoked, which is permanent.
    pub revoked_at: Option<Timestamp>,
    /// The audited requests whose audit records later requests may share, and the last answered
    /// request, oldest first.
    pub(crate) requests: Vec<AuditedRequest>,
    /// The servers that the binding is known to reach, oldest first: those whose addresses the
    /// agent was given for it, and those that have answered it since.
    pub(crate) servers: Vec<UnlockAddress>,
}

/// A request for the exchange that has an audit record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditedRequest {
    pub at: Timestamp,
    /// The cluster's verified time, which also advances on a server whose clock is behind.
    pub(crate) verified_ms: u64,
    /// The source address of the request.
    pub address: Option<IpAddr>,
    pub outcome: AuditOutcome,
    /// The number of the audit record.
    pub audit_sequence: u64,
}

impl AuditedRequest {
    /// Returns true while further requests with the same outcome can share the audit record.
    pub(crate) fn is_recent(&self, meta: &StateMeta) -> bool {
        let window_ms = if self.outcome == AuditOutcome::Ok {
            limits::UNLOCK_ANSWER_WINDOW_MS
        } else {
            limits::UNLOCK_REFUSAL_WINDOW_MS
        };
        self.is_younger_than(window_ms, meta)
    }

    /// Returns true if less than `window_ms` has passed, by the clock and in verified time.
    pub(crate) fn is_younger_than(&self, window_ms: u64, meta: &StateMeta) -> bool {
        meta.time.as_millis().abs_diff(self.at.as_millis()) < window_ms
            && meta.verified_ms().abs_diff(self.verified_ms) < window_ms
    }
}

impl NetworkBinding {
    /// Returns the last audited request that was answered. Later requests may have shared its
    /// record, or that of another binding: see [`limits::MAX_UNLOCK_RECORDS`].
    pub fn last_answer(&self) -> Option<&AuditedRequest> {
        self.requests.iter().rfind(|request| request.outcome == AuditOutcome::Ok)
    }

    /// Records that a request has reached `server`. The volume's header does not change when a
    /// server is replaced at the same IP address, so only a request shows that the binding reaches
    /// the new server.
    pub(crate) fn record_reached_server(&mut self, server: UnlockAddress) {
        self.servers.retain(|other| other.node != server.node);
        self.servers.push(server);

        if self.servers.len() > MAX_REACHED_SERVERS {
            self.servers.remove(0);
        }
    }
}

impl Volume {
    /// Returns the unlock methods for the policy and the reports. The agent does not report this
    /// cluster's bindings, so that they can be distinguished from those of other servers.
    pub fn unlock_methods(&self) -> BTreeSet<UnlockMethod> {
        let mut methods: BTreeSet<_> =
            self.compliance.iter().flat_map(|(report, _)| &report.unlocks).copied().collect();
        if self.is_bound {
            methods.insert(UnlockMethod::Network);
        }
        methods
    }
}

/// The bindings of a device, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DeviceBindings {
    pub(crate) bindings: Vec<NetworkBinding>,
}

impl DeviceBindings {
    pub(crate) fn get(&self, id: BindingId) -> Option<&NetworkBinding> {
        self.bindings.iter().find(|binding| binding.key.id == id)
    }

    pub(crate) fn get_mut(&mut self, id: BindingId) -> Option<&mut NetworkBinding> {
        self.bindings.iter_mut().find(|binding| binding.key.id == id)
    }
}

/// The address at which a server answers requests for network unlock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnlockAddress {
    pub node: NodeId,
    /// The address as `host:port`.
    pub address: Text,
}

/// The published addresses, ordered by node id.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct UnlockAddresses {
    pub(crate) servers: Vec<UnlockAddress>,
}
