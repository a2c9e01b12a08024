//! Proposing commands: in whose name, within which bounds, and what became of them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use holdfast_auth::{Caller, Permit};
use holdfast_core::domain::{Actor, RequestId, Role, ShownCertificate};
use holdfast_replication::raft::{RaftError, Refusal};
use holdfast_state::{Accepted, Applied, AuditPosition, Command, CommandBody, Position};

use super::allowance::{Source, TOO_MANY_RECORDS};
use super::claims::Claims;
use super::{Context, ServiceError};

/// An accepted command's answer, and where it stands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// Entry that answered.
    pub position: Position,
    /// Head of the audit chain after it.
    pub audit: AuditPosition,
    /// The answer.
    pub accepted: Accepted,
}

/// What became of a command that answers no more than whether it changed something.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Changed {
    /// Whether it did.
    pub changed: bool,
    /// Entry that did it.
    pub position: Position,
}

/// In whose name a command is proposed.
#[derive(Debug, Clone)]
pub(super) struct Proposer {
    actor: Actor,
    certificate: Option<ShownCertificate>,
    address: Option<IpAddr>,
    roles: BTreeSet<Role>,
    /// Name of what they do.
    what: &'static str,
}

impl Proposer {
    /// Who calls, for what is called `what` in audit records.
    pub(super) fn of(caller: &Caller, what: &'static str) -> Self {
        Self {
            actor: caller.actor().clone(),
            certificate: caller.certificate(),
            address: caller.address(),
            roles: caller.roles().clone(),
            what,
        }
    }
}

impl From<&Permit> for Proposer {
    fn from(permit: &Permit) -> Self {
        Self::of(permit.caller(), permit.operation().name())
    }
}

impl Context {
    /// What this node proposes in its own name, for whom it has not proven who it is perhaps: somebody at this address.
    pub(super) fn own_for(&self, address: Option<IpAddr>) -> Proposer {
        let (certificate, roles) = (None, BTreeSet::new());
        Proposer { actor: Actor::Node(self.node()), certificate, address, roles, what: "Node" }
    }

    /// What this node proposes in its own name.
    pub(super) fn own(&self) -> Proposer {
        self.own_for(None)
    }

    /// Room for what a device leaves behind: keys, and records of what it did or was refused; and for a report, which takes a place among
    /// the requests that are known again when they are repeated. Anybody who can log in may ask for a key of their own, and each time is on
    /// record. So is each login, unless it only renews a session.
    fn claim(&self, proposer: &Proposer, body: &CommandBody) -> Result<Claims<'_>, ServiceError> {
        let source = match (&proposer.actor, body) {
            (Actor::Agent(device), _) => Source::Device(*device),
            (person, CommandBody::DiscloseOwn(_)) => Source::Person(person.clone()),
            (person, CommandBody::KeepSession(keep))
                if self.unchanged_session(person, &proposer.roles, keep)?.is_none() =>
            {
                Source::Logins(person.clone())
            }
            _ => return Ok(Claims::default()),
        };
        let is_report = matches!(body, CommandBody::ReportCompliance(_));
        let claims = Claims::of(source, &self.allowance, &self.reports, is_report);
        claims.map_err(|wait| {
            self.count_denied((&proposer.actor, proposer.address), proposer.what, TOO_MANY_RECORDS);
            ServiceError::TooManyRecords { wait }
        })
    }

    /// Proposes a command in the name of whom `permit` was made for, and waits for its outcome, at most for the deadline.
    ///
    /// # Errors
    /// If it was refused, or nobody knows whether it was done.
    pub async fn propose(
        &self,
        permit: &Permit,
        request_id: RequestId,
        body: CommandBody,
    ) -> Result<Answer, ServiceError> {
        self.propose_as(permit.into(), request_id, body).await
    }

    /// The same in somebody's name.
    pub(super) async fn propose_as(
        &self,
        proposer: Proposer,
        request_id: RequestId,
        body: CommandBody,
    ) -> Result<Answer, ServiceError> {
        let claims = self.claim(&proposer, &body)?;
        let Proposer { actor, certificate, address, roles, what: _ } = proposer;
        let time = self.now();
        let is_count = matches!(body, CommandBody::Refusals(_));
        let command = Command { actor, certificate, address, roles, request_id, time, body };
        let proposed = self.consensus().propose(command);
        let applied = tokio::time::timeout(self.deadlines().propose, proposed).await;
        let applied = applied.map_err(|_| RaftError::OutcomeUnknown)?;
        // It is in the chain once this clock is right again: before that nothing of this node's gets there.
        if matches!(applied, Err(RaftError::Refused(Refusal::ClockAhead))) && !is_count {
            self.count_stranger(None, "Clock", "CLOCK_AHEAD");
        }
        claims.settle(&applied);
        let Applied { position, audit, outcome } = applied?;
        Ok(Answer { position, audit, accepted: outcome? })
    }

    /// Has whom `permit` was made for change something, where the answer is no more than whether it changed.
    ///
    /// # Errors
    /// If it was refused or has become a pending change, or nobody knows whether it was done.
    pub async fn change(
        &self,
        permit: &Permit,
        request_id: RequestId,
        body: CommandBody,
    ) -> Result<Changed, ServiceError> {
        let answer = self.propose(permit, request_id, body).await?;
        if let Accepted::Held(held) = answer.accepted {
            return Err(ServiceError::ChangePending(held));
        }
        let Accepted::Done { changed } = answer.accepted else {
            return Err(ServiceError::Unexpected("a change has another answer"));
        };
        Ok(Changed { changed, position: answer.position })
    }
}
