//! The compliance policy, and who is exempt from it. What the rules mean is nothing to the state machine: readers judge devices by them.

use super::{Batch, Context, Ruled, own_device, own_node};
use crate::domain::{Actor, DAY_MS, DeviceId, Right, Timestamp, User, limits};
use crate::state::query::{Source as _, exemption_from, exemptions_from, policy_version_from};
use crate::state::records::{ExemptionRecord, ExemptionState, PolicyVersion, keys};
use crate::state::{
    Accepted, DayTotal, DecideExemption, Rejection, RequestExemption, SetCompliancePolicy, Store,
    StoreError, Table, codec,
};

impl<S: Store> Batch<'_, S> {
    /// An administrator sets the policy. Only so many versions are kept.
    pub(super) fn set_compliance_policy(
        &mut self,
        context: &Context<'_>,
        set: &SetCompliancePolicy,
    ) -> Ruled<Accepted> {
        if let Some(accepted) = self.changed_before(context, Right::ChangeCompliance)? {
            return Ok(accepted);
        }
        let last = self.heads.compliance_policy;
        if set.replaces != last {
            return Err(Rejection::PolicyChanged(last).into());
        }
        let changed =
            policy_version_from(&self.txn, last)?.is_none_or(|last| last.text != set.text);
        if changed {
            let version = last.saturating_add(1);
            let record = PolicyVersion {
                version,
                text: set.text.clone(),
                set_by: context.command.actor.clone(),
                set_at: self.heads.time,
            };
            let key = keys::sequence(version);
            self.txn.put(Table::Policies, &key, codec::encode(&record))?;
            self.heads.compliance_policy = version;
            if let Some(old) = version.checked_sub(limits::POLICY_VERSIONS).filter(|old| *old > 0) {
                self.txn.remove(Table::Policies, &keys::sequence(old))?;
            }
        }
        self.finish_change(context, changed)
    }

    /// A device asks for a user of its own, or the help desk for any. One that is not over stays as it is, unless the help desk asks
    /// after a device: that one counts for this device alone.
    pub(super) fn request_exemption(
        &mut self,
        context: &Context<'_>,
        request: &RequestExemption,
    ) -> Ruled<Accepted> {
        if let (Actor::Agent(_), Some(id)) = (&context.command.actor, request.device) {
            own_device(context, id)?;
            if let Some(request) = self.recall(context)? {
                return Ok(request.change());
            }
            self.check_uses(id, &request.user)?;
        } else if let Some(accepted) = self.changed_before(context, Right::RequestExemptions)? {
            return Ok(accepted);
        } else {
            let permitted = self.permitted(context, Right::RequestExemptions)?;
            if permitted.reach.is_limited() {
                // Users are in no group: a device of theirs says whether they are within reach.
                let device = request.device.ok_or(Rejection::UnknownUser)?;
                self.check_reach(&permitted, device)?;
                self.check_uses(device, &request.user)?;
            }
        }
        let known = exemption_from(&self.txn, &request.user)?;
        let known = known.filter(|known| known.until > self.heads.time);
        if let Some(refused) = known.as_ref().filter(|one| one.state == ExemptionState::Refused) {
            return Err(Rejection::ExemptionRefused(refused.until).into());
        }
        let is_device = |actor: &Actor| matches!(actor, Actor::Agent(_));
        let changed =
            known.is_none_or(|known| is_device(&known.by) && !is_device(&context.command.actor));
        if changed {
            self.put_exemption(&ExemptionRecord {
                user: request.user.clone(),
                state: ExemptionState::Requested,
                until: self.in_days(limits::EXEMPTION_DAYS),
                by: context.command.actor.clone(),
                at: self.heads.time,
                reason: request.reason.clone(),
                device: request.device,
            })?;
        }
        self.finish_change(context, changed)
    }

    fn check_uses(&mut self, device: DeviceId, user: &User) -> Ruled<()> {
        let is_it = |known: &User| keys::exemption(known) == keys::exemption(user);
        let device = self.device(device)?;
        if device.is_some_and(|device| device.users.iter().any(is_it)) {
            return Ok(());
        }
        Err(Rejection::UnknownUser.into())
    }

    /// An administrator decides, whether or not somebody has asked.
    pub(super) fn decide_exemption(
        &mut self,
        context: &Context<'_>,
        decide: &DecideExemption,
    ) -> Ruled<Accepted> {
        if let Some(accepted) = self.changed_before(context, Right::ChangeCompliance)? {
            return Ok(accepted);
        }
        let known = exemption_from(&self.txn, &decide.user)?;
        let (state, days) = match decide.approve {
            true => (ExemptionState::Approved, decide.days.min(limits::EXEMPTION_MOST_DAYS)),
            false => (ExemptionState::Refused, limits::EXEMPTION_DAYS),
        };
        self.put_exemption(&ExemptionRecord {
            user: decide.user.clone(),
            state,
            until: self.in_days(days),
            by: context.command.actor.clone(),
            at: self.heads.time,
            reason: decide.reason.clone(),
            device: known.and_then(|known| known.device),
        })?;
        self.finish_change(context, true)
    }

    /// The leader has counted the devices of a day. Whoever comes second changes nothing. There is no audit record: it is about nobody.
    pub(super) fn note_total(
        &mut self,
        context: &Context<'_>,
        total: &DayTotal,
    ) -> Ruled<Accepted> {
        own_node(context)?;
        let key = keys::day(total.day);
        let changed = self.txn.get(Table::Totals, &key)?.is_none();
        if changed {
            self.txn.put(Table::Totals, &key, codec::encode(total))?;
            let old = self.txn.range(Table::Totals, &[], &[], 2)?;
            let kept_from = keys::day(total.day.saturating_sub(limits::TOTAL_DAYS));
            for (old, _) in old.into_iter().filter(|(old, _)| *old < kept_from) {
                self.txn.remove(Table::Totals, &old)?;
            }
        }
        Ok(Accepted::Done { changed })
    }

    fn in_days(&self, days: u32) -> Timestamp {
        let ms = u64::from(days).saturating_mul(DAY_MS);
        Timestamp::from_millis(self.heads.time.as_millis().saturating_add(ms))
    }

    /// Writes an exemption. Where there are as many as may be, those that are over or refused make room.
    fn put_exemption(&mut self, exemption: &ExemptionRecord) -> Ruled<()> {
        let key = keys::exemption(&exemption.user);
        if self.txn.get(Table::Exemptions, &key)?.is_none() {
            if self.heads.exemptions >= limits::EXEMPTIONS {
                self.forget_exemptions()?;
            }
            if self.heads.exemptions >= limits::EXEMPTIONS {
                return Err(Rejection::TooManyExemptions(self.heads.exemptions).into());
            }
            self.heads.exemptions += 1;
        }
        Ok(self.txn.put(Table::Exemptions, &key, codec::encode(exemption))?)
    }

    fn forget_exemptions(&mut self) -> Result<(), StoreError> {
        for old in exemptions_from(&self.txn)? {
            if old.until <= self.heads.time || old.state == ExemptionState::Refused {
                self.txn.remove(Table::Exemptions, &keys::exemption(&old.user))?;
                self.heads.exemptions = self.heads.exemptions.saturating_sub(1);
            }
        }
        Ok(())
    }
}
