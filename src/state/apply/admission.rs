//! The admission of a new server by `holdfast cluster invite`.

use super::facts::words;
use super::{Batch, Context, Ruled};
use crate::domain::{DenialSubject, Fingerprint, NodeId, Right, Text};
use crate::state::{Accepted, Rejection, Store};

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
            self.add_denial(context, &DenialSubject::Certificate(certificate), &reason)?;
        }
        self.note(context, Right::ChangeCluster)
    }
}
