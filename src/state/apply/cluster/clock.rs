//! Advances the cluster's clock, and corrects the stored dates when the state's time goes back.
//!
//! A record that expires keeps its remaining lifetime. A delay whose start is now in the future
//! starts again. Any new kind of record with an expiry or a delay must be added to
//! [`Batch::correct_dates`].

use bytes::Bytes;
use holdfast_core::domain::{AuditCode, AuditDetails, DAY_MS, Detail, Right, Timestamp};

use crate::apply::{Batch, Context, RuleResult};
use crate::clock::{ClusterClock, earlier};
use crate::codec::TableValue;
use crate::query::{SCAN_RECORDS, Source as _, corruption_error, key_successor};
use crate::records::{
    Approval, Deletion, Device, ExemptionRecord, Grant, LoginAttempts, MassRecovery, PendingChange,
    QuotaWindow, ServiceToken, Session, Syncs, Tallies, Token, keys,
};
use crate::{Accepted, ClockReading, ClockStatus, CommandBody, StoreError, Table, codec};

/// A step back of the state's time.
#[derive(Debug, Clone, Copy)]
struct Correction {
    /// The state's time after the step.
    now: Timestamp,
    size_ms: u64,
    /// Only records that began after this time are moved back. Earlier records have correct dates
    /// and keep them.
    wrong_after: Timestamp,
}

impl Correction {
    /// Returns the milliseconds by which the dates of a record that began at `start` move back.
    fn shift_ms(self, start: Timestamp) -> u64 {
        if start > self.wrong_after { self.size_ms } else { 0 }
    }

    /// Corrects the dates of a record that expires. The first date is its start.
    fn shift<const N: usize>(self, dates: [&mut Timestamp; N]) {
        let Some(start) = dates.first() else { return };
        let ms = self.shift_ms(**start);
        for date in dates {
            *date = earlier(*date, ms);
        }
    }

    /// Corrects the start of a delay, or the date of a past event.
    fn clamp(self, date: &mut Timestamp) {
        *date = self.now.min(*date);
    }
}

