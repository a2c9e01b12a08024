//! Pending changes: commands that wait for a second administrator or for a delay of 24 hours.
//!
//! A pending change stores the command as it was proposed. Releasing it runs the command's
//! ordinary rule again in the proposer's name, with all checks and with the usual audit record.

use std::borrow::Cow;

use holdfast_core::domain::{
    Actor, AuditAction, AuditCode, AuditDetails, AuditOutcome, Detail, Right, Salt, SettingEdit,
    limits,
};

use super::audit_fields::AuditFields;
use super::{Batch, Context, RuleError, RuleResult, generated_text, require_node};
use crate::query::pending_changes_from;
use crate::records::{PendingChange, RememberedResponse, keys};
use crate::{Accepted, Command, CommandBody, Held, Rejection, Store, StoreError, Table, codec};

impl<S: Store> Batch<'_, S> {
    /// Stores the command as a pending change if it loosens a control, and returns the response
    /// for its caller; `None` means that the command may be applied now. A rule calls this after
    /// its checks and before its first write.
    pub(super) fn hold_if_loosening(
        &mut self,
        context: &Context<'_>,
    ) -> RuleResult<Option<Accepted>> {
        if context.is_released {
            return Ok(None);
        }
        let body = &context.command.body;
        let Some(summary) = self.loosening(body)? else { return Ok(None) };
        self.check_change_capacity(body)?;
        let held = self.propose_change(context, summary)?;
        self.remember(context, RememberedResponse::Held(held))?;
        Ok(Some(Accepted::Held(held)))
    }

    /// Checks that the command can be stored as a pending change.
    pub(super) fn check_change_capacity(&self, body: &CommandBody) -> RuleResult<()> {
        let pending = self.pending_changes()?;
        let staying = pending.iter().filter(|change| !supersedes(body, change)).count();
        if staying >= limits::MAX_PENDING_CHANGES {
            return Err(Rejection::TooManyChanges(staying).into());
        }
        Ok(())
    }

    /// Stores the command as a pending change, and audits the proposal. The caller has checked the
    /// capacity.
    pub(super) fn propose_change(
        &mut self,
        context: &Context<'_>,
        summary: String,
    ) -> Result<Held, StoreError> {
        let (body, pending) = (&context.command.body, self.pending_changes()?);
        // A script that repeats its command must neither restart the delay nor fill the table.
        let (change, outcome) = match pending.into_iter().find(|one| one.command.body == *body) {
            Some(change) => (change, AuditOutcome::Repeated),
            None => {
                self.void_outdated_changes(context)?;
                (self.add_change(context, summary)?, AuditOutcome::Ok)
            }
        };
        let proposed = body.audit_fields();
        let details = proposed
            .details
            .with(Detail::Change, change.id)
            .with(Detail::ProposedAction, body.audit_action());
        let audit_fields = AuditFields { details, ..proposed };
        self.record(context, AuditAction::ChangePropose, outcome, audit_fields);
        let (effective_at, needs_approval) = (change.effective_at(), change.needs_approval());
        Ok(Held { id: change.id, effective_at, needs_approval })
    }

    /// Applies a pending change that a second administrator approves.
    pub(super) fn approve_change(
        &mut self,
        context: &Context<'_>,
        id: u64,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::DecidePendingChanges)? {
            return Ok(accepted);
        }
        let change = self.pending_change(id)?;
        self.check_two_administrators(&change.command, context.command)?;
        if change.needs_approval() {
            self.check_established([&change.command, context.command])?;
        }
        self.release(context, &change, Some(context.command))?;
        self.end_change(context, &change, (AuditAction::ChangeApprove, AuditOutcome::Ok), None)?;
        self.remember(context, RememberedResponse::GrantedChanged(true))?;
        Ok(Accepted::Done { changed: true })
    }

    /// Runs the rule of a pending change, after an approval or after its delay.
    fn release(
        &mut self,
        context: &Context<'_>,
        change: &PendingChange,
        approval: Option<&Command>,
    ) -> RuleResult<()> {
        // This is decided first, because the change must not vouch for its own approver.
        let changes_identities = self.changes_identities_alone(&change.command, approval)?;
        let approver = approval.map(|approval| &approval.actor);
        self.run_rule(&Context { approver, ..released_context(context, change) })?;
        if changes_identities {
            self.meta.identities_changed_at = self.meta.time;
        }
        Ok(())
    }

    /// Discards a pending change. Any administrator may do this, including the proposer.
    pub(super) fn cancel_change(&mut self, context: &Context<'_>, id: u64) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::DecidePendingChanges)? {
            return Ok(accepted);
        }
        let change = self.pending_change(id)?;
        self.end_change(context, &change, (AuditAction::ChangeCancel, AuditOutcome::Ok), None)?;
        self.remember(context, RememberedResponse::GrantedChanged(true))?;
        Ok(Accepted::Done { changed: true })
    }

    /// Applies every pending change whose delay has passed. A change that needs an approval, or
    /// that its rule now refuses, is discarded, and the audit record has the reason.
    pub(super) fn apply_due_changes(&mut self, context: &Context<'_>) -> RuleResult<Accepted> {
        require_node(context)?;
        let mut due = self.pending_changes()?;
        due.retain(|change| change.is_due(&self.meta));
        for change in &due {
            // An earlier change of the same pass may have made this one void.
            if self.txn.get(Table::Controls, &keys::pending_change(change.id))?.is_none() {
                continue;
            }
            let refused = |why: Rejection| AuditOutcome::Refused(Cow::Borrowed(why.reason()));
            let applied = match change.needs_approval() {
                true => Err(Rejection::SecondPersonRequired.into()),
                false => self.release(context, change, None),
            };
            let outcome = match applied {
                Ok(()) => AuditOutcome::Ok,
                Err(RuleError::Refused(rejection)) => refused(rejection),
                Err(RuleError::OutOfScope(_)) => refused(Rejection::OutsideGroups),
                Err(fault @ RuleError::Fault(_)) => return Err(fault),
            };
            self.end_change(context, change, (AuditAction::ChangeDue, outcome), None)?;
        }
        Ok(Accepted::Done { changed: !due.is_empty() })
    }

    /// Discards the pending changes that an accepted command makes void: the one for the same
    /// setting, and those whose proposer the command has revoked or denied.
    pub(super) fn void_outdated_changes(
        &mut self,
        context: &Context<'_>,
    ) -> Result<(), StoreError> {
        let body = &context.command.body;
        if body.setting().is_none() {
            return Ok(());
        }
        let removes_rights = matches!(body, CommandBody::Revoke { .. } | CommandBody::Deny { .. });
        for change in self.pending_changes()? {
            if supersedes(body, &change) {
                self.void_change(context, &change, AuditCode::Superseded)?;
            } else if removes_rights
                && !self.is_administrator(&released_context(context, &change))?
            {
                self.void_change(context, &change, AuditCode::AdministratorRevoked)?;
            }
        }
        Ok(())
    }

    /// Discards all pending changes after a restore. They may have been cancelled since the
    /// backup, and their delay has run while no administrator could see them.
    pub(super) fn void_all_changes(&mut self, context: &Context<'_>) -> Result<(), StoreError> {
        for change in self.pending_changes()? {
            self.void_change(context, &change, AuditCode::Restore)?;
        }
        Ok(())
    }

    /// Discards the pending changes that refer to the identities of the previous identity provider:
    /// the links, and the changes of logins, whose proposers could now approve them.
    pub(super) fn void_changes_of_provider(
        &mut self,
        context: &Context<'_>,
    ) -> Result<(), StoreError> {
        for change in self.pending_changes()? {
            let Command { actor, body, request_id, .. } = &change.command;
            let is_running =
                (actor, request_id) == (&context.command.actor, &context.command.request_id);
            let is_link = matches!(body, CommandBody::LinkCredentials { .. });
            if !is_running && (is_link || matches!(actor, Actor::Oidc(_))) {
                self.void_change(context, &change, AuditCode::ProviderChanged)?;
            }
        }
        Ok(())
    }

    /// Returns whether the command's actor is an administrator, and neither the actor nor the
    /// command's certificate is denied.
    fn is_administrator(&self, context: &Context<'_>) -> Result<bool, StoreError> {
        if self.denial_of(&context.command.actor, context.command.certificate)?.is_some() {
            return Ok(false);
        }
        match self.authorize(context, Right::DecidePendingChanges) {
            Ok(_) => Ok(true),
            Err(RuleError::Refused(_) | RuleError::OutOfScope(_)) => Ok(false),
            Err(RuleError::Fault(fault)) => Err(fault),
        }
    }

    pub(super) fn pending_changes(&self) -> Result<Vec<PendingChange>, StoreError> {
        pending_changes_from(&self.txn, 0, limits::MAX_PENDING_CHANGES)
    }

    fn pending_change(&mut self, id: u64) -> RuleResult<PendingChange> {
        let change = self.txn.record(Table::Controls, &keys::pending_change(id))?;
        Ok(change.ok_or(Rejection::UnknownChange(id))?)
    }

    fn add_change(
        &mut self,
        context: &Context<'_>,
        summary: String,
    ) -> Result<PendingChange, StoreError> {
        self.meta.changes_proposed += 1;
        let change = PendingChange {
            id: self.meta.changes_proposed,
            // The salt would outlast the erasure of the command's audit record.
            command: Command { salt: Salt::default(), ..context.command.clone() },
            summary: generated_text(summary),
            proposed_at: self.meta.time,
        };
        self.txn.put(Table::Controls, &keys::pending_change(change.id), codec::encode(&change))?;
        Ok(change)
    }

    pub(super) fn void_change(
        &mut self,
        context: &Context<'_>,
        change: &PendingChange,
        cause: AuditCode,
    ) -> Result<(), StoreError> {
        self.end_change(context, change, (AuditAction::ChangeCancel, AuditOutcome::Ok), Some(cause))
    }

    /// Removes a pending change and writes the audit record of how it ended.
    fn end_change(
        &mut self,
        context: &Context<'_>,
        change: &PendingChange,
        (action, outcome): (AuditAction, AuditOutcome),
        cause: Option<AuditCode>,
    ) -> Result<(), StoreError> {
        self.txn.remove(Table::Controls, &keys::pending_change(change.id))?;
        let details = AuditDetails::of(Detail::Change, change.id)
            .with(Detail::Proposer, &change.command.actor)
            .with_all(Detail::Cause, cause);
        // The change's user is left out, because the end of a change may follow the last record
        // that the user's erasure covers.
        let fields =
            AuditFields { device: change.command.body.audit_fields().device, ..details.into() };
        self.record(context, action, outcome, fields);
        Ok(())
    }
}

/// Returns the context in which a pending change's command runs within the current log entry.
const fn released_context<'a>(context: &Context<'a>, change: &'a PendingChange) -> Context<'a> {
    Context { command: &change.command, is_released: true, ..*context }
}

fn supersedes(body: &CommandBody, change: &PendingChange) -> bool {
    match (body, &change.command.body) {
        (CommandBody::EditSettings(new), CommandBody::EditSettings(old)) => {
            SettingEdit::overlap(new, old)
        }
        (
            CommandBody::LinkCredentials { credentials: new },
            CommandBody::LinkCredentials { credentials: old },
        ) => !new.is_disjoint(old),
        (new, old) => new.setting() == old.setting(),
    }
}
