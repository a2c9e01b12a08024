//! The deny-list as this node has applied it: asked for every call, and watched for those that are open; and tokens that are
//! refused.

use std::net::IpAddr;

use holdfast_auth::{Caller, Denied, Permit, TokenError};
use holdfast_core::domain::{Actor, DenialSubject, NodeId, OidcSubject, RequestId, Text};
use holdfast_replication::raft::{MemberStatus, RaftError};
use holdfast_state::{CommandBody, query};
use tokio::sync::watch;

use super::{Changed, Context, ServiceError};

/// What was refused, in audit records, if it was a token: its call was not looked at.
const TOKEN: &str = "AccessToken";

impl Context {
    /// Refuses a caller that is on the deny-list, or whose certificate is. The refusal is counted, to be recorded later.
    ///
    /// # Errors
    /// [`ServiceError::Denied`], or a local fault.
    pub fn refuse_denied(&self, caller: &Caller, what: &'static str) -> Result<(), ServiceError> {
        self.check_denied(caller).inspect_err(|error| {
            if let ServiceError::Denied(denied) = error {
                self.count_denied(caller.origin(), what, denied.reason);
            }
        })
    }

    /// The same, not counted: for who asks twice about one call.
    ///
    /// # Errors
    /// As [`Context::refuse_denied`].
    pub fn check_denied(&self, caller: &Caller) -> Result<(), ServiceError> {
        if let (0, _) = self.consensus().denials() {
            return Ok(());
        }
        let view = self.consensus().view();
        match query::denial_of(view, caller.actor(), caller.certificate())? {
            None => Ok(()),
            Some(entry) => Err(ServiceError::Denied(Denied::by_list(caller.actor(), &entry))),
        }
    }

    /// Denies an identity or a certificate, unless no majority would be left that answers.
    ///
    /// # Errors
    /// If it was refused, or nobody knows whether it was done.
    pub async fn deny(
        &self,
        permit: &Permit,
        request_id: RequestId,
        subject: DenialSubject,
        reason: Text,
    ) -> Result<Changed, ServiceError> {
        if let DenialSubject::Identity(Actor::Node(node)) = subject {
            self.check_majority_without(node).await?;
        }
        self.change(permit, request_id, CommandBody::Deny { subject, reason }).await
    }

    /// Nobody answers a node that is denied. If the others were no majority then, nothing could be written any more, the end of the denial neither.
    async fn check_majority_without(&self, node: NodeId) -> Result<(), ServiceError> {
        let members = self.consensus().statuses(true).await.members;
        let voters: Vec<_> = members.iter().filter(|status| status.voter).collect();
        let (own, others): (Vec<_>, Vec<_>) =
            voters.iter().partition::<Vec<&&MemberStatus>, _>(|status| status.member.id == node);
        let silent: Vec<_> = others.iter().filter(|status| status.answer.is_err()).collect();
        if own.is_empty() || others.len() - silent.len() > voters.len() / 2 {
            return Ok(());
        }
        for status in &silent {
            // The second one is refused by the state, whose reason says more.
            let actor = Actor::Node(status.member.id);
            if query::denial_of(self.consensus().view(), &actor, None)?.is_some() {
                return Ok(());
            }
        }
        let silent = silent.first().map_or_else(
            || "there are too few voters".to_owned(),
            |status| format!("node {} does not", status.member.id),
        );
        Err(RaftError::Membership(format!(
            "no majority would be left that answers: {silent}. Bring another one back, or add one, first; or close the peer port to node {node}"
        ))
        .into())
    }

    /// Counts a token that was refused: in the name of whom it proves, or in this node's own if it proves nobody.
    pub fn count_token(
        &self,
        (proven, address): (Option<OidcSubject>, Option<IpAddr>),
        error: &TokenError,
    ) {
        match proven.map(Actor::Oidc) {
            Some(person) => self.count_denied((&person, address), TOKEN, error.reason()),
            None => self.count_stranger(address, TOKEN, error.reason()),
        }
    }

    /// Looks whether the deny-list has changed since the last time, or the CAs, which were `replaced` so often, and tells those who wait
    /// for that.
    pub fn refresh_denials(&self, replaced: u64) {
        let changes = (self.consensus().denials().1, replaced);
        self.denials.send_if_modified(|known| std::mem::replace(known, changes) != changes);
    }

    /// Tells when the deny-list or the CAs have changed, as far as [`Context::refresh_denials`] has looked.
    pub fn denial_changes(&self) -> watch::Receiver<(u64, u64)> {
        self.denials.subscribe()
    }
}
