//! The disclosure policy, and mass recovery, which temporarily suspends its quotas.
//!
//! Dual control stays in force during a mass recovery, for three reasons. Few devices are under
//! dual control. They are the likely target of an attacker who hides among the many disclosures.
//! And an approved disclosure is not charged to any quota anyway.

use holdfast_core::domain::{
    AuditAction, AuditCode, AuditOutcome, Detail, Right, Timestamp, limits,
};

use crate::apply::audit::fields::{cause, disclosure_policy, period};
use crate::apply::{Batch, Context, RuleResult};
use crate::query::{mass_recovery_from, policy_from};
use crate::records::{MassRecovery, PolicyRecord, keys};
use crate::{
    Accepted, Rejection, SetDisclosurePolicy, StartMassRecovery, StoreError, Table, codec,
};

impl Batch<'_> {
    /// Sets the disclosure policy. Disclosures counted under the previous policy still count
    /// towards the quotas.
    pub(in crate::apply) fn set_policy(
        &mut self,
        context: &Context<'_>,
        set: &SetDisclosurePolicy,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) =
            self.replay_or_authorize(context, Right::ChangeDisclosureControls)?
        {
            return Ok(accepted);
        }

        let old = self.policy()?;
        if set.revision != old.revision {
            return Err(Rejection::PolicyChanged(old.revision).into());
        }
        if set.policy.has_dual_control() && !self.meta.mode.is_two_person() {
            return Err(Rejection::TwoPersonModeRequired.into());
        }

        let changed = old.policy != set.policy;
        if changed {
            let record = PolicyRecord {
                revision: old.revision.saturating_add(1),
                policy: set.policy.clone(),
                set_by: context.command.actor.clone(),
                set_at: self.meta.time,
            };
            self.put_policy(&record)?;
        }

        let old = old.policy.parts();
        let details = disclosure_policy(&set.policy)
            .with(Detail::OldRequesterPerHour, old.requester_hour)
            .with(Detail::OldRequesterPerDay, old.requester_day)
            .with(Detail::OldClusterPerHour, old.cluster_hour)
            .with(Detail::OldApprovalSeconds, old.approval_ms.div_ceil(1000))
            .with_all(Detail::OldDualControl, old.dual_control);
        self.finish_change_with(context, changed, details.into())
    }

    /// Returns the current disclosure policy. A policy exists from bootstrap onwards.
    pub(in crate::apply) fn policy(&self) -> RuleResult<PolicyRecord> {
        Ok(policy_from(&self.txn)?.ok_or(Rejection::NotBootstrapped)?)
    }

    pub(in crate::apply) fn put_policy(&mut self, record: &PolicyRecord) -> Result<(), StoreError> {
        self.txn.put(Table::Controls, &keys::POLICY.into(), codec::encode(record))
    }

    /// Returns the number of the mass recovery that currently suspends the quotas, if any.
    pub(in crate::apply) fn active_mass_recovery(&self) -> Option<u64> {
        let is_active = self.meta.time < self.meta.mass_recovery_until;
        is_active.then_some(self.meta.mass_recoveries)
    }

    /// Starts a mass recovery, which temporarily suspends all disclosure quotas.
    pub(in crate::apply) fn start_mass_recovery(
        &mut self,
        context: &Context<'_>,
        start: &StartMassRecovery,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) =
            self.replay_or_authorize(context, Right::ChangeDisclosureControls)?
        {
            return Ok(accepted);
        }

        if self.active_mass_recovery().is_some() {
            return Err(Rejection::MassRecoveryOn(self.meta.mass_recovery_until).into());
        }

        self.meta.mass_recoveries += 1;
        let recovery = MassRecovery {
            number: self.meta.mass_recoveries,
            duration_ms: start.duration_ms.min(*limits::MASS_RECOVERY_MS.end()),
            reason: start.reason.clone(),
            started_by: context.command.actor.clone(),
            started_at: self.meta.time,
            approved_by: context.approver.cloned(),
            ended: None,
        };
        self.meta.mass_recovery_until = recovery.until().unwrap_or_default();
        self.put_mass_recovery(&recovery)?;

        let details = period(recovery.duration_ms)
            .with(Detail::MassRecovery, recovery.number)
            .with_reason(&recovery.reason);
        self.finish_change_with(context, true, details.into())
    }

    /// Ends a mass recovery. Any administrator may do this.
    pub(in crate::apply) fn end_mass_recovery(
        &mut self,
        context: &Context<'_>,
        number: u64,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) =
            self.replay_or_authorize(context, Right::ChangeDisclosureControls)?
        {
            return Ok(accepted);
        }

        let recovery = self.mass_recovery(number)?;
        if recovery.until().is_some_and(|until| until <= self.meta.time) {
            return Err(Rejection::NoMassRecovery.into());
        }

        let ended = Some((context.command.actor.clone(), self.meta.time));
        self.put_mass_recovery(&MassRecovery { ended, ..recovery })?;
        self.meta.mass_recovery_until = Timestamp::default();
        self.finish_effective_change(context)
    }

    /// Ends the mass recovery that is running, if there is one.
    pub(in crate::apply) fn end_any_mass_recovery(
        &mut self,
        context: &Context<'_>,
        code: AuditCode,
    ) -> Result<(), StoreError> {
        let now = self.meta.time;
        self.meta.mass_recovery_until = Timestamp::default();

        let Some(recovery) = mass_recovery_from(&self.txn)? else { return Ok(()) };
        if recovery.until().is_none_or(|until| until <= now) {
            return Ok(());
        }

        let fields = cause(code).with(Detail::MassRecovery, recovery.number).into();
        self.record(context, AuditAction::MassRecoveryEnd, AuditOutcome::Ok, fields);
        let ended = Some((context.command.actor.clone(), now));
        self.put_mass_recovery(&MassRecovery { ended, ..recovery })
    }

    /// Returns the latest mass recovery. Rejects the command unless it has this number and has not
    /// been ended.
    fn mass_recovery(&self, number: u64) -> RuleResult<MassRecovery> {
        let recovery = mass_recovery_from(&self.txn)?
            .filter(|recovery| recovery.number == number && recovery.ended.is_none())
            .ok_or(Rejection::NoMassRecovery)?;
        Ok(recovery)
    }

    fn put_mass_recovery(&mut self, recovery: &MassRecovery) -> Result<(), StoreError> {
        let value = codec::encode(recovery);
        self.txn.put(Table::Controls, &keys::MASS_RECOVERY.into(), value)
    }
}
