//! Role grants.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    Actor, AuditDetails, AuditOutcome, Detail, DeviceScope, Grantee, Right, Role, Text,
};

use crate::apply::audit::fields::{self, AuditFields};
use crate::apply::{Batch, Context, RuleResult};
use crate::query::{credentials_from, grants_from};
use crate::records::Grant;
use crate::{Accepted, Rejection, StoreError, Table, codec};

/// Returns the audit details of the scope that a grant or a revocation ends.
fn with_old_scope(details: AuditDetails, old: &DeviceScope) -> AuditDetails {
    details
        .with_all(Detail::OldGroups, old.groups())
        .with_flag(Detail::OldAllDevices, !old.is_limited())
}

impl Batch<'_> {
    /// Grants a role, or changes the device scope of an existing grant.
    pub(in crate::apply) fn grant(
        &mut self,
        context: &Context<'_>,
        grantee: &Grantee,
        role: Role,
        scope: &DeviceScope,
        name: &Text,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeGrants)? {
            return Ok(accepted);
        }

        let known = self.grants_of_person(grantee, role)?;
        let changed = known.is_empty() || known.iter().any(|grant| grant.reach != *scope);

        if known.is_empty() {
            self.put_grant(context, grantee, role, scope, Some(name))?;
        }
        for old in known.iter().filter(|_| changed) {
            let is_renamed = old.grantee == *grantee && !name.is_empty();
            let name = if is_renamed { name } else { &old.name };
            self.put_grant(context, &old.grantee, role, scope, Some(name))?;
        }

        self.finish_grants(context, changed, &known, scope)
    }

    /// Returns a provider's group, or all credentials of the grantee's person.
    pub(in crate::apply) fn grantees_of_person(
        &self,
        grantee: &Grantee,
    ) -> Result<Vec<Grantee>, StoreError> {
        let Some(credential) = grantee.credential() else { return Ok(vec![grantee.clone()]) };
        Ok(credentials_from(&self.txn, &credential)?.iter().filter_map(Grantee::of).collect())
    }

    /// Returns the grants of a role to any credential of a person. The person has their union, so
    /// a command must change them all.
    fn grants_of_person(
        &mut self,
        grantee: &Grantee,
        role: Role,
    ) -> Result<Vec<Grant>, StoreError> {
        let mut grants = Vec::new();
        for credential in self.grantees_of_person(grantee)? {
            grants.extend(
                self.txn.record::<Grant>(Table::Grants, &codec::grant_key(&credential, role))?,
            );
        }
        Ok(grants)
    }

    /// Finishes a grant or a revocation, with an audit record for each of the `old` grants.
    fn finish_grants(
        &mut self,
        context: &Context<'_>,
        changed: bool,
        old: &[Grant],
        scope: &DeviceScope,
    ) -> RuleResult<Accepted> {
        let Some((last, others)) = old.split_last() else {
            return self.finish_change(context, changed);
        };

        let fields = |old: &Grant| {
            let details = fields::named_grant(&old.grantee, old.role, &old.name);
            AuditFields::from(with_old_scope(
                details.with_all(Detail::Groups, scope.groups()),
                &old.reach,
            ))
        };

        for grant in others.iter().filter(|_| changed) {
            self.record(
                context,
                context.command.body.audit_action(),
                AuditOutcome::Ok,
                fields(grant),
            );
        }

        self.finish_change_with(context, changed, fields(last))
    }

    /// Writes a grant in the name of the command's actor, without any check.
    pub(in crate::apply) fn put_grant(
        &mut self,
        context: &Context<'_>,
        grantee: &Grantee,
        role: Role,
        scope: &DeviceScope,
        name: Option<&Text>,
    ) -> Result<(), StoreError> {
        let grant = Grant {
            grantee: grantee.clone(),
            role,
            reach: scope.clone(),
            name: name.cloned().unwrap_or_default(),
            granted_by: context.command.actor.clone(),
            granted_at: self.meta.time,
        };
        self.txn.put(Table::Grants, &codec::grant_key(grantee, role), codec::encode(&grant))
    }

    /// Revokes a role. The administrator role cannot be revoked from the last certificate that has
    /// it, nor from a certificate of the person who sends the command.
    pub(in crate::apply) fn revoke(
        &mut self,
        context: &Context<'_>,
        grantee: &Grantee,
        role: Role,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeGrants)? {
            return Ok(accepted);
        }

        let known = self.grants_of_person(grantee, role)?;
        let credentials = known.iter().filter_map(|grant| grant.grantee.credential());
        let certificates: BTreeSet<_> =
            credentials.filter(|credential| matches!(credential, Actor::Operator(_))).collect();
        if role == Role::Administrator && !certificates.is_empty() {
            self.check_lockout(context, &certificates)?;
        }

        for grant in &known {
            self.txn.remove(Table::Grants, &codec::grant_key(&grant.grantee, role))?;
        }

        // The tokens must not work again when the account's name is next used.
        if let Grantee::Service(account) = grantee
            && !self.is_active_account(account)?
        {
            self.end_service_tokens(context, |token| token.account == *account)?;
        }

        self.finish_grants(context, !known.is_empty(), &known, &DeviceScope::ALL)
    }

    /// Checks that an administrator with a certificate remains if the credentials `removed` lose
    /// their access. An administrator with only a login does not count, because the identity
    /// provider may be down.
    pub(super) fn check_lockout(
        &self,
        context: &Context<'_>,
        removed: &BTreeSet<Actor>,
    ) -> RuleResult<()> {
        if !self.has_other_administrator(removed)? {
            return Err(Rejection::LastAdministrator.into());
        }

        // The other administrator may be a name for which no certificate exists. Requiring a
        // second person ensures that an active administrator remains.
        let senders_credentials = credentials_from(&self.txn, &context.command.actor)?;
        if senders_credentials
            .intersection(removed)
            .any(|credential| matches!(credential, Actor::Operator(_)))
        {
            return Err(Rejection::SecondPersonRequired.into());
        }
        Ok(())
    }

    /// Returns true if a certificate that is neither among `excluded` nor on the deny-list has its
    /// own grant of the administrator role.
    pub(in crate::apply) fn has_other_administrator(
        &self,
        excluded: &BTreeSet<Actor>,
    ) -> Result<bool, StoreError> {
        for grant in grants_from(&self.txn, &[])? {
            if let (Grantee::Operator(name), Role::Administrator) = (grant.grantee, grant.role) {
                let certificate = Actor::Operator(name);
                if !excluded.contains(&certificate) && !self.is_denied(&certificate)? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}
