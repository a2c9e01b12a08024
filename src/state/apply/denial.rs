//! The deny-list: who is on it can do nothing, whatever the node that proposed the command thought. A CA of devices that is on
//! it is withdrawn: whoever it has vouched for is out.

use holdfast_core::domain::{Actor, DenialSubject, NodeId, Right, ShownCertificate, Text, limits};

use super::{Batch, Context, Ruled};
use crate::query::{agent_ca_count, denied_by};
use crate::records::{Denial, keys};
use crate::{Accepted, CommandBody, Rejection, Store, StoreError, Table, codec};

/// Fewest members of a cluster of which one may be denied.
const MEMBERS_FOR_A_DENIAL: usize = 3;

impl<S: Store> Batch<'_, S> {
    /// What shuts out an actor, or the certificate that it came with, at this place in the log.
    pub(super) fn denial_of(
        &self,
        actor: &Actor,
        certificate: Option<ShownCertificate>,
    ) -> Result<Option<DenialSubject>, StoreError> {
        if self.heads.denials == 0 { Ok(None) } else { denied_by(&self.txn, actor, certificate) }
    }

    /// Whether an actor is denied, by whatever certificate it comes.
    pub(super) fn is_denied(&self, actor: &Actor) -> Result<bool, StoreError> {
        Ok(self.denial_of(actor, None)?.is_some())
    }

    /// Refuses what a denied actor asks for. A denial that is repeated is answered all the same: a node may have proposed it
    /// twice, and it may have denied its own actor.
    pub(super) fn refuse_denied(&mut self, context: &Context<'_>) -> Ruled<()> {
        let command = context.command;
        let Some(denied) = self.denial_of(&command.actor, command.certificate)? else {
            return self.refuse_departed(context);
        };
        if matches!(command.body, CommandBody::Deny { .. })
            && matches!(self.recall(context), Ok(Some(_)))
        {
            return Ok(());
        }
        Err(match denied {
            DenialSubject::AgentCa(number) => Rejection::AgentCaWithdrawn(number),
            DenialSubject::Identity(_) | DenialSubject::Certificate(_) => {
                Rejection::CertificateDenied(command.actor.clone())
            }
        }
        .into())
    }

    /// An administrator denies an identity or a certificate. Denying what is denied changes nothing, not even the reason.
    pub(super) fn deny(
        &mut self,
        context: &Context<'_>,
        subject: &DenialSubject,
        reason: &Text,
    ) -> Ruled<Accepted> {
        if let Some(accepted) = self.changed_before(context, Right::ChangeDenials)? {
            return Ok(accepted);
        }
        let changed = self.add_denial(context, subject, reason, None)?;
        self.finish_change(context, changed)
    }

    /// Puts a subject on the deny-list. Returns `false` if it is there already. An administrator's
    /// denial replaces that of an admission, which one person could lift.
    pub(super) fn add_denial(
        &mut self,
        context: &Context<'_>,
        subject: &DenialSubject,
        reason: &Text,
        joining_node: Option<NodeId>,
    ) -> Ruled<bool> {
        let key = keys::denial(subject);
        let old: Option<Denial> = self.txn.record(Table::Denials, &key)?;
        let is_new = old.is_none();
        let changed = old.is_none_or(|old| old.joining_node.is_some() && joining_node.is_none());
        if changed {
            if is_new {
                self.check_denial(context, subject)?;
            }
            let denial = Denial {
                subject: subject.clone(),
                denied_by: context.command.actor.clone(),
                denied_at: self.heads.time,
                reason: reason.clone(),
                joining_node,
            };
            self.txn.put(Table::Denials, &key, codec::encode(&denial))?;
            if let DenialSubject::Identity(person) = subject {
                self.end_sessions_of(person)?;
            }
            self.heads.denials += u64::from(is_new);
            self.heads.denial_changes += 1;
        }
        Ok(changed)
    }

    /// An administrator takes an entry off the deny-list.
    pub(super) fn allow(
        &mut self,
        context: &Context<'_>,
        subject: &DenialSubject,
    ) -> Ruled<Accepted> {
        if let Some(accepted) = self.changed_before(context, Right::ChangeDenials)? {
            return Ok(accepted);
        }
        let key = keys::denial(subject);
        let denial: Option<Denial> = self.txn.record(Table::Denials, &key)?;
        let changed = denial.is_some();
        if let Some(denial) = denial {
            if !self.completes_admission(context, &denial)
                && let Some(held) = self.hold_if_loosening(context)?
            {
                return Ok(held);
            }
            self.txn.remove(Table::Denials, &key)?;
            self.heads.denials = self.heads.denials.checked_sub(1).ok_or_else(|| {
                let what = "there are more denials than it counts".to_owned();
                StoreError::Corrupt { table: Table::Meta, what }
            })?;
            self.heads.denial_changes += 1;
        }
        self.finish_change(context, changed)
    }

    /// Whether somebody is left afterwards who can take the denial back: an administrator, and a quorum.
    fn check_denial(&mut self, context: &Context<'_>, subject: &DenialSubject) -> Ruled<()> {
        if self.heads.denials >= limits::DENIALS {
            return Err(Rejection::TooManyDenials(self.heads.denials).into());
        }
        let command = context.command;
        match subject {
            DenialSubject::Identity(Actor::Operator(operator)) => {
                if !self.administrator_beside(operator)? {
                    return Err(Rejection::LastAdministrator.into());
                }
                // As with an administrator's own role. Whoever has lost a key denies the certificate.
                if command.actor == Actor::Operator(operator.clone()) {
                    return Err(Rejection::SecondPersonRequired.into());
                }
            }
            DenialSubject::Identity(Actor::Node(node)) => self.check_quorum_left(*node)?,
            // Whoever is an administrator by the word of a provider is none to count on: the last one has a grant.
            DenialSubject::Identity(Actor::Agent(_) | Actor::Oidc(_)) => {}
            // Whose certificate it is can't be known but for the one at hand. The operator CA may issue another one, so
            // that it is not the end of an administrator; but not of the last one without a thought.
            DenialSubject::Certificate(denied)
                if command.certificate.is_some_and(|shown| shown.fingerprint == *denied) =>
            {
                if let Actor::Operator(own) = &command.actor
                    && !self.administrator_beside(own)?
                {
                    return Err(Rejection::LastAdministrator.into());
                }
            }
            DenialSubject::Certificate(_) => {}
            // The newest one signs; before the first one is made, those that are configured are all that there is.
            DenialSubject::AgentCa(number) => {
                let newest = agent_ca_count(&self.txn)?;
                if *number > newest {
                    return Err(Rejection::UnknownAgentCa(*number).into());
                }
                if *number == newest {
                    return Err(Rejection::LastAgentCa(*number).into());
                }
            }
        }
        Ok(())
    }

    /// One member at a time, and only of three or more. Whether the voters that answer are a majority without it, the node has seen that proposes
    /// this.
    fn check_quorum_left(&self, node: NodeId) -> Ruled<()> {
        if !self.heads.members.contains(&node) {
            return Ok(());
        }
        let mut denied = false;
        for other in self.heads.members.iter().filter(|other| **other != node) {
            denied |= self.is_denied(&Actor::Node(*other))?;
        }
        if denied || self.heads.members.len() < MEMBERS_FOR_A_DENIAL {
            return Err(Rejection::TooManyNodesDenied.into());
        }
        Ok(())
    }
}
