//! The audit record that precedes the handover of the root key to a new server.

use holdfast_auth::Permit;
use holdfast_core::domain::{AuditAction, AuditOutcome, RequestId};
use holdfast_state::{CommandBody, Position};

use crate::{Context, ServiceError};

impl Context {
    /// Commits the [`CommandBody::AdmitNode`] that audits the admission of a new server, and
    /// returns its log position.
    ///
    /// The caller releases the root key after this call, so the same conditions apply as for a
    /// disclosure: the record must be in this node's own audit log, and that log must match its
    /// checkpoints.
    ///
    /// # Errors
    /// Fails if the cluster is sealed, the node id was already used, or the audit log conflicts
    /// with a checkpoint.
    pub async fn admit_node(
        &self,
        permit: &Permit,
        request_id: RequestId,
        command: CommandBody,
    ) -> Result<Position, ServiceError> {
        self.check_chain()?;

        let before = self.state_meta()?.audit.sequence;
        let answer = self.propose(permit, request_id, command).await?;
        self.wait_applied(answer.position).await?;

        self.check_recorded_since(before, |record| {
            record.action == AuditAction::NodeAdmit
                && matches!(record.outcome, AuditOutcome::Ok | AuditOutcome::Repeated)
                && record.actor.as_ref() == Some(permit.actor())
                && record.request_id == Some(request_id)
        })?;
        Ok(answer.position)
    }
}
