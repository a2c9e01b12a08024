//! The readiness check: whether the node can serve requests, and if not, why.

use std::sync::Arc;

use holdfast_client::console::time;
use holdfast_core::crypto::Leaf;
use holdfast_core::domain::Expiry;
use tokio::sync::watch;

use holdfast_service::{Context, Sealing, ServiceError};

/// Readiness checker for one node.
#[derive(Clone)]
pub(super) struct Readiness {
    pub(super) context: Arc<Context>,
    pub(super) sealing: Arc<Sealing>,
    /// Set once shutdown has been requested.
    pub(super) stopping: watch::Receiver<bool>,
    /// The node's current certificate.
    pub(super) certificate: watch::Receiver<Leaf>,
}

impl Readiness {
    /// Checks that the node can serve requests: it is not shutting down, its certificate has not
    /// expired, it has a leader and recent contact with a quorum, and it has finished starting.
    pub(super) fn check(&self) -> Result<(), String> {
        if self.stopping() {
            return Err("stopping: finishing open requests, accepting no new ones".to_owned());
        }

        let end = self.expiry().not_after;
        let now = self.context.now();
        if end < now {
            return Err(format!(
                "this server's certificate expired at {}, and its clock shows {}: its log has the \
                 reason if a renewal failed",
                time(end.as_millis()),
                time(now.as_millis())
            ));
        }

        let node = self.context.consensus();
        if !node.initialized() {
            let reason = node
                .rejection_reason()
                .unwrap_or_else(|| "not initialised: the node is in no cluster yet".to_owned());
            return Err(reason);
        }
        if !node.knows_leader() {
            let reason =
                node.rejection_reason().map(|reason| format!("; {reason}")).unwrap_or_default();
            return Err(format!("no leader is known{reason}"));
        }

        if node.freshness().age > node.freshness_window() {
            let age = node.time_since_quorum_contact();
            return Err(ServiceError::NoQuorumContact { age }.to_string());
        }
        if node.metrics().clock_refuses_writes {
            return Err("this server's clock is far ahead of the other servers' clocks".to_owned());
        }

        self.check_started()
    }

    /// Checks that the node has finished starting: it has caught up with the log, tried to unseal,
    /// and compared its checkpoints. A node that stays sealed still becomes ready, because it
    /// accepts escrows.
    fn check_started(&self) -> Result<(), String> {
        let node = self.context.consensus();
        if node.is_catching_up() {
            let applied = node.freshness().applied_index;
            let last = node.metrics().last_log_index;
            Err(format!("catching up: {applied} of {last} received log entries are applied"))
        } else if self.sealing.is_unsealing() {
            Err("starting: the root key is not available yet".to_owned())
        } else if self.context.is_comparing_checkpoints() && self.context.chain_conflict().is_none()
        {
            Err("starting: comparing the audit log with the stored checkpoints".to_owned())
        } else {
            Ok(())
        }
    }

    fn expiry(&self) -> Expiry {
        let certificate = self.certificate.borrow();
        Expiry::of_leaf(certificate.not_before, certificate.not_after)
    }

    /// Returns whether shutdown has been requested.
    pub(super) fn stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// Returns warnings for `/readyz` about conditions that do not affect readiness: a sealed
    /// server, low disk space, a conflict between the audit log and a checkpoint, or a certificate
    /// that expires soon.
    pub(super) fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if let Some(reason) = self.sealing.lacks_keys_because() {
            notes.push(format!("sealed: {reason}"));
        }
        if self.context.consensus().metrics().disk_low {
            notes.push("too little disk space is left: writes are refused".to_owned());
        }
        if let Some(conflict) = self.context.chain_conflict() {
            notes.push(format!("the audit log conflicts with a signed checkpoint: {conflict}"));
        }

        let expiry = self.expiry();
        if expiry.is_due(self.context.now()) {
            let end = time(expiry.not_after.as_millis());
            notes.push(format!("this server's certificate expires at {end}"));
        }

        notes
    }
}
