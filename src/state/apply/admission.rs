//! The admission of a new server by `holdfast cluster invite`.

use holdfast_core::domain::{DenialSubject, Fingerprint, NodeId, Right, Text};

use super::facts::words;
use super::{Batch, Context, Ruled};
use crate::records::Denial;
use crate::{Accepted, Rejection, Store};

impl<S: Store> Batch<'_, S> {
    /// Permits the handover of a certificate and the root key to a new server, and records it.
    ///
    /// The same log entry denies the certificate. The inviting process allows it once the server
    /// is a member, so an inviter that is killed leaves no usable certificate behind.
    pub(super) fn admit_node(
        &mut self,
        context: &Context<'_>,
        node: NodeId,
        host: &Text,
        certificate: Fingerprint,
    ) -> Ruled<Accepted> {
        // These checks apply to retries too, because every accepted answer releases the root key.
        self.permitted(context, Right::ChangeCluster)?;
        if self.heads.sealed {
            return Err(Rejection::Sealed.into());
        }
        if self.heads.members.contains(&node) || self.heads.removed.contains(&node) {
            return Err(Rejection::NodeIdUsed(self.heads.free_node_id().get()).into());
        }
        if self.recall(context)?.is_none() {
            let reason = words(format!("node {node} at {host} was invited and has not joined"));
            let subject = DenialSubject::Certificate(certificate);
            self.add_denial(context, &subject, &reason, Some(node))?;
        }
        self.note(context, Right::ChangeCluster)
    }

    /// Returns whether lifting `denial` is the last step of the actor's own invitation. That step
    /// does not wait under the loosening rule: the certificate was valid until this actor had it
    /// denied, so lifting the denial overrules nobody.
    pub(super) fn completes_admission(&self, context: &Context<'_>, denial: &Denial) -> bool {
        denial.denied_by == context.command.actor
            && denial.joining_node.is_some_and(|node| self.heads.members.contains(&node))
    }
}
