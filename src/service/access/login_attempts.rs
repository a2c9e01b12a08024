//! Limits on password logins. The attempts for each account are counted in the replicated state.
//! The failures of each client address are counted only in this server's memory, because anybody
//! can choose addresses and could otherwise fill the log.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use holdfast_auth::directory::{Account, Lockout};
use holdfast_auth::{Caller, Permit};
use holdfast_core::domain::RequestId;
use holdfast_core::slots::origin;
use holdfast_state::{Accepted, CommandBody, LoginAttempt, query};

use super::sessions::LOGIN_OPERATION;
use crate::context::new_request_id;
use crate::proposing::rate_limit::{RateLimitKey, Reservation};
use crate::{Context, ServiceError};

/// The operation name in audit records of logins that the self-service port has refused.
const SELF_SERVICE_LOGIN_OPERATION: &str = "SelfServiceLogin";

/// A login that counts as a failure of its client address unless it is refunded.
#[must_use]
pub struct FailureReservation<'a>(Reservation<'a>);

impl FailureReservation<'_> {
    /// Stops counting the login, because it was not a wrong guess.
    pub fn refund(self) {
        self.0.refund();
    }
}

/// For each port of the portal, whether it currently refuses to send an account's passwords to a
/// domain controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PausedPorts {
    pub internal: bool,
    pub self_service: bool,
}

impl Context {
    /// Counts a login as a failure of its address in advance, so that concurrent guesses cannot
    /// exceed the limit.
    ///
    /// # Errors
    /// Returns the time until the address may try again at this port.
    pub fn reserve_login_failure(
        &self,
        remote: SocketAddr,
        is_self_service: bool,
    ) -> Result<FailureReservation<'_>, Duration> {
        let key = RateLimitKey::LoginFailures { address: origin(remote), is_self_service };
        self.login_failure_limiter.reserve(key).map(FailureReservation)
    }

    /// Returns the login attempt to count for `account`, or `None` if the local state or the domain
    /// controller's lockout permits no further attempt.
    fn admitted_attempt(
        &self,
        account: &Account,
        is_self_service: bool,
    ) -> Result<Option<LoginAttempt>, ServiceError> {
        let Lockout { limit, domain_count, domain_limit, reserve, window_ms, .. } = account.lockout;
        let attempt = LoginAttempt {
            login: account.caller.actor().clone(),
            is_self_service,
            limit,
            domain_count,
            domain_limit,
            reserve,
            window_ms,
        };

        let store = self.consensus().state_store();
        let now = self.cluster_time();
        let is_admitted =
            !account.lockout.is_exhausted && query::admits_login_attempt(store, &attempt, now)?;
        Ok(is_admitted.then_some(attempt))
    }

    /// Counts a password for `account` on all servers, before it is sent to a domain controller.
    /// Returns false if the password must not be sent.
    pub async fn count_login_attempt(
        &self,
        account: &Account,
        is_self_service: bool,
    ) -> Result<bool, ServiceError> {
        // Check the local state before proposing. Anybody can send passwords, so attempts beyond
        // the limit must not fill the log.
        let Some(attempt) = self.admitted_attempt(account, is_self_service)? else {
            return Ok(false);
        };

        let body = CommandBody::CountLoginAttempt(attempt);
        let answer = self.propose_as(self.node_proposer(), new_request_id(), body).await?;
        Ok(matches!(answer.accepted, Accepted::Done { changed: true }))
    }

    /// Resets the counts of login attempts after a domain controller has accepted a password.
    pub async fn clear_login_attempts(&self, account: &Caller) -> Result<(), ServiceError> {
        let body = CommandBody::ClearLoginAttempts(account.actor().clone());
        self.propose_as(self.node_proposer(), new_request_id(), body).await?;
        Ok(())
    }

    /// Discards the counts of an account's login attempts. Returns the ports that remain paused
    /// because of the domain's own count of failures, which Holdfast cannot reset.
    pub async fn unlock_login(
        &self,
        permit: &Permit,
        request_id: RequestId,
        account: &Account,
    ) -> Result<PausedPorts, ServiceError> {
        let body = CommandBody::UnlockLogin(account.caller.actor().clone());
        let change = self.change(permit, request_id, body).await?;
        self.wait_applied(change.position).await?;

        let is_paused = |is_self_service| {
            self.admitted_attempt(account, is_self_service).map(|attempt| attempt.is_none())
        };
        Ok(PausedPorts { internal: is_paused(false)?, self_service: is_paused(true)? })
    }

    /// Counts a refused login for later auditing, under the account if there is one. The name that
    /// was typed is not recorded, because people type passwords into that field.
    pub fn count_refused_login(
        &self,
        account: Option<&Caller>,
        address: IpAddr,
        is_self_service: bool,
        reason: &'static str,
    ) {
        let operation =
            if is_self_service { SELF_SERVICE_LOGIN_OPERATION } else { LOGIN_OPERATION };
        match account {
            Some(account) => self.count_denied(account.origin(), operation, reason),
            None => self.count_unauthenticated(Some(address), operation, reason),
        }
    }
}
