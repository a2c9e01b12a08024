//! The admission of a new server by `holdfast cluster invite`.

use holdfast_core::domain::{DenialSubject, Fingerprint, NodeId, Right, Text};

use crate::apply::{Batch, Context, RuleResult};
use crate::query::read_record;
use crate::records::{Denial, keys};
use crate::{Accepted, Rejection, StoreError, Table};

impl Batch<'_> {
    /// Permits the handover of a certificate and the root key to a new server, and records it.
    ///
    /// The same log entry puts the certificate on the deny-list. The inviting process lifts the
    /// denial once the server is a member. If that process is killed earlier, the certificate stays
    /// unusable.
    pub(in crate::apply) fn admit_node(
        &mut self,
        context: &Context<'_>,
        node: NodeId,
        certificate: Fingerprint,
    ) -> RuleResult<Accepted> {
        // These checks apply to retries too, because every accepted response releases the root key.
        self.authorize(context, Right::ChangeCluster)?;
        if self.meta.sealed {
            return Err(Rejection::Sealed.into());
        }
        if self.meta.members.contains(&node) || self.meta.removed.contains(&node) {
            return Err(Rejection::NodeIdUsed(self.meta.free_node_id().get()).into());
        }

        if self.earlier_request(context)?.is_none() {
            let subject = DenialSubject::Certificate(certificate);
            self.add_denial(context, &subject, &Text::default(), Some(node))?;
        }

        self.audit_external_action(context, Right::ChangeCluster)
    }

    /// Returns whether lifting a denial is the last step of the actor's own invitation. That step
    /// needs no second administrator: the certificate was valid until this actor had it
    /// denied, so lifting the denial overrules no other administrator.
    pub(in crate::apply) fn completes_admission(
        &self,
        context: &Context<'_>,
        subject: &DenialSubject,
    ) -> Result<bool, StoreError> {
        let denial: Option<Denial> =
            read_record(&self.txn, Table::Denials, &keys::denial(subject))?;
        Ok(denial.is_some_and(|denial| {
            denial.denied_by == context.command.actor
                && denial.joining_node.is_some_and(|node| self.meta.members.contains(&node))
        }))
    }
}
