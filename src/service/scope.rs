//! The roles and device scope of a caller's grants, according to the locally applied state.
//!
//! The state machine checks writes and disclosures again when it applies them. A search or a
//! disclosure is not refused here because of its device, so that the state machine's audit record
//! shows who requested which key.

use std::collections::BTreeSet;

use holdfast_auth::{Caller, Denied, Permit};
use holdfast_core::domain::{Actor, DeviceId, DeviceScope, Role};
use holdfast_state::query;

use super::{Context, ServiceError};

impl Context {
    /// Returns a caller's roles: the granted roles for an operator, or those in this call's token
    /// for an OIDC user. A login at the self-service port has none.
    pub(super) fn roles_of(&self, caller: &Caller) -> Result<BTreeSet<Role>, ServiceError> {
        Ok(match caller.actor() {
            _ if caller.claims().is_self_service_only => BTreeSet::new(),
            Actor::Operator(name) => query::roles_of(self.consensus().state_store(), name)?,
            Actor::Oidc(_) => caller.roles(),
            Actor::Agent(_) | Actor::Node(_) => BTreeSet::new(),
        })
    }

    /// Re-checks `permit` against the current deny-list and grants. A refusal is counted and
    /// audited later.
    pub(super) fn check_permit(&self, permit: &Permit) -> Result<(), ServiceError> {
        let actor = permit.actor();
        let entry =
            query::denial_of(self.consensus().state_store(), actor, permit.caller().certificate())?;
        let checked = match entry {
            Some(entry) => Err(Denied::by_deny_list(actor, &entry)),
            None => permit.check(&self.roles_of(permit.caller())?),
        };
        checked.map_err(|denied| {
            self.count_denied(permit.caller().origin(), permit.operation().name(), denied.reason);
            denied.into()
        })
    }

    /// Returns the devices for which the caller holds the permitted right. Fails if the right has
    /// been revoked since.
    pub fn scope(&self, permit: &Permit) -> Result<DeviceScope, ServiceError> {
        let granted = match permit.actor() {
            _ if permit.caller().claims().is_self_service_only => None,
            Actor::Operator(name) => match permit.operation().right() {
                Some(right) => query::granted(self.consensus().state_store(), name)?.scope(right),
                None => None,
            },
            Actor::Oidc(_) => {
                let grants = &permit.caller().claims().grants;
                permit.operation().right().and_then(|right| grants.scope(right))
            }
            Actor::Agent(_) | Actor::Node(_) => None,
        };
        granted.ok_or_else(|| self.out_of_scope(permit))
    }

    /// Refuses the call if `device` is outside the scope of the caller's grants.
    pub(super) fn check_scope(
        &self,
        permit: &Permit,
        device: DeviceId,
    ) -> Result<(), ServiceError> {
        let scope = self.scope(permit)?;
        let view = self.consensus().state_store();
        if scope.is_limited() && !scope.covers(&query::groups_of(view, device)?) {
            self.check_can_deny()?;
            return Err(self.out_of_scope(permit));
        }
        Ok(())
    }

    /// Returns the error for a call outside the caller's scope. The refusal is counted and audited
    /// later.
    pub(super) fn out_of_scope(&self, permit: &Permit) -> ServiceError {
        self.denied(permit, Denied::outside_groups(permit.actor()))
    }

    /// Refuses an operation on all devices if the caller's grants are limited to groups.
    pub(super) fn check_unlimited(&self, permit: &Permit) -> Result<(), ServiceError> {
        if self.scope(permit)?.is_limited() {
            return Err(self.denied(permit, Denied::not_all_devices(permit.actor())));
        }
        Ok(())
    }

    fn denied(&self, permit: &Permit, denied: Denied) -> ServiceError {
        self.count_denied(permit.caller().origin(), permit.operation().name(), denied.reason);
        ServiceError::Denied(denied)
    }
}
