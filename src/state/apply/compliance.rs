//! The compliance policy and exemptions from it. The state machine does not interpret the policy's
//! rules: readers evaluate devices against them.

mod check_in;
mod device_exemption;
pub(super) mod findings;
mod report;
mod tpm_order;
mod unlock_change;

use holdfast_core::domain::{Actor, DAY_MS, Detail, DeviceId, Right, Timestamp, User, limits};

use super::{Batch, Context, RuleResult, require_node, require_own_device};
use crate::query::{
    Source as _, exemption_from, exemptions_from, policy_version_from, user_domains_from,
};
use crate::records::{ExemptionRecord, ExemptionState, PolicyVersion, keys};
use crate::{
    Accepted, DayTotal, DecideExemption, Rejection, RequestExemption, SetCompliancePolicy,
    StoreError, Table, codec,
};

impl Batch<'_> {
    /// Sets the compliance policy. Only the last [`limits::MAX_POLICY_VERSIONS`] versions are kept.
    pub(super) fn set_compliance_policy(
        &mut self,
        context: &Context<'_>,
        set: &SetCompliancePolicy,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeCompliance)? {
            return Ok(accepted);
        }

        let last = self.meta.compliance_policy;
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
                set_at: self.meta.time,
            };
            let key = keys::sequence(version);
            self.txn.put(Table::Policies, &key, codec::encode(&record))?;
            self.meta.compliance_policy = version;

            if let Some(old) =
                version.checked_sub(limits::MAX_POLICY_VERSIONS).filter(|old| *old > 0)
            {
                self.txn.remove(Table::Policies, &keys::sequence(old))?;
            }
        }

        let version = changed.then_some(self.meta.compliance_policy);
        let details =
            super::audit::fields::compliance_policy(set).with_all(Detail::PolicyVersion, version);
        self.finish_change_with(context, changed, details.into())
    }

    /// Records a request to exempt a user from the compliance policy. A request by a device, or by
    /// a help desk that is limited to groups, applies to the named device only. An exemption that
    /// has not expired stays as it is, except that an operator's request replaces a device's.
    pub(super) fn request_exemption(
        &mut self,
        context: &Context<'_>,
        request: &RequestExemption,
    ) -> RuleResult<Accepted> {
        let Some(user) = request.subject.user() else {
            return self.request_device_exemption(context, request);
        };

        let actor = &context.command.actor;
        let now = self.meta.time;
        let scope = if let (Actor::Agent(_), Some(id)) = (actor, request.device) {
            require_own_device(context, id)?;
            if let Some(request) = self.earlier_request(context)? {
                return Ok(request.repeated_change_response());
            }
            Some(id)
        } else if let Some(accepted) =
            self.replay_or_authorize(context, Right::RequestExemptions)?
        {
            return Ok(accepted);
        } else {
            let permitted = self.authorize(context, Right::RequestExemptions)?;
            if permitted.scope.is_limited() {
                // Users belong to no group, so one of their devices determines whether they are in
                // scope.
                let device = request.device.ok_or(Rejection::UnknownUser)?;
                self.check_device_scope(&permitted, device)?;
                Some(device)
            } else {
                None
            }
        };
        if let Some(device) = scope {
            self.check_device_user(device, user)?;
        }

        let general = exemption_from(&self.txn, None, user)?;
        match general.filter(|known| known.until > now) {
            Some(known) if known.state == ExemptionState::Refused => {
                return Err(Rejection::ExemptionRefused(known.until).into());
            }
            Some(_) => return self.finish_change(context, false),
            None => {}
        }

        let known = exemption_from(&self.txn, scope, user)?;
        let changed = known
            .is_none_or(|known| known.until <= now || (is_device(&known.by) && !is_device(actor)));
        if changed {
            if let Actor::Agent(device) = actor {
                self.check_device_requests(*device)?;
            }
            self.put_exemption(&ExemptionRecord {
                subject: request.subject.clone(),
                state: ExemptionState::Requested,
                until: self.days_from_now(limits::DEFAULT_EXEMPTION_DAYS),
                by: actor.clone(),
                at: now,
                reason: request.reason.clone(),
                device: request.device,
                device_only: scope.is_some(),
                request: None,
                sequence: self.meta.audit.sequence + 1,
            })?;
        }

        self.finish_change(context, changed)
    }

    /// Rejects a device's exemption request if that device, or all devices together, have reached
    /// the limit of open requests. A device chooses its user names, so without these limits it
    /// could fill the exemptions table. Also rejects the request while an earlier one of the device
    /// has expired undecided: the device could otherwise stay exempt for ever, a week at a time.
    fn check_device_requests(&self, device: DeviceId) -> RuleResult<()> {
        let of_device = exemptions_from(&self.txn, &keys::exemptions_of_device(device))?;
        if let Some(exemption) = of_device
            .iter()
            .find(|exemption| is_device(&exemption.by) && exemption.until <= self.meta.time)
        {
            return Err(Rejection::ExemptionLapsed(exemption.until).into());
        }

        let check = |prefix: &[u8], limit: usize| -> RuleResult<()> {
            if self.meta.exemptions < limit as u64 {
                return Ok(());
            }

            let mut open = exemptions_from(&self.txn, prefix)?;
            open.retain(|exemption| is_device(&exemption.by) && exemption.until > self.meta.time);
            if open.len() >= limit {
                return Err(Rejection::TooManyExemptionRequests(limit).into());
            }
            Ok(())
        };

        check(&keys::exemptions_of_device(device), limits::MAX_DEVICE_USERS)?;
        check(keys::DEVICE_EXEMPTION_PREFIX, limits::MAX_DEVICE_EXEMPTION_REQUESTS)
    }

    /// Returns all exemptions of a person: those for all devices, and those for a single device.
    fn exemptions_of_person(&self, user: &User) -> Result<Vec<ExemptionRecord>, StoreError> {
        let mut exemptions = exemptions_from(&self.txn, &keys::exemptions_of_name(None, user))?;
        exemptions.extend(exemptions_from(&self.txn, keys::DEVICE_EXEMPTION_PREFIX)?);

        let domains = user_domains_from(&self.txn)?;
        let is_same_person =
            |other: &User| other.is_same(user) || domains.is_same_person(user, other);
        exemptions.retain(|exemption| exemption.subject.user().is_some_and(is_same_person));
        Ok(exemptions)
    }

    fn check_device_user(&mut self, device: DeviceId, user: &User) -> RuleResult<()> {
        let domains = user_domains_from(&self.txn)?;
        let is_same_person =
            |known: &User| known.is_same(user) || domains.is_same_person(user, known);

        let device = self.device(device)?;
        if device.is_some_and(|device| {
            device.users.iter().any(is_same_person) || self.meta.unconfirmed_restore().is_some()
        }) {
            return Ok(());
        }

        Err(Rejection::UnknownUser.into())
    }

    /// Approves or refuses an exemption from the compliance policy, whether or not one was
    /// requested.
    pub(super) fn decide_exemption(
        &mut self,
        context: &Context<'_>,
        decide: &DecideExemption,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeCompliance)? {
            return Ok(accepted);
        }

        let replaced = match decide.subject.user() {
            Some(user) => self.exemptions_of_person(user)?,
            None => Vec::from_iter(self.find_device_exemption(decide.device, &decide.subject)?),
        };

        // A newer request is no conflict, because a device could otherwise prevent its denial.
        let mut decided = replaced.iter().filter(|exemption| {
            exemption.state != ExemptionState::Requested && exemption.until > self.meta.time
        });
        if decide.seen.is_some_and(|seen| decided.any(|exemption| exemption.sequence > seen)) {
            return Err(Rejection::ExemptionDecided.into());
        }

        let answered = replaced
            .iter()
            .filter(|exemption| decide.seen.is_none_or(|seen| exemption.sequence <= seen))
            .max_by_key(|exemption| {
                (
                    exemption.is_waiting(self.meta.time),
                    !is_device(&exemption.by),
                    exemption.sequence,
                )
            });
        let device = decide.device.or_else(|| answered?.device);
        let (state, days) = if decide.approve {
            (ExemptionState::Approved, decide.days.min(limits::MAX_EXEMPTION_DAYS))
        } else {
            (ExemptionState::Refused, limits::DEFAULT_EXEMPTION_DAYS)
        };

        self.put_exemption(&ExemptionRecord {
            subject: decide.subject.clone(),
            state,
            until: self.days_from_now(days),
            by: context.command.actor.clone(),
            at: self.meta.time,
            reason: decide.reason.clone(),
            device,
            device_only: decide.subject.user().is_none(),
            request: answered.and_then(ExemptionRecord::requested),
            sequence: self.meta.audit.sequence + 1,
        })?;

        self.finish_change(context, true)
    }

    /// Stores the leader's compliance totals for one day, and prunes totals past their retention. A
    /// second total for the same day changes nothing. No audit record is written, because the
    /// totals concern no individual.
    pub(super) fn store_day_total(
        &mut self,
        context: &Context<'_>,
        total: &DayTotal,
    ) -> RuleResult<Accepted> {
        require_node(context)?;

        let key = keys::day(total.day);
        let changed = self.txn.get(Table::Totals, &key)?.is_none();
        if changed {
            self.txn.put(Table::Totals, &key, codec::encode(total))?;

            let old = self.txn.range(Table::Totals, &[], &[], 2)?;
            let kept_from = keys::day(total.day.saturating_sub(limits::TOTALS_RETENTION_DAYS));
            for (old, _) in old.into_iter().filter(|(old, _)| *old < kept_from) {
                self.txn.remove(Table::Totals, &old)?;
            }
        }

        Ok(Accepted::Done { changed })
    }

    pub(super) fn days_from_now(&self, days: u32) -> Timestamp {
        let ms = u64::from(days).saturating_mul(DAY_MS);
        Timestamp::from_millis(self.meta.time.as_millis().saturating_add(ms))
    }

    /// Stores an exemption. An exemption for all devices replaces all others of the same
    /// person. If the table is full, expired records are deleted; if the actor is an operator, so
    /// are refusals.
    pub(super) fn put_exemption(&mut self, exemption: &ExemptionRecord) -> RuleResult<()> {
        if let Some(user) = exemption.subject.user().filter(|_| !exemption.device_only) {
            let domains = user_domains_from(&self.txn)?;
            if user.domain().is_empty() && domains.is_bare_name_ambiguous() {
                return Err(Rejection::AmbiguousUser.into());
            }

            for replaced in self.exemptions_of_person(user)? {
                self.remove_exemption(&replaced)?;
            }
        }

        let key = keys::scoped_exemption(exemption.scope(), &exemption.subject);
        if self.txn.get(Table::Exemptions, &key)?.is_none() {
            if self.meta.exemptions >= limits::MAX_EXEMPTIONS {
                self.prune_exemptions(!is_device(&exemption.by))?;
            }
            if self.meta.exemptions >= limits::MAX_EXEMPTIONS {
                return Err(Rejection::TooManyExemptions(self.meta.exemptions).into());
            }
            self.meta.exemptions += 1;
        }

        self.meta.exemption_writes = self.meta.exemption_writes.wrapping_add(1);
        Ok(self.txn.put(Table::Exemptions, &key, codec::encode(exemption))?)
    }

    fn prune_exemptions(&mut self, also_refused: bool) -> Result<(), StoreError> {
        for old in exemptions_from(&self.txn, &[])? {
            if old.until <= self.meta.time || (also_refused && old.state == ExemptionState::Refused)
            {
                self.remove_exemption(&old)?;
            }
        }
        Ok(())
    }

    pub(super) fn remove_exemption(
        &mut self,
        exemption: &ExemptionRecord,
    ) -> Result<(), StoreError> {
        self.meta.exemption_writes = self.meta.exemption_writes.wrapping_add(1);
        self.meta.exemptions = self.meta.exemptions.saturating_sub(1);
        let key = keys::scoped_exemption(exemption.scope(), &exemption.subject);
        self.txn.remove(Table::Exemptions, &key)
    }
}

const fn is_device(actor: &Actor) -> bool {
    matches!(actor, Actor::Agent(_))
}
