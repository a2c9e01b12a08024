//! Erasure of a user's personal data. An administrator begins an erasure, and the leader proposes
//! bounded steps until it has finished. The progress is replicated, so the next leader continues.

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_core::domain::{
    Actor, AuditAction, AuditCode, AuditDetails, AuditOutcome, AuditRecord, Detail, ErasedParts,
    PersonalPart, Right, Settings, Timestamp, limits,
};

use super::audit_fields::AuditFields;
use super::{Batch, Context, RuleResult, require_node};
use crate::query::{
    device_restrictions, due_erasure_from, erasures_from, granted_from, stored_audit_records_after,
    user_domains_from,
};
use crate::records::{Erasure, ErasureStage, keys};
use crate::{
    Accepted, CommandBody, Destination, EraseUser, Person, Rejection, Store, StoreError, Table,
    codec,
};

impl<S: Store> Batch<'_, S> {
    /// Begins an erasure, once a second administrator has approved it or its delay has passed.
    pub(super) fn erase_user(
        &mut self,
        context: &Context<'_>,
        erase: &EraseUser,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::EraseUsers)? {
            return Ok(accepted);
        }
        if erase.person.user.domain().is_empty()
            && user_domains_from(&self.txn)?.is_bare_name_ambiguous()
        {
            return Err(Rejection::AmbiguousUser.into());
        }
        // An erasure is for people who have left. It must not hide what current staff have done.
        for login in &erase.person.logins {
            let has_role = match login {
                Actor::Operator(name) => granted_from(&self.txn, name)? != Default::default(),
                Actor::Oidc(_) | Actor::Node(_) | Actor::Agent(_) => false,
            };
            if has_role || *login == context.command.actor {
                return Err(Rejection::LoginInUse(login.clone()).into());
            }
        }
        let stored = erasures_from(&self.txn)?;
        // Erasures finish in order, so if the oldest has not finished, none has.
        let displaced = stored.first().filter(|_| stored.len() >= limits::MAX_ERASURES);
        if displaced.is_some_and(|oldest| oldest.stage != ErasureStage::Finished) {
            return Err(Rejection::TooManyErasures(stored.len()).into());
        }
        if let Some(held) = self.hold_if_loosening(context)? {
            return Ok(held);
        }
        if let Some(oldest) = displaced {
            self.txn.remove(Table::Controls, &keys::erasure(oldest.number))?;
        }
        self.put_erasure(&Erasure {
            number: self.meta.audit.sequence + 1,
            person: Some(erase.person.clone()),
            requested_by: Some(context.command.actor.clone()),
            stage: ErasureStage::Logins,
            read: 0,
            erased: 0,
            held: 0,
            begun_at: self.meta.time,
            finished_at: Timestamp::default(),
        })?;
        self.finish_change(context, true)
    }

    /// Takes one step of the oldest unfinished erasure, unless one of `feeds` has yet to receive a
    /// record that the erasure covers.
    pub(super) fn continue_erasure(
        &mut self,
        context: &Context<'_>,
        feeds: &BTreeSet<Destination>,
    ) -> RuleResult<Accepted> {
        require_node(context)?;
        let due = due_erasure_from(&self.txn, feeds)?;
        let Some((person, mut erasure)) = due.and_then(|one| Some((one.person.clone()?, one)))
        else {
            return Ok(Accepted::Done { changed: false });
        };
        match erasure.stage {
            ErasureStage::Logins => self.find_logins(&mut erasure, person)?,
            ErasureStage::Devices => {
                if self.erase_user_outside_audit_log(&person.user)? {
                    self.erase_controls(context, &person)?;
                    erasure.stage = ErasureStage::AuditLog;
                }
            }
            ErasureStage::AuditLog | ErasureStage::Finished => {
                self.erase_audit_records(context, &mut erasure, &person)?;
            }
        }
        self.put_erasure(&erasure)?;
        Ok(Accepted::Done { changed: true })
    }

    /// Adds the logins that the next page of the audit log links to the person's account.
    fn find_logins(&self, erasure: &mut Erasure, mut person: Person) -> Result<(), StoreError> {
        let domains = user_domains_from(&self.txn)?;
        let page = self.next_page(erasure)?;
        for record in &page {
            if let Some(login) = person.linked_login(record, &domains)
                && Some(login) != erasure.requested_by.as_ref()
                && person.logins.len() < limits::MAX_ERASURE_LOGINS
            {
                person.logins.insert(login.clone());
            }
        }
        erasure.person = Some(person);
        match page.last().filter(|last| last.sequence < erasure.number) {
            Some(last) => erasure.read = last.sequence,
            None => (erasure.stage, erasure.read) = (ErasureStage::Devices, 0),
        }
        Ok(())
    }

    /// Removes the counters and sessions of the person's logins, and the pending changes that name
    /// the person, which would otherwise bring the name back.
    fn erase_controls(&mut self, context: &Context<'_>, person: &Person) -> Result<(), StoreError> {
        for login in &person.logins {
            self.txn.remove(Table::Tallies, &keys::quota(login))?;
            self.txn.remove(Table::Tallies, &keys::self_service_quota(login))?;
            self.txn.remove(Table::Tallies, &keys::login_attempts(login))?;
            self.end_sessions_of(login)?;
        }
        let domains = user_domains_from(&self.txn)?;
        for change in self.pending_changes()? {
            let AuditFields { user, details, .. } = change.command.body.audit_fields();
            let mut all = vec![details];
            if let CommandBody::EditSettings(edits) = &change.command.body {
                // The audit fields of the command have the settings' names, but not their values.
                all.extend(Settings::default().describe_changes(&Settings::default().with(edits)));
            }
            if all.iter().any(|details| person.is_named_by(user.as_ref(), details, &domains)) {
                self.void_change(context, &change, AuditCode::UserErased)?;
            }
        }
        Ok(())
    }

    /// Erases the person's parts of the next page of the audit log, and appends the record that
    /// lists them. That record is also written by the last step, and never names the person.
    fn erase_audit_records(
        &mut self,
        context: &Context<'_>,
        erasure: &mut Erasure,
        person: &Person,
    ) -> Result<(), StoreError> {
        let (domains, by) = (user_domains_from(&self.txn)?, self.meta.audit.sequence + 1);
        let (mut parts, mut matched) = (ErasedParts::default(), 0);
        let page = self.next_page(erasure)?;
        if page.is_empty() {
            erasure.read = erasure.number;
        }
        for mut record in page {
            if matched == limits::MAX_RECORDS_ERASED_PER_STEP {
                break;
            }
            erasure.read = record.sequence;
            let is_caller = person.is_caller(&record);
            let is_subject = !record.subject.is_erased() && person.is_subject(&record, &domains);
            if !is_caller && !is_subject {
                continue;
            }
            matched += 1;
            if self.is_under_hold(&record)? {
                erasure.held = erasure.held.saturating_add(1);
                continue;
            }
            if is_caller {
                record.erase(PersonalPart::Caller, by);
                parts.callers.push(record.sequence);
            }
            if is_subject {
                record.erase(PersonalPart::Subject, by);
                parts.subjects.push(record.sequence);
            }
            self.txn.put(Table::Audit, &keys::sequence(record.sequence), codec::encode(&record))?;
            erasure.erased = erasure.erased.saturating_add(1);
        }
        let details = if erasure.read >= erasure.number {
            self.finish_erasure(erasure)?
        } else if parts == ErasedParts::default() {
            return Ok(());
        } else {
            AuditDetails::of(Detail::Erasure, erasure.number)
        };
        let fields = AuditFields { details, erased: parts, ..AuditFields::default() };
        self.record(context, AuditAction::Erasure, AuditOutcome::Ok, fields);
        Ok(())
    }

    /// Marks an erasure as finished, forgets whom it concerned, and returns its audit details.
    fn finish_erasure(&mut self, erasure: &mut Erasure) -> Result<AuditDetails, StoreError> {
        (erasure.person, erasure.requested_by) = (None, None);
        (erasure.stage, erasure.finished_at) = (ErasureStage::Finished, self.meta.time);
        let (table, key) = Table::PURGE_MARKER;
        self.txn.put(table, &Bytes::from_static(key), keys::sequence(erasure.number))?;
        let Erasure { number, erased, held, .. } = erasure;
        Ok(AuditDetails::of(Detail::Erasure, number)
            .with(Detail::ErasedRecords, erased)
            .with(Detail::HeldRecords, held))
    }

    fn is_under_hold(&self, record: &AuditRecord) -> Result<bool, StoreError> {
        let Some(device) = record.device else { return Ok(false) };
        Ok(device_restrictions(&self.txn, device)?.hold.is_some())
    }

    /// Returns the audit records that the next step of the erasure reads.
    fn next_page(&self, erasure: &Erasure) -> Result<Vec<AuditRecord>, StoreError> {
        let limit = limits::MAX_RECORDS_READ_PER_ERASURE_STEP;
        let mut page = stored_audit_records_after(&self.txn, erasure.read, limit)?;
        page.retain(|record| record.sequence <= erasure.number);
        Ok(page)
    }

    fn put_erasure(&mut self, erasure: &Erasure) -> Result<(), StoreError> {
        self.txn.put(Table::Controls, &keys::erasure(erasure.number), codec::encode(erasure))
    }
}
