//! The locally applied deny-list, which is checked for every call and watched on behalf of calls in
//! progress. Also counts rejected access tokens.

use std::net::IpAddr;

use holdfast_auth::{Caller, Denied, Operation, Permit, TokenError};
use holdfast_core::domain::{Actor, DenialSubject, NodeId, OidcSubject, RequestId, Text};
use holdfast_replication::raft::{MemberStatus, RaftError};
use holdfast_state::{CommandBody, query};
use tokio::sync::watch;

use crate::{Context, DenialChanges, Removal, ServiceError};

/// The operation name in the audit record of a rejected token. The real operation is unknown,
/// because the call was never examined.
const TOKEN_OPERATION: &str = "AccessToken";

impl Context {
    /// Refuses a caller whose identity or certificate is on the deny-list. The refusal is counted
    /// and audited later.
    pub fn refuse_denied(
        &self,
        caller: &Caller,
        operation: &'static str,
    ) -> Result<(), ServiceError> {
        self.check_denied(caller).inspect_err(|error| {
            if let ServiceError::Denied(denied) = error {
                self.count_denied(caller.origin(), operation, denied.reason);
            }
        })
    }

    /// Refuses a caller that is on the deny-list, but unlike [`Context::refuse_denied`] does not
    /// count the refusal. For code that checks the same call twice.
    pub fn check_denied(&self, caller: &Caller) -> Result<(), ServiceError> {
        if self.consensus().denials().entries == 0 {
            return Ok(());
        }

        let view = self.consensus().state_store();
        let mut entry = query::denial_of(view, caller.actor(), caller.certificate())?;
        if entry.is_none()
            && let Some(renewal) = caller.renewal()
        {
            entry = query::denial_of(view, caller.actor(), Some(renewal.into()))?;
        }

        match entry {
            None => Ok(()),
            Some(entry) => Err(ServiceError::Denied(Denied::by_deny_list(caller.actor(), &entry))),
        }
    }

    /// Returns true if the deny-list does not apply to a call, because a device makes one of the
    /// calls of remote lock. A denied certificate may be a stolen copy, and stays refused.
    pub fn is_exempt_from_denial(
        &self,
        caller: &Caller,
        operation: Operation,
    ) -> Result<bool, ServiceError> {
        if !operation.is_for_lost_devices() || !matches!(caller.actor(), Actor::Agent(_)) {
            return Ok(false);
        }
        let store = self.consensus().state_store();
        Ok(query::certificate_denial(store, caller.certificate())?.is_none())
    }

    /// Adds an identity or a certificate to the deny-list, unless that would leave no responsive
    /// majority.
    pub async fn deny(
        &self,
        permit: &Permit,
        request_id: RequestId,
        subject: DenialSubject,
        reason: Text,
    ) -> Result<Removal, ServiceError> {
        if let DenialSubject::Identity(Actor::Node(node)) = subject {
            self.check_majority_without(node).await?;
        }
        self.propose_removal(permit, request_id, CommandBody::Deny { subject, reason }).await
    }

    /// Checks that a responsive majority remains without `node`. The members stop responding to a
    /// denied node. If the others are no majority, nothing can be committed any more, not even the
    /// removal of the denial.
    async fn check_majority_without(&self, node: NodeId) -> Result<(), ServiceError> {
        let query_members = true;
        let members = self.consensus().statuses(query_members).await.members;
        let voters: Vec<_> = members.iter().filter(|status| status.voter).collect();
        let is_voter = voters.iter().any(|status| status.member.id == node);
        let others: Vec<&MemberStatus> =
            voters.iter().copied().filter(|status| status.member.id != node).collect();

        let unresponsive: Vec<_> = others.iter().filter(|status| status.report.is_err()).collect();
        let keeps_majority = others.len() - unresponsive.len() > voters.len() / 2;
        if !is_voter || keeps_majority {
            return Ok(());
        }

        for status in &unresponsive {
            // If an unresponsive node is already denied, let the command through. The state machine
            // rejects the denial of a second node, and gives a more informative reason.
            let actor = Actor::Node(status.member.id);
            if query::denial_of(self.consensus().state_store(), &actor, None)?.is_some() {
                return Ok(());
            }
        }

        let unresponsive = match unresponsive.first() {
            Some(status) => format!("node {} does not", status.member.id),
            None => "there are too few voters".to_owned(),
        };
        Err(RaftError::Membership(format!(
            "no majority would be left that answers: {unresponsive}. Bring another one back, or \
             add one, first; or close the peer port to node {node}"
        ))
        .into())
    }

    /// Counts a rejected access token for later auditing. The refusal is attributed to the token's
    /// user, or to this node if the token authenticates no user.
    pub fn count_rejected_token(
        &self,
        subject: Option<OidcSubject>,
        address: Option<IpAddr>,
        error: &TokenError,
    ) {
        match subject.map(Actor::Oidc) {
            Some(person) => self.count_denied((&person, address), TOKEN_OPERATION, error.reason()),
            None => self.count_unauthenticated(address, TOKEN_OPERATION, error.reason()),
        }
    }

    /// Returns the error for a call that a proxy for devices must not carry, and counts the refusal
    /// for later auditing. `caller` is the holder of the connection's certificate, if any.
    pub fn refuse_proxied(&self, caller: Option<&Caller>, address: IpAddr) -> ServiceError {
        let operation = "ProxiedCall";
        let reason = "PROXY_FOR_DEVICES";
        match caller {
            Some(caller) => self.count_denied(caller.origin(), operation, reason),
            None => self.count_unauthenticated(Some(address), operation, reason),
        }

        let message = "this address is a proxy for devices, which serves no users: connect to the \
             servers' own addresses";
        Denied::new(reason, message.to_owned()).into()
    }

    /// Notifies subscribers if the deny-list or the CAs have changed since the last call.
    /// `replaced` is the number of times that the CAs have been replaced.
    pub fn refresh_denials(&self, replaced: u64) {
        let deny_list = self.consensus().denials().changes;
        let changes = DenialChanges { deny_list, authorities: replaced };
        self.denials.send_if_modified(|current| {
            let is_changed = *current != changes;
            *current = changes;
            is_changed
        });
    }

    /// Subscribes to the changes of the deny-list or the CAs that [`Context::refresh_denials`]
    /// detects.
    pub fn denial_changes(&self) -> watch::Receiver<DenialChanges> {
        self.denials.subscribe()
    }
}