impl Batch<'_> {
    /// Advances the state's time for a command, by the leader's clocks.
    pub(in crate::apply) fn advance_clock(
        &mut self,
        context: &Context<'_>,
        reading: Option<ClockReading>,
    ) -> Result<(), StoreError> {
        let previous_time = self.meta.time;
        let Some(reading) = reading else {
            // Only an entry that no leader has proposed, as in a test, has no reading.
            self.meta.time = previous_time.max(context.command.time);
            return Ok(());
        };

        let trusted_until =
            self.meta.clock.as_ref().map_or(previous_time, |clock| clock.trusted_until);
        let steps_before = self.meta.clock.as_ref().map(ClusterClock::accepted_steps_ms);
        let has_clock_changed = self.meta.advance_clock(reading);
        if has_clock_changed {
            // Void any pending acceptance of the clock. Otherwise the second administrator would
            // approve a different clock from the one that the first administrator saw.
            self.void_changes(context, AuditCode::Superseded, |old| {
                old.body == CommandBody::AcceptClock
            })?;
        }

        if self.meta.clock.as_ref().map(ClusterClock::accepted_steps_ms) < steps_before {
            // The sum of the accepted steps has shrunk, so a wrong time that had been accepted was
            // undone. Move all records back, so that a record that expired under the wrong time
            // stays expired.
            return self.correct_dates(previous_time, Timestamp::default());
        }

        self.correct_dates(previous_time, trusted_until.min(self.meta.time))
    }

    /// Accepts the servers' wall clock as correct.
    pub(in crate::apply) fn accept_clock(&mut self, context: &Context<'_>) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeCluster)? {
            return Ok(accepted);
        }

        let previous_time = self.meta.time;
        let changed = self.meta.clock_status() != ClockStatus::Trusted;
        if changed {
            self.meta.accept_clock();
            // All records move back, not only those that began while the clock was in doubt. A
            // record that expired under the wrong time therefore stays expired.
            self.correct_dates(previous_time, Timestamp::default())?;
        }

        self.finish_change(context, changed)
    }

    /// Returns the time of the next audit record, and adds flags to its details if the clock is in
    /// doubt or was set back.
    pub(in crate::apply) fn date_record(
        &mut self,
        details: AuditDetails,
    ) -> (Timestamp, AuditDetails) {
        let time = self.meta.audit_time();
        let status = self.meta.clock_status();

        let mut is_set_back = false;
        if let Some(clock) = &mut self.meta.clock {
            is_set_back = time < clock.last_audited;
            clock.last_audited = time;
        }

        // The times in the audit log ascend only within a run, so record that a new run starts
        // here.
        if is_set_back {
            let sequence = self.meta.audit.sequence + 1;
            self.txn.insert(Table::Controls, keys::audit_run(sequence), keys::sequence(sequence));
        }

        let details = details
            .with_flag(Detail::ClockInDoubt, status != ClockStatus::Trusted)
            .with_flag(Detail::ClockSetBack, is_set_back);
        (time, details)
    }

    /// Corrects the dates of a device that lie in the future. There are too many devices to correct
    /// in one log entry, so each is corrected when it is next written.
    pub(in crate::apply) fn correct_device(&self, device: &mut Device) {
        let now = self.meta.time;
        let clamp_to_now = |date: &mut Timestamp| *date = now.min(*date);

        clamp_to_now(&mut device.first_seen);
        clamp_to_now(&mut device.last_contact);
        clamp_to_now(&mut device.merged_at);
        if let Some(date) = &mut device.id_conflict_at {
            clamp_to_now(date);
        }
        if let Some(mark) = &mut device.retired {
            clamp_to_now(&mut mark.at);
        }

        for run in &mut device.runs {
            clamp_to_now(&mut run.reported_at);
        }
        for volume in &mut device.volumes {
            for key in &mut volume.run_keys {
                clamp_to_now(&mut key.reported_at);
            }
            clamp_to_now(&mut volume.rotation_deferred_at);
        }
    }

    /// Corrects the stored dates if the state's time is now earlier than `before`.
    fn correct_dates(
        &mut self,
        before: Timestamp,
        wrong_after: Timestamp,
    ) -> Result<(), StoreError> {
        let now = self.meta.time;
        let size_ms = before.as_millis().saturating_sub(now.as_millis());
        if size_ms == 0 {
            return Ok(());
        }

        let step = Correction { now, size_ms, wrong_after };
        self.correct_expiries(step)?;
        self.correct_counters(step)?;
        self.correct_starts(step)
    }

    fn correct_expiries(&mut self, step: Correction) -> Result<(), StoreError> {
        self.update_all(Table::Tokens, &[], |token: &mut Token| {
            step.shift([&mut token.issued_at, &mut token.expires_at]);
        })?;

        self.update_all(
            Table::Controls,
            keys::SERVICE_TOKEN_PREFIX,
            |token: &mut ServiceToken| {
                step.shift([&mut token.issued_at, &mut token.expires_at]);
            },
        )?;

        self.update_all(Table::Exemptions, &[], |exemption: &mut ExemptionRecord| {
            step.shift([&mut exemption.at, &mut exemption.until]);
            if let Some(request) = &mut exemption.request {
                step.shift([&mut request.at]);
            }
        })?;
        self.meta.exemption_writes = self.meta.exemption_writes.wrapping_add(1);

        self.update_all(Table::Sessions, &[], |session: &mut Session| {
            step.shift([&mut session.begun_at]);
            step.shift([&mut session.renewed_at]);
        })?;

        self.update_all(Table::Approvals, &[], |approval: &mut Approval| {
            // An approval runs from its decision, and a request from its creation.
            match &mut approval.decision {
                Some(decision) => {
                    step.shift([&mut decision.at, &mut approval.expires_at]);
                    step.shift([&mut approval.requested_at]);
                }
                None => step.shift([&mut approval.requested_at, &mut approval.expires_at]),
            }
        })?;

        let mut until = self.meta.mass_recovery_until;
        self.update_all(Table::Controls, keys::MASS_RECOVERY, |recovery: &mut MassRecovery| {
            step.shift([&mut recovery.started_at]);
            until = recovery.until().unwrap_or_default();
        })?;
        self.meta.mass_recovery_until = until;
        Ok(())
    }

    fn correct_counters(&mut self, step: Correction) -> Result<(), StoreError> {
        self.replace_each_record(Table::Tallies, &[], |key, value| {
            if key.starts_with(keys::LOGIN_ATTEMPTS_PREFIX) {
                let mut attempts: LoginAttempts = codec::decode(key, value)?;
                let LoginAttempts { internal, self_service, domain, unlocked_until } =
                    &mut attempts;
                for until in [
                    &mut internal.until,
                    &mut self_service.until,
                    &mut domain.until,
                    unlocked_until,
                ] {
                    *until = earlier(*until, step.size_ms);
                }
                return Ok(codec::encode(&attempts));
            }

            let mut tallies: Tallies = codec::decode(key, value)?;
            tallies.minutes.shift(QuotaWindow::HOUR, step.now, |start| step.shift_ms(start));
            tallies.hours.shift(QuotaWindow::DAY, step.now, |start| step.shift_ms(start));
            Ok(codec::encode(&tallies))
        })?;

        // Remove the daily totals from today onwards, which were stored under the wrong time.
        let today = keys::day(u32::try_from(step.now.as_millis() / DAY_MS).unwrap_or(u32::MAX));
        for (key, _) in self.txn.range(Table::Totals, &[], &today, SCAN_RECORDS)? {
            self.txn.remove(Table::Totals, &key)?;
        }
        Ok(())
    }

    fn correct_starts(&mut self, step: Correction) -> Result<(), StoreError> {
        step.clamp(&mut self.meta.waiting_day_began);
        step.clamp(&mut self.meta.rehearsed_at);

        self.update_all(Table::Controls, keys::CHANGE_PREFIX, |change: &mut PendingChange| {
            step.clamp(&mut change.proposed_at);
            if let Some(since) = &mut change.waiting_since {
                step.clamp(since);
            }
        })?;

        self.update_all(Table::Grants, &[], |grant: &mut Grant| step.clamp(&mut grant.granted_at))?;

        self.update_all(Table::Deletions, keys::DELETION_PREFIX, |deletion: &mut Deletion| {
            step.clamp(&mut deletion.scheduled_at);
        })?;

        self.update_all(Table::Controls, keys::SYNCS, |syncs: &mut Syncs| {
            for status in &mut syncs.statuses {
                step.clamp(&mut status.first_reported_at);
                if let Some(succeeded_at) = &mut status.succeeded_at {
                    step.clamp(succeeded_at);
                }
            }
        })
    }

    /// Applies `change` to every record of `table` whose key starts with `prefix`.
    fn update_all<T: TableValue>(
        &mut self,
        table: Table,
        prefix: &[u8],
        mut change: impl FnMut(&mut T),
    ) -> Result<(), StoreError> {
        self.replace_each_record(table, prefix, |key, value| {
            let mut record: T = codec::decode(key, value)?;
            change(&mut record);
            Ok(codec::encode(&record))
        })
    }

    /// Replaces the value of every record of `table` whose key starts with `prefix`.
    fn replace_each_record(
        &mut self,
        table: Table,
        prefix: &[u8],
        mut replace: impl FnMut(&[u8], &Bytes) -> Result<Bytes, codec::CodecError>,
    ) -> Result<(), StoreError> {
        let mut from = prefix.to_vec();
        loop {
            let records = self.txn.range(table, prefix, &from, SCAN_RECORDS)?;
            let Some((last, _)) = records.last() else { return Ok(()) };
            from = key_successor(last);

            for (key, value) in &records {
                let new = replace(key, value).map_err(corruption_error(table))?;
                if new != *value {
                    self.txn.put(table, key, new)?;
                }
            }
        }
    }
}
