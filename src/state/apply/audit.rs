//! Appends records to the audit log.

use std::net::IpAddr;

use holdfast_core::domain::{Actor, AuditAction, AuditOutcome, AuditRecord, RequestId};

use super::audit_fields::{AuditFields, detail_text};
use super::{Batch, Context, RuleResult, require_node};
use crate::query::{forwarded_from, key_record};
use crate::records::keys;
use crate::{
    Accepted, CommandBody, DisclosureFailed, Forwarded, Position, RefusalCount, Store, StoreError,
    Table, codec,
};

/// Outcome recorded for a disclosure whose key could not be decrypted. It is the reason that the
/// requester received.
const DECRYPTION_FAILED_REASON: &str = "INTEGRITY_CHECK_FAILED";

/// The input of an audit record: the actor, the action and its outcome.
struct AuditEvent {
    actor: Option<Actor>,
    request_id: Option<RequestId>,
    action: AuditAction,
    outcome: AuditOutcome,
    count: u64,
    audit_fields: AuditFields,
    address: Option<IpAddr>,
}

impl<S: Store> Batch<'_, S> {
    /// Returns the audit fields of a command body, plus the device and volume of the key that it
    /// names, so that a search of the audit log by device finds the attempt.
    pub(super) fn audit_fields_for(&self, body: &CommandBody) -> Result<AuditFields, StoreError> {
        let audit_fields = AuditFields::of_body(body);
        let Some(protector) = audit_fields.protector.filter(|_| audit_fields.device.is_none())
        else {
            return Ok(audit_fields);
        };
        Ok(match key_record(&self.txn, protector, audit_fields.version)? {
            Some(key) => {
                AuditFields { device: Some(key.device), volume: Some(key.volume), ..audit_fields }
            }
            None => audit_fields,
        })
    }

    /// Appends the audit record of a command.
    pub(super) fn record(
        &mut self,
        context: &Context<'_>,
        action: AuditAction,
        outcome: AuditOutcome,
        audit_fields: AuditFields,
    ) {
        let actor = Some(context.command.actor.clone());
        let (request_id, address) = (Some(context.command.request_id), context.command.address);
        self.append(
            context.position,
            AuditEvent { actor, request_id, action, outcome, count: 1, audit_fields, address },
        );
    }

    /// Appends the audit record of a command that cannot be decoded. The record contains nothing
    /// from the command, because different program versions could decode different parts of it.
    pub(super) fn record_unreadable(&mut self, position: Position) {
        let action = AuditAction::Unreadable;
        let outcome = AuditOutcome::Refused("UNREADABLE".into());
        let audit_fields = AuditFields::default();
        let (actor, request_id, address) = (None, None, None);
        let event =
            AuditEvent { actor, request_id, action, outcome, count: 1, audit_fields, address };
        self.append(position, event);
    }

    /// Appends the audit record of requests that a node refused itself, without proposing them.
    pub(super) fn record_refusal(&mut self, context: &Context<'_>, refusal: &RefusalCount) {
        let node = &context.command.actor;
        let event = AuditEvent {
            actor: Some(refusal.actor.clone()),
            request_id: Some(context.command.request_id),
            action: AuditAction::Refuse,
            outcome: AuditOutcome::Refused(refusal.reason.as_str().to_owned().into()),
            count: refusal.count,
            address: refusal.address,
            audit_fields: AuditFields {
                detail: detail_text(format!("{} at {node}", refusal.action)),
                device: refusal.device,
                ..AuditFields::default()
            },
        };
        self.append(context.position, event);
    }

    /// Appends an audit record, in the requester's name, stating that an already audited disclosure
    /// delivered no key.
    pub(super) fn record_failure(
        &mut self,
        context: &Context<'_>,
        failed: &DisclosureFailed,
        audit_fields: AuditFields,
    ) {
        let event = AuditEvent {
            actor: Some(failed.requester.clone()),
            request_id: Some(failed.request),
            action: AuditAction::Disclose,
            outcome: AuditOutcome::Refused(DECRYPTION_FAILED_REASON.into()),
            count: 1,
            audit_fields,
            address: None,
        };
        self.append(context.position, event);
    }

    /// Stores how far the leader has forwarded the audit log to each destination. The positions
    /// never decrease, because another leader may have forwarded more. No audit record is written,
    /// because it would have to be forwarded too.
    pub(super) fn update_forwarding_progress(
        &mut self,
        context: &Context<'_>,
        reached: &Forwarded,
    ) -> RuleResult<Accepted> {
        require_node(context)?;
        let known = forwarded_from(&self.txn)?;
        let (last, of) = (self.meta.audit.sequence, |known: u64, reached: u64| known.max(reached));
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

    fn append(&mut self, position: Position, event: AuditEvent) {
        let AuditEvent { actor, request_id, action, outcome, count, audit_fields, address } = event;
        let record = AuditRecord {
            sequence: self.meta.audit.sequence + 1,
            time: self.meta.time,
            log_term: position.term,
            log_index: position.index,
            count,
            actor,
            action,
            outcome,
            request_id,
            device: audit_fields.device,
            volume: audit_fields.volume,
            protector: audit_fields.protector,
            version: audit_fields.version,
            reason: audit_fields.reason,
            user: audit_fields.user,
            ticket: audit_fields.ticket,
            detail: audit_fields.detail,
            address,
            previous_hash: self.meta.audit.hash,
        };
        let value = codec::encode(&record);
        self.txn.insert(Table::Audit, keys::sequence(record.sequence), value);
        self.meta.audit = record.head();
    }
}
