//! What a caller's grants allow, and which devices they reach, by the state that this node has applied.
//!
//! What changes something, and what opens a key, is decided again by apply. A search or a disclosure is not refused here for
//! its device: the record that apply writes then names who asked for which key.

use std::collections::BTreeSet;

use holdfast_auth::{Denied, Permit};
use holdfast_core::domain::{Actor, DeviceId, Reach, Role};
use holdfast_state::query;

use super::{Context, ServiceError};

impl Context {
    /// The roles of an actor: those that are granted, or those that the token of this very call gives.
    pub(super) fn roles_of(
        &self,
        actor: &Actor,
        of_token: &BTreeSet<Role>,
    ) -> Result<BTreeSet<Role>, ServiceError> {
        Ok(match actor {
            Actor::Operator(name) => query::roles_of(self.consensus().view(), name)?,
            Actor::Oidc(_) => of_token.clone(),
            Actor::Agent(_) | Actor::Node(_) => BTreeSet::new(),
        })
    }

    /// Decides about a permit again, by the deny-list and the grants of now. A refusal is counted, to be recorded later.
    pub(super) fn check_permit(&self, permit: &Permit) -> Result<(), ServiceError> {
        let actor = permit.actor();
        let entry =
            query::denial_of(self.consensus().view(), actor, permit.caller().certificate())?;
        let checked = match entry {
            Some(entry) => Err(Denied::by_list(actor, &entry)),
            None => permit.check(&self.roles_of(actor, permit.caller().roles())?),
        };
        checked.map_err(|denied| {
            self.count_denied(permit.caller().origin(), permit.operation().name(), denied.reason);
            denied.into()
        })
    }

    /// For which devices an operator has the right that was permitted. If it was taken away since, there are none.
    pub(super) fn reach(&self, permit: &Permit) -> Result<Reach, ServiceError> {
        let granted = match permit.actor() {
            Actor::Operator(name) => match permit.operation().right() {
                Some(right) => query::granted(self.consensus().view(), name)?.reach(right),
                None => None,
            },
            // By the token of this very call, which says nothing of groups of devices.
            Actor::Oidc(_) => Some(Reach::ALL),
            Actor::Agent(_) | Actor::Node(_) => None,
        };
        granted.ok_or_else(|| self.outside(permit))
    }

    /// Refuses what is about a device that an operator has no grant for.
    pub(super) fn check_reach(
        &self,
        permit: &Permit,
        device: DeviceId,
    ) -> Result<(), ServiceError> {
        let reach = self.reach(permit)?;
        let view = self.consensus().view();
        if reach.is_limited() && !reach.covers(&query::groups_of(view, device)?) {
            return Err(self.outside(permit));
        }
        Ok(())
    }

    /// The refusal; it is counted, to be recorded later.
    pub(super) fn outside(&self, permit: &Permit) -> ServiceError {
        self.denied(permit, Denied::outside_groups(permit.actor()))
    }

    /// Refuses what is about all devices, if the caller's grants are limited to groups.
    pub(super) fn check_unlimited(&self, permit: &Permit) -> Result<(), ServiceError> {
        if self.reach(permit)?.is_limited() {
            return Err(self.denied(permit, Denied::not_all_devices(permit.actor())));
        }
        Ok(())
    }

    fn denied(&self, permit: &Permit, denied: Denied) -> ServiceError {
        self.count_denied(permit.caller().origin(), permit.operation().name(), denied.reason);
        ServiceError::Denied(denied)
    }
}
