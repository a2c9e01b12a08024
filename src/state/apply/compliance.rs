//! The compliance policy, and who is exempt from it. What the rules mean is nothing to the state machine: readers judge devices by them.

use holdfast_core::domain::{Actor, DAY_MS, DeviceId, Right, Timestamp, User, limits};

use super::{Batch, Context, Ruled, own_device, own_node};
use crate::query::{Source as _, exemption_from, exemptions_from, policy_version_from};
use crate::records::{ExemptionRecord, ExemptionState, PolicyVersion, keys};
use crate::{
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

    /// Records a request for an exemption. A request by a device, or by a help desk that is limited
    /// to groups, counts on the named device only. An exemption that has not expired stays as it
    /// is, except that an operator's request replaces a device's.
    pub(super) fn request_exemption(
        &mut self,
        context: &Context<'_>,
        request: &RequestExemption,
    ) -> Ruled<Accepted> {
        let (actor, now) = (&context.command.actor, self.heads.time);
        let scope = if let (Actor::Agent(_), Some(id)) = (actor, request.device) {
            own_device(context, id)?;
            if let Some(request) = self.recall(context)? {
                return Ok(request.change());
            }
            Some(id)
        } else if let Some(accepted) = self.changed_before(context, Right::RequestExemptions)? {
            return Ok(accepted);
        } else {
            let permitted = self.permitted(context, Right::RequestExemptions)?;
            if permitted.reach.is_limited() {
                // Users are in no group: a device of theirs says whether they are within reach.
                let device = request.device.ok_or(Rejection::UnknownUser)?;
                self.check_reach(&permitted, device)?;
                Some(device)
            } else {
                None
            }
        };
        if let Some(device) = scope {
            self.check_uses(device, &request.user)?;
        }
        let general = exemption_from(&self.txn, None, &request.user)?;
        match general.filter(|known| known.until > now) {
            Some(known) if known.state == ExemptionState::Refused => {
                return Err(Rejection::ExemptionRefused(known.until).into());
            }
            Some(_) => return self.finish_change(context, false),
            None => {}
        }
        let known = exemption_from(&self.txn, scope, &request.user)?;
        let changed = known
            .is_none_or(|known| known.until <= now || (is_device(&known.by) && !is_device(actor)));
        if changed {
            if let Actor::Agent(device) = actor {
                self.check_device_requests(*device)?;
            }
            self.put_exemption(&ExemptionRecord {
                user: request.user.clone(),
                state: ExemptionState::Requested,
                until: self.in_days(limits::EXEMPTION_DAYS),
                by: actor.clone(),
                at: now,
                reason: request.reason.clone(),
                device: request.device,
                device_only: scope.is_some(),
            })?;
        }
        self.finish_change(context, changed)
    }

    /// Rejects a device's request beyond its own limit or the limit of all devices. A device
    /// chooses its user names, so without these limits it could fill the table.
    fn check_device_requests(&self, device: DeviceId) -> Ruled<()> {
        let check = |prefix: &[u8], limit: usize| -> Ruled<()> {
            if self.heads.exemptions < limit as u64 {
                return Ok(());
            }
            let mut open = exemptions_from(&self.txn, prefix)?;
            open.retain(|one| is_device(&one.by) && one.until > self.heads.time);
            if open.len() >= limit {
                return Err(Rejection::TooManyExemptionRequests(limit).into());
            }
            Ok(())
        };
        check(&keys::exemptions_of_device(device), limits::DEVICE_USERS)?;
        check(keys::DEVICE_EXEMPTION_PREFIX, limits::DEVICE_EXEMPTION_REQUESTS)
    }

    /// Returns a user's requests that count on one device only.
    fn device_exemptions(&self, user: &User) -> Result<Vec<ExemptionRecord>, StoreError> {
        let mut all = exemptions_from(&self.txn, keys::DEVICE_EXEMPTION_PREFIX)?;
        all.retain(|one| keys::exemption(&one.user) == keys::exemption(user));
        Ok(all)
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
        let requested = self.device_exemptions(&decide.user)?.pop();
        let known = requested.or(exemption_from(&self.txn, None, &decide.user)?);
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
            device_only: false,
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

    /// Writes an exemption. One for all devices replaces the user's requests on single devices.
    /// If the table is full, expired records make room; for an operator, so do refusals.
    fn put_exemption(&mut self, exemption: &ExemptionRecord) -> Ruled<()> {
        if !exemption.device_only {
            for replaced in self.device_exemptions(&exemption.user)? {
                self.remove_exemption(&replaced)?;
            }
        }
        let key = keys::scoped_exemption(exemption.scope(), &exemption.user);
        if self.txn.get(Table::Exemptions, &key)?.is_none() {
            if self.heads.exemptions >= limits::EXEMPTIONS {
                self.forget_exemptions(!is_device(&exemption.by))?;
            }
            if self.heads.exemptions >= limits::EXEMPTIONS {
                return Err(Rejection::TooManyExemptions(self.heads.exemptions).into());
            }
            self.heads.exemptions += 1;
        }
        Ok(self.txn.put(Table::Exemptions, &key, codec::encode(exemption))?)
    }

    fn forget_exemptions(&mut self, also_refused: bool) -> Result<(), StoreError> {
        for old in exemptions_from(&self.txn, &[])? {
            if old.until <= self.heads.time
                || (also_refused && old.state == ExemptionState::Refused)
            {
                self.remove_exemption(&old)?;
            }
        }
        Ok(())
    }

    fn remove_exemption(&mut self, exemption: &ExemptionRecord) -> Result<(), StoreError> {
        self.heads.exemptions = self.heads.exemptions.saturating_sub(1);
        let key = keys::scoped_exemption(exemption.scope(), &exemption.user);
        self.txn.remove(Table::Exemptions, &key)
    }
}

const fn is_device(actor: &Actor) -> bool {
    matches!(actor, Actor::Agent(_))
}
