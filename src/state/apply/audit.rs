//! Writing the audit chain.

use std::net::IpAddr;

use holdfast_core::domain::{Actor, AuditAction, AuditOutcome, AuditRecord, RequestId};

use super::facts::{Facts, words};
use super::{Batch, Context, Ruled, own_node};
use crate::query::{forwarded_from, key_record};
use crate::records::keys;
use crate::{
    Accepted, CommandBody, DisclosureFailed, Forwarded, Position, RefusalCount, StateVersion,
    Store, StoreError, Table, codec,
};

/// What the record says of a disclosure whose key did not open: the reason that the requester was given.
const DOES_NOT_OPEN: &str = "INTEGRITY_CHECK_FAILED";

/// Who asked for what, and how it ended.
struct Event {
    actor: Option<Actor>,
    request_id: Option<RequestId>,
    action: AuditAction,
    outcome: AuditOutcome,
    count: u64,
    facts: Facts,
    address: Option<IpAddr>,
}

impl<S: Store> Batch<'_, S> {
    /// What a command's body says, and whose key it is about: whoever asks what was tried with a device finds it by that.
    pub(super) fn facts_about(&self, body: &CommandBody) -> Result<Facts, StoreError> {
        let facts = Facts::of_body(body);
        let Some(protector) = facts.protector.filter(|_| facts.device.is_none()) else {
            return Ok(facts);
        };
        Ok(match key_record(&self.txn, protector, facts.version)? {
            Some(key) => Facts { device: Some(key.device), volume: Some(key.volume), ..facts },
            None => facts,
        })
    }

    /// Writes the record of a command.
    pub(super) fn record(
        &mut self,
        context: &Context<'_>,
        action: AuditAction,
        outcome: AuditOutcome,
        facts: Facts,
    ) {
        let actor = Some(context.command.actor.clone());
        let (request_id, address) = (Some(context.command.request_id), context.command.address);
        self.append(
            context.position,
            Event { actor, request_id, action, outcome, count: 1, facts, address },
        );
    }

    /// Writes the record of a command that can't be read. It says nothing of the command, because different versions could
    /// read different parts of it.
    pub(super) fn record_unreadable(&mut self, position: Position) {
        let action = AuditAction::Unreadable;
        let outcome = AuditOutcome::Refused("UNREADABLE".into());
        let facts = Facts::default();
        let (actor, request_id, address) = (None, None, None);
        let event = Event { actor, request_id, action, outcome, count: 1, facts, address };
        self.append(position, event);
    }

    /// Writes the record of refusals that a node decided on.
    pub(super) fn record_refusal(&mut self, context: &Context<'_>, refusal: &RefusalCount) {
        let node = &context.command.actor;
        let event = Event {
            actor: Some(refusal.actor.clone()),
            request_id: Some(context.command.request_id),
            action: AuditAction::Refuse,
            outcome: AuditOutcome::Refused(refusal.reason.as_str().to_owned().into()),
            count: refusal.count,
            address: refusal.address,
            facts: Facts {
                detail: words(format!("{} at {node}", refusal.action)),
                device: refusal.device,
                ..Facts::default()
            },
        };
        self.append(context.position, event);
    }

    /// Writes beside the record of a disclosure that nobody got the key, in the name of whoever had asked for it.
    pub(super) fn record_failure(
        &mut self,
        context: &Context<'_>,
        failed: &DisclosureFailed,
        facts: Facts,
    ) {
        let event = Event {
            actor: Some(failed.requester.clone()),
            request_id: Some(failed.request),
            action: AuditAction::Disclose,
            outcome: AuditOutcome::Refused(DOES_NOT_OPEN.into()),
            count: 1,
            facts,
            address: None,
        };
        self.append(context.position, event);
    }

    /// The leader has forwarded the chain that far. Nothing goes back: another leader may have come further. There is no audit record, which
    /// would have to be forwarded too.
    pub(super) fn note_forwarded(
        &mut self,
        context: &Context<'_>,
        reached: &Forwarded,
    ) -> Ruled<Accepted> {
        own_node(context)?;
        let known = forwarded_from(&self.txn)?;
        let (last, of) = (self.heads.audit.sequence, |known: u64, reached: u64| known.max(reached));
        // A former leader's note may arrive late. Mail is finished if either note reports that.
        let is_pending = |note: &Forwarded, sequence: &u64| {
            *sequence > note.mail || note.mail_pending.contains(sequence)
        };
        let mail_pending = known.mail_pending.union(&reached.mail_pending).copied();
        let mail_pending = mail_pending
            .filter(|one| *one <= last && is_pending(&known, one) && is_pending(reached, one));
        let forwarded = Forwarded {
            mail_pending: mail_pending.collect(),
            file: of(known.file, reached.file).min(last),
            syslog: of(known.syslog, reached.syslog).min(last),
            webhook: of(known.webhook, reached.webhook).min(last),
            mail: of(known.mail, reached.mail).min(last),
        };
        let changed = forwarded != known;
        if changed {
            self.txn.put(Table::Controls, &keys::FORWARDED.into(), codec::encode(&forwarded))?;
        }
        Ok(Accepted::Done { changed })
    }

    fn append(&mut self, position: Position, event: Event) {
        let Event { actor, request_id, action, outcome, count, facts, address } = event;
        // An older program would leave it out, and come to another hash.
        let address = address.filter(|_| self.heads.version >= StateVersion::COMPLIANCE);
        let record = AuditRecord {
            sequence: self.heads.audit.sequence + 1,
            time: self.heads.time,
            log_term: position.term,
            log_index: position.index,
            count,
            actor,
            action,
            outcome,
            request_id,
            device: facts.device,
            volume: facts.volume,
            protector: facts.protector,
            version: facts.version,
            reason: facts.reason,
            user: facts.user,
            ticket: facts.ticket,
            detail: facts.detail,
            address,
            previous_hash: self.heads.audit.hash,
        };
        let value = codec::encode(&record);
        self.txn.insert(Table::Audit, keys::sequence(record.sequence), value);
        self.heads.audit = record.head();
    }
}
