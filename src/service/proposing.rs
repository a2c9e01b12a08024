//! Proposing commands: the proposer's identity, rate limits, and the outcome.

pub(crate) mod rate_limit;
mod reservations;
mod throttle;

use std::net::IpAddr;

use holdfast_auth::{Caller, Permit};
use holdfast_core::domain::{Actor, DeviceId, LoginClaims, PresentedCertificate, RequestId};
use holdfast_replication::raft::{RaftError, Refusal};
use holdfast_state::{Accepted, Applied, AuditPosition, Command, CommandBody, Position};

use super::{Context, ServiceError};
use rate_limit::{RateLimitKey, TOO_MANY_RECORDS};
use reservations::Reservations;

/// The result of an accepted command, and its position in the Raft log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProposalResult {
    /// Position of the Raft log entry that holds the accepted command.
    pub position: Position,
    /// The head of the audit log after the proposed command was applied.
    pub audit: AuditPosition,
    pub accepted: Accepted,
}

/// The result of a command that only reports whether it changed anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Changed {
    pub changed: bool,
    /// Position of the command's log entry.
    pub position: Position,
}

/// The result of a command that may replace pending changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplacingChange {
    pub change: Changed,
    /// The numbers of the pending changes that the command has replaced.
    pub replaced_changes: Vec<u64>,
}

/// The identity on whose behalf a command is proposed.
#[derive(Debug, Clone)]
pub(super) struct Proposer {
    actor: Actor,
    certificate: Option<PresentedCertificate>,
    address: Option<IpAddr>,
    claims: LoginClaims,
    /// The operation name under which a rate-limit refusal of the proposal is audited.
    operation: &'static str,
}

impl Proposer {
    /// Creates a proposer for `caller`. `operation` is the operation name in audit records.
    pub(super) fn for_caller(caller: &Caller, operation: &'static str) -> Self {
        Self {
            actor: caller.actor().clone(),
            certificate: caller.certificate(),
            address: caller.address(),
            claims: caller.claims().clone(),
            operation,
        }
    }

    /// Creates a proposer for a device that has proved possession of a certificate's private key
    /// outside TLS. `operation` is the operation name in audit records.
    pub(super) fn for_device(
        device: DeviceId,
        certificate: PresentedCertificate,
        address: Option<IpAddr>,
        operation: &'static str,
    ) -> Self {
        let actor = Actor::Agent(device);
        let certificate = Some(certificate);
        Self { actor, certificate, address, claims: LoginClaims::default(), operation }
    }
}

impl From<&Permit> for Proposer {
    fn from(permit: &Permit) -> Self {
        Self::for_caller(permit.caller(), permit.operation().name())
    }
}

impl Context {
    /// Returns a proposer identity for a command that this node proposes for a possibly
    /// unauthenticated client at `address`.
    pub(super) fn node_proposer_for(&self, address: Option<IpAddr>) -> Proposer {
        Proposer {
            actor: Actor::Node(self.node()),
            certificate: None,
            address,
            claims: LoginClaims::default(),
            operation: "Node",
        }
    }

    /// Returns the proposer identity for commands that this node proposes on its own behalf.
    pub(super) fn node_proposer(&self) -> Proposer {
        self.node_proposer_for(None)
    }

    /// Reserves rate-limit capacity for what a command stores. A device is charged for its keys,
    /// for the audit records of its accepted and refused calls, and for each report, because a
    /// report occupies an entry in the request deduplication table. A user is charged for each
    /// request for their own key, because any user who can log in may make that request, and each
    /// request is audited. A user is also charged for each login, unless it only renews a session.
    fn reserve_capacity(
        &self,
        proposer: &Proposer,
        body: &CommandBody,
    ) -> Result<Reservations<'_>, ServiceError> {
        let source = match (&proposer.actor, body) {
            (Actor::Agent(device), _) => RateLimitKey::Device(*device),
            (person, CommandBody::DiscloseOwn(_)) => RateLimitKey::User(person.clone()),
            (person, CommandBody::KeepSession(keep))
                if self.unchanged_session(person, &proposer.claims, keep)?.is_none() =>
            {
                if proposer.claims.is_self_service_only {
                    RateLimitKey::SelfServiceLogins(person.clone())
                } else {
                    RateLimitKey::Logins(person.clone())
                }
            }
            (person, CommandBody::RecordLogin | CommandBody::CreateLoginLink(_)) => {
                RateLimitKey::Logins(person.clone())
            }
            _ => return Ok(Reservations::default()),
        };

