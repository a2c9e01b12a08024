//! Role grants.

use std::collections::BTreeSet;

use holdfast_core::domain::{Actor, Detail, DeviceScope, Grantee, Right, Role};

use super::audit_fields::AuditFields;
use super::{Batch, Context, RuleResult};
use crate::query::{credentials_from, grants_from};
use crate::records::Grant;
use crate::{Accepted, Rejection, Store, StoreError, Table, codec};

/// Returns the audit fields of a grant or a revocation, with the scope of the grant that it ends.
fn audit_fields(context: &Context<'_>, old: Option<&Grant>) -> AuditFields {
    let fields = context.command.body.audit_fields();
    let Some(Grant { reach, .. }) = old else { return fields };
    let details = fields.details.with_all(Detail::OldGroups, reach.groups());
    details.with_flag(Detail::OldAllDevices, !reach.is_limited()).into()
}

impl<S: Store> Batch<'_, S> {
    /// Grants a role, or changes the device scope of an existing grant.
    pub(super) fn grant(
        &mut self,
        context: &Context<'_>,
        grantee: &Grantee,
        role: Role,
        scope: &DeviceScope,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeGrants)? {
            return Ok(accepted);
        }
        let key = codec::grant_key(grantee, role);
        let known: Option<Grant> = self.txn.record(Table::Grants, &key)?;
        let changed = known.as_ref().is_none_or(|known| known.reach != *scope);
        if changed {
            if let Some(held) = self.hold_if_required(context)? {
                return Ok(held);
            }
            self.put_grant(context, grantee, role, scope)?;
        }
        self.finish_change_with(context, changed, audit_fields(context, known.as_ref()))
    }

    /// Writes a grant in the name of the command's actor, without any check.
    pub(super) fn put_grant(
        &mut self,
        context: &Context<'_>,
        grantee: &Grantee,
        role: Role,
        scope: &DeviceScope,
    ) -> Result<(), StoreError> {
        let grant = Grant {
            grantee: grantee.clone(),
            role,
            reach: scope.clone(),
            granted_by: context.command.actor.clone(),
            granted_at: self.meta.time,
        };
        self.txn.put(Table::Grants, &codec::grant_key(grantee, role), codec::encode(&grant))
    }

    /// Revokes a role. The administrator role cannot be revoked from the last certificate that has
    /// it, nor from a certificate of the person who sends the command.
    pub(super) fn revoke(
        &mut self,
        context: &Context<'_>,
        grantee: &Grantee,
        role: Role,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeGrants)? {
            return Ok(accepted);
        }
        let key = codec::grant_key(grantee, role);
        let known: Option<Grant> = self.txn.record(Table::Grants, &key)?;
        let changed = known.is_some();
        if changed {
            if let (Grantee::Operator(name), Role::Administrator) = (grantee, role) {
                self.check_lockout(context, &[Actor::Operator(name.clone())].into())?;
            }
            self.txn.remove(Table::Grants, &key)?;
        }
        self.finish_change_with(context, changed, audit_fields(context, known.as_ref()))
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
        let own = credentials_from(&self.txn, &context.command.actor)?;
        if own.intersection(removed).any(|one| matches!(one, Actor::Operator(_))) {
            return Err(Rejection::SecondPersonRequired.into());
        }
        Ok(())
    }

    /// Returns true if a certificate that is neither among `excluded` nor on the deny-list has its
    /// own grant of the administrator role.
    pub(super) fn has_other_administrator(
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
