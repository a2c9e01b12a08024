//! Role grants and permission checks, and the commands that only write audit records: actions of
//! administrators and auditors, and refusals reported by nodes.

use holdfast_core::bug_injection::{self, InjectedBug};
use holdfast_core::domain::{Actor, AuditOutcome, DeviceScope, Grants, OperatorName, Right, Role};

use super::audit_fields::AuditFields;
use super::{Batch, Context, RuleResult, require_node};
use crate::query::{granted_from, grants_from};
use crate::records::{Grant, RememberedResponse};
use crate::txn::Txn;
use crate::{Accepted, RefusalCount, Rejection, Store, StoreError, Table, codec};

pub(super) fn put_grant<S: Store>(txn: &mut Txn<'_, S>, grant: &Grant) -> Result<(), StoreError> {
    let key = codec::grant_key(&grant.operator, grant.role);
    txn.put(Table::Grants, &key, codec::encode(grant))
}

/// The result of a successful permission check.
pub(super) struct Authorization {
    /// All grants of the actor.
    pub(super) grants: Grants,
    /// The devices for which the actor has the checked right.
    pub(super) scope: DeviceScope,
}

impl<S: Store> Batch<'_, S> {
    /// Checks that at least one of the actor's grants includes `right`, and returns the grants and
    /// the right's device scope. If the command concerns a device, the caller must also check the
    /// scope with [`Batch::check_device_scope`].
    pub(super) fn authorize(
        &self,
        context: &Context<'_>,
        right: Right,
    ) -> RuleResult<Authorization> {
        let actor = &context.command.actor;
        let grants = match actor {
            _ if context.command.claims.is_self_service_only => Grants::default(),
            Actor::Operator(operator) => granted_from(&self.txn, operator)?,
            // The roles come from the identity provider, through the node that verified the token.
            Actor::Oidc(_) => context.command.claims.grants.clone(),
            Actor::Agent(_) | Actor::Node(_) => Grants::default(),
        };
        if let Some(scope) = grants.scope(right) {
            return Ok(Authorization { grants, scope });
        }
        if bug_injection::is(InjectedBug::RolesUnchecked) {
            return Ok(Authorization { grants, scope: DeviceScope::ALL });
        }
        let action = context.command.body.audit_action();
        Err(Rejection::NotGranted { actor: actor.clone(), action }.into())
    }

    /// Grants a role to an operator, or changes the device scope of an existing grant. Repeating an
    /// identical grant changes nothing, not even `granted_by`.
    pub(super) fn grant(
        &mut self,
        context: &Context<'_>,
        operator: &OperatorName,
        role: Role,
        scope: &DeviceScope,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeGrants)? {
            return Ok(accepted);
        }
        let key = codec::grant_key(operator, role);
        let known: Option<Grant> = self.txn.record(Table::Grants, &key)?;
        let changed = known.is_none_or(|known| known.reach != *scope);
        if changed {
            if let Some(held) = self.hold_if_loosening(context)? {
                return Ok(held);
            }
            let grant = Grant {
                operator: operator.clone(),
                role,
                reach: scope.clone(),
                granted_by: context.command.actor.clone(),
                granted_at: self.meta.time,
                before_first_key: self.is_before_first_key()?,
            };
            put_grant(&mut self.txn, &grant)?;
        }
        self.finish_change(context, changed)
    }

    /// Revokes an operator's role. The administrator role cannot be revoked from the last
    /// administrator, nor from the actor who sends the command.
    pub(super) fn revoke(
        &mut self,
        context: &Context<'_>,
        operator: &OperatorName,
        role: Role,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeGrants)? {
            return Ok(accepted);
        }
        let key = codec::grant_key(operator, role);
        let changed = self.txn.get(Table::Grants, &key)?.is_some();
        if changed {
            let removes_administrator = role == Role::Administrator;
            if removes_administrator && !self.has_other_administrator(operator)? {
                return Err(Rejection::LastAdministrator.into());
            }
            // The other administrator may be a name for which no certificate exists. Requiring a
            // second person ensures that an active administrator remains.
            if removes_administrator && context.command.actor == Actor::Operator(operator.clone()) {
                return Err(Rejection::SecondPersonRequired.into());
            }
            self.txn.remove(Table::Grants, &key)?;
        }
        self.finish_change(context, changed)
    }

    /// Returns the original response if the command repeats an applied change (such as a grant,
    /// revocation, denial or lifted denial), or `None` if the command is new and permitted. A
    /// repeat is answered regardless of the actor's current rights: a node may have proposed the
    /// command twice, and the command may have revoked the actor's own role.
    pub(super) fn replay_or_authorize(
        &mut self,
        context: &Context<'_>,
        right: Right,
    ) -> RuleResult<Option<Accepted>> {
        // A released command is remembered as held, but it has not been applied yet.
        let recalled = if context.is_released { Ok(None) } else { self.earlier_request(context) };
        if !matches!(recalled, Ok(Some(_))) {
            self.authorize(context, right)?;
        }
        Ok(recalled?.map(|request| request.repeated_change_response()))
    }

    pub(super) fn finish_change(
        &mut self,
        context: &Context<'_>,
        changed: bool,
    ) -> RuleResult<Accepted> {
        self.finish_change_with(context, changed, context.command.body.audit_fields())
    }

    /// Finishes a change whose audit record has more fields than its command provides.
    pub(super) fn finish_change_with(
        &mut self,
        context: &Context<'_>,
        changed: bool,
        fields: AuditFields,
    ) -> RuleResult<Accepted> {
        self.record(context, context.command.body.audit_action(), AuditOutcome::Ok, fields);
        if !context.is_released {
            self.remember(context, RememberedResponse::GrantedChanged(changed))?;
            self.void_outdated_changes(context)?;
        }
        Ok(Accepted::Done { changed })
    }

    /// Returns true if an administrator other than `operator` exists and is not on the deny-list.
    pub(super) fn has_other_administrator(
        &mut self,
        operator: &OperatorName,
    ) -> Result<bool, StoreError> {
        for grant in grants_from(&self.txn)? {
            if grant.role == Role::Administrator
                && grant.operator != *operator
                && !self.is_denied(&Actor::Operator(grant.operator))?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Audits an action outside the state machine that an actor with `right` is about to perform. A
    /// repeated request gets its own audit record, because the action may be performed again.
    pub(super) fn audit_external_action(
        &mut self,
        context: &Context<'_>,
        right: Right,
    ) -> RuleResult<Accepted> {
        self.authorize(context, right)?;
        self.record_external_action(context)
    }

    /// Audits the renewal of a user's certificate, which any role permits.
    pub(super) fn renew_operator(&mut self, context: &Context<'_>) -> RuleResult<Accepted> {
        let actor = &context.command.actor;
        let has_role = match actor {
            Actor::Operator(operator) => !granted_from(&self.txn, operator)?.roles().is_empty(),
            Actor::Oidc(_) | Actor::Agent(_) | Actor::Node(_) => false,
        };
        if !has_role || context.command.claims.is_from_login_link {
            let action = context.command.body.audit_action();
            return Err(Rejection::NotGranted { actor: actor.clone(), action }.into());
        }
        self.record_external_action(context)
    }

    fn record_external_action(&mut self, context: &Context<'_>) -> RuleResult<Accepted> {
        let repeated = self.earlier_request(context)?.is_some();
        let outcome = if repeated { AuditOutcome::Repeated } else { AuditOutcome::Ok };
        let body = &context.command.body;
        self.record(context, body.audit_action(), outcome, body.audit_fields());
        if !repeated {
            self.remember(context, RememberedResponse::Body)?;
        }
        Ok(Accepted::Recorded)
    }

    /// Writes audit records for the requests that a node reports having refused itself. A repeated
    /// report is not counted again.
    pub(super) fn audit_refusals(
        &mut self,
        context: &Context<'_>,
        counts: &[RefusalCount],
    ) -> RuleResult<Accepted> {
        let node = require_node(context)?;
        if self.earlier_request(context)?.is_none() {
            for refusal in counts {
                self.record_refusal(context, node, refusal);
            }
            self.remember(context, RememberedResponse::Body)?;
        }
        Ok(Accepted::Recorded)
    }
}
