//! The checks that every approval uses to establish that two different people have agreed.

use std::collections::BTreeSet;

use holdfast_core::domain::{Actor, GroupName, Right, Role, Timestamp, limits};

use super::{Batch, RuleResult};
use crate::query::{applicable_grants, credentials_from, is_linked_from, person_from};
use crate::records::Grant;
use crate::{Command, Rejection, Store};

impl<S: Store> Batch<'_, S> {
    /// Checks that two credentials belong to different people. A certificate counts as another
    /// person than a login only if its link states which logins its holder has.
    pub(super) fn check_two_people(&self, first: &Actor, second: &Actor) -> RuleResult<()> {
        if credentials_from(&self.txn, first)?.contains(second) {
            return Err(Rejection::SecondPersonRequired.into());
        }
        if let Some(certificate) = certificate_of_mixed_pair(first, second)
            && !is_linked_from(&self.txn, certificate)?
        {
            return Err(Rejection::CertificateNotLinked(certificate.clone()).into());
        }
        Ok(())
    }

    /// Checks that the sender of `command` has `right` through a confirmed grant, for a key that
    /// is in `groups`. The rights of administrators do not depend on groups.
    pub(super) fn check_confirmed(
        &self,
        command: &Command,
        right: Right,
        groups: &BTreeSet<GroupName>,
    ) -> RuleResult<()> {
        let grants = applicable_grants(&self.txn, &command.actor, &command.claims)?;
        if has_confirmed_right(&grants, right, groups) {
            Ok(())
        } else {
            Err(Rejection::GrantNotConfirmed(command.actor.clone()).into())
        }
    }

    /// Checks that the senders of two commands are two administrators with confirmed grants.
    pub(super) fn check_two_administrators(
        &self,
        proposal: &Command,
        approval: &Command,
    ) -> RuleResult<()> {
        self.check_two_people(&proposal.actor, &approval.actor)?;
        self.check_confirmed(approval, Right::DecidePendingChanges, &BTreeSet::new())?;
        self.check_confirmed(proposal, Right::DecidePendingChanges, &BTreeSet::new())
    }

    /// Rejects an administrator whom the administrator `other` may have created for this purpose:
    /// by a recent grant, or by a recent link that no second person has approved. The check is for
    /// changes whose delay never replaces the approval.
    pub(super) fn check_established(&self, command: &Command, other: &Actor) -> RuleResult<()> {
        let (actor, days) = (&command.actor, limits::MIN_ADMINISTRATOR_DAYS);
        let now = self.meta.verified_days(self.meta.time, days);
        let is_old = |since: Timestamp| now >= since.plus_days(days);
        let has_new_link = person_from(&self.txn, actor)?
            .is_some_and(|person| !person.is_approved && !is_old(person.linked_at));
        let is_established = |grant: &Grant| {
            let is_through_link = grant.grantee.credential().is_some_and(|own| own != *actor);
            grant.role == Role::Administrator
                && grant.is_confirmed()
                && (grant.before_first_key || is_old(grant.granted_at))
                && !(has_new_link && is_through_link)
        };
        let relies_on_link = certificate_of_mixed_pair(actor, other) == Some(actor);
        let grants = applicable_grants(&self.txn, actor, &command.claims)?;
        if has_new_link && relies_on_link || !grants.iter().any(is_established) {
            return Err(Rejection::AdministratorTooNew(actor.clone()).into());
        }
        Ok(())
    }
}

/// Returns whether a confirmed part of `grants` gives `right` for a key that is in `groups`.
pub(super) fn has_confirmed_right(
    grants: &[Grant],
    right: Right,
    groups: &BTreeSet<GroupName>,
) -> bool {
    grants.iter().any(|grant| {
        right.roles().contains(&grant.role)
            && grant.confirmed.as_ref().is_some_and(|scope| scope.covers(groups))
    })
}

/// Returns the certificate if one of the two credentials is a certificate and the other a login.
const fn certificate_of_mixed_pair<'a>(first: &'a Actor, second: &'a Actor) -> Option<&'a Actor> {
    match (first, second) {
        (Actor::Operator(_), Actor::Oidc(_)) => Some(first),
        (Actor::Oidc(_), Actor::Operator(_)) => Some(second),
        _ => None,
    }
}