        Reservations::reserve(source, &self.record_limiter, &self.report_limiter, body).map_err(
            |wait| {
                self.count_denied(
                    (&proposer.actor, proposer.address),
                    proposer.operation,
                    TOO_MANY_RECORDS,
                );
                ServiceError::TooManyRecords { wait }
            },
        )
    }

    /// Proposes a command on behalf of the holder of `permit`, and waits for its outcome until the
    /// proposal timeout.
    pub async fn propose(
        &self,
        permit: &Permit,
        request_id: RequestId,
        body: CommandBody,
    ) -> Result<ProposalResult, ServiceError> {
        self.propose_as(permit.into(), request_id, body).await
    }

    /// Proposes a command on behalf of `proposer`, subject to its rate limits, and waits for the
    /// outcome until the proposal timeout.
    pub(super) async fn propose_as(
        &self,
        proposer: Proposer,
        request_id: RequestId,
        body: CommandBody,
    ) -> Result<ProposalResult, ServiceError> {
        let reservations = self.reserve_capacity(&proposer, &body)?;

        let Proposer { actor, certificate, address, claims, operation: _ } = proposer;
        let time = self.now();
        let is_refusal_batch = matches!(body, CommandBody::Refusals(_));
        let command = Command {
            salt: holdfast_core::runtime::random_salt(),
            actor,
            certificate,
            address,
            claims,
            request_id,
            time,
            body,
        };

        let proposal = self.consensus().propose(command);
        let applied = tokio::time::timeout(self.deadlines().propose, proposal)
            .await
            .unwrap_or(Err(RaftError::OutcomeUnknown));

        // Count a refusal because of this node's clock. It reaches the audit log only once the
        // clock is correct again, because no proposal of this node is accepted until then. A
        // refused batch of refusals is not counted, because each retry of the batch would add
        // another refusal.
        if matches!(applied, Err(RaftError::Refused(Refusal::ClockAhead))) && !is_refusal_batch {
            self.count_unauthenticated(None, "Clock", "CLOCK_AHEAD");
        }

        // A failed proposal may refund reservations, so they are settled before an error returns.
        reservations.charge_outcome(&applied);
        let Applied { position, audit, outcome, .. } = applied?;
        Ok(ProposalResult { position, audit, accepted: outcome? })
    }

    /// Proposes a command whose only result is whether it changed anything, on behalf of the holder
    /// of `permit`.
    pub async fn change(
        &self,
        permit: &Permit,
        request_id: RequestId,
        body: CommandBody,
    ) -> Result<Changed, ServiceError> {
        Ok(self.replacing_change(permit, request_id, body).await?.change)
    }

    /// Like [`Self::change`], but also returns the pending changes that the command has replaced.
    pub async fn replacing_change(
        &self,
        permit: &Permit,
        request_id: RequestId,
        body: CommandBody,
    ) -> Result<ReplacingChange, ServiceError> {
        let ProposalResult { position, accepted, .. } =
            self.propose(permit, request_id, body).await?;
        match accepted {
            Accepted::Done { changed } => Ok(ReplacingChange {
                change: Changed { changed, position },
                replaced_changes: Vec::new(),
            }),
            Accepted::Replaced { changed, changes } => Ok(ReplacingChange {
                change: Changed { changed, position },
                replaced_changes: changes,
            }),
            Accepted::Held(held) => Err(ServiceError::ChangePending(held)),
            _ => Err(ServiceError::Unexpected("wrong result type for a change command")),
        }
    }
}
