//! Dual control: one person requests a key, a second person approves the request, and the requester
//! uses the approval for one disclosure. The request fixes the keys of that disclosure, and every
//! check applies to each of them.
//!
//! People are distinguished by their authenticated credentials and the links between them
//! (`query/access/people.rs`), never by a name that a caller supplies.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    Actor, ApprovalId, AuditAction, AuditCode, AuditDetails, AuditOutcome, Detail, GroupName,
    PresentedCertificate, Right, Role, Text, Timestamp, limits,
};

use crate::apply::audit::fields::{AuditFields, cause};
use crate::apply::recovery::disclosure::check_user_named;
use crate::apply::{Batch, Context, RuleResult};
use crate::query::{
    BootLayout, all_approvals, approval_from, approval_refusal, credentials_from, has_right,
    is_still_administrator, key_scope, last_known_grants, latest_lost_mark, referenced_key,
};
use crate::records::{
    Approval, ApprovalState, Decision, KeyRecord, KeyRef, RememberedResponse, keys,
};
use crate::{
    Accepted, DecideApproval, Disclose, Rejection, RequestApproval, StoreError, Table, Unusable,
    codec,
};

impl Batch<'_> {
    /// Creates a help-desk request for a second person's approval to disclose a key, whether or not
    /// the disclosure will need an approval.
    pub(in crate::apply) fn request_approval(
        &mut self,
        context: &Context<'_>,
        approval_request: &RequestApproval,
    ) -> RuleResult<Accepted> {
        let authorization = self.authorize(context, Right::RequestApprovals)?;
        let user = approval_request.user.as_ref();
        check_user_named(&authorization, user)?;

        if let Some(request) = self.earlier_request(context)? {
            let RememberedResponse::Approval(id) = request.answer else {
                let problem = "a remembered request for approval has no number".to_owned();
                return Err(StoreError::Corrupt { table: Table::Requests, problem }.into());
            };
            return Ok(Accepted::ApprovalRequested {
                id,
                expires_at: request_expiry(request.time),
            });
        }

        let requested_key =
            KeyRef { protector: approval_request.protector, version: approval_request.version };
        let (key, device) = self.disclosable_key(&authorization, user, requested_key)?;
        let others = BootLayout::of(&key, &device).other_keys(&self.txn)?;
        let keys = self.with_disclosable_keys(&authorization, user, key.clone(), &others)?;
        self.ensure_approval_capacity(&context.command.actor)?;

        let id = ApprovalId::after(self.meta.approvals);
        let now = self.meta.time;
        let approval = Approval {
            id,
            key: key.at,
            other_keys: keys.iter().skip(1).map(|key| key.at).collect(),
            device: key.device,
            volume: key.volume,
            requester: context.command.actor.clone(),
            requested_at: now,
            reason: approval_request.reason.clone(),
            user: approval_request.user.clone(),
            ticket: approval_request.ticket.clone(),
            expires_at: request_expiry(now),
            lost_at: latest_lost_mark(&self.txn, keys.iter().map(|key| key.at))?
                .map(|mark| mark.at),
            state: ApprovalState::Pending,
            decision: None,
        };

        self.put_approval(&approval)?;
        self.meta.approvals = id.get();
        self.meta.approvals_kept += 1;

        for key in &keys {
            let audit_fields = AuditFields {
                reason: Some(approval_request.reason.clone()),
                user: approval_request.user.clone(),
                ticket: approval_request.ticket.clone(),
                ..approval_audit_fields(&approval, key, &Text::default())
            };
            self.record(context, AuditAction::ApprovalRequest, AuditOutcome::Ok, audit_fields);
        }

        self.remember(context, RememberedResponse::Approval(id))?;
        Ok(Accepted::ApprovalRequested { id, expires_at: approval.expires_at })
    }

    /// Approves or denies a request to disclose a key. An approval can be withdrawn until it is
    /// used, and requesters who may approve disclosures can deny their own requests.
    pub(in crate::apply) fn decide_approval(
        &mut self,
        context: &Context<'_>,
        decide: &DecideApproval,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ApproveDisclosures)? {
            return Ok(accepted);
        }

        let stored_approval = approval_from(&self.txn, decide.approval)?;
        let authorization = self.authorize(context, Right::ApproveDisclosures)?;
        let Some(approval) = stored_approval else {
            if authorization.scope.is_limited() {
                return Err(Rejection::OutsideGroups.into());
            }
            return Err(Rejection::UnknownApproval(decide.approval).into());
        };

        let keys = self.keys_of(&approval)?;
        for key in &keys {
            self.check_key_scope(&authorization, key)?;
        }

        let actor = &context.command.actor;
        if decide.approve {
            let is_administrator = authorization.grants.roles().contains(&Role::Administrator);
            self.check_may_approve(&approval.requester, actor, is_administrator)?;
        }

        let now = self.meta.time;
        let is_open = match approval.state {
            ApprovalState::Pending => true,
            ApprovalState::Approved => !decide.approve && !decide.only_if_waiting,
            ApprovalState::Denied | ApprovalState::Used { .. } => false,
        };
        if !is_open {
            return Err(Rejection::ApprovalUnusable(Unusable::Decided).into());
        }
        if now >= approval.expires_at {
            return Err(Rejection::ApprovalExpired(approval.expires_at).into());
        }
        if decide.approve {
            self.check_loss_known(&approval)?;
        }

        let (state, expires_at) = if decide.approve {
            (ApprovalState::Approved, self.approval_expiry()?)
        } else {
            (ApprovalState::Denied, approval.expires_at)
        };
        let decision = Decision {
            by: actor.clone(),
            certificate: context.command.certificate.map(|presented| presented.fingerprint),
            at: now,
            reason: decide.reason.clone(),
        };
        let approval = Approval { state, expires_at, decision: Some(decision), ..approval };
        self.put_approval(&approval)?;

        let action = context.command.body.audit_action();
        let is_self_approved = decide.approve && self.is_self_approved(&approval)?;
        for key in &keys {
            let mut audit_fields = approval_audit_fields(&approval, key, &decide.reason);
            audit_fields.details =
                audit_fields.details.with_flag(Detail::SelfApproved, is_self_approved);
            self.record(context, action, AuditOutcome::Ok, audit_fields);
        }

        self.remember(context, RememberedResponse::GrantedChanged(true))?;
        Ok(Accepted::Done { changed: true })
    }

    /// Checks that this command may use the approval for `key`, and returns the approval marked as
    /// used. The caller stores it in the same log entry as the disclosure and its audit record, so
    /// that no other disclosure can find it unused.
    pub(in crate::apply) fn use_approval(
        &self,
        context: &Context<'_>,
        id: ApprovalId,
        key: KeyRef,
        disclose: &Disclose,
    ) -> RuleResult<Approval> {
        let approval = approval_from(&self.txn, id)?.ok_or(Rejection::UnknownApproval(id))?;
        let reject_as_unusable = |reason| Err(Rejection::ApprovalUnusable(reason).into());

        // The disclosure's audit record names the approver, so its user and ticket must be those
        // that the approver saw.
        let is_same_user = match (&approval.user, &disclose.user) {
            (Some(approved_user), Some(named_user)) => approved_user.is_same(named_user),
            (approved_user, named_user) => approved_user == named_user,
        };
        let is_same_case = is_same_user && approval.ticket == disclose.ticket;
        if approval.requester != context.command.actor || approval.key != key || !is_same_case {
            return reject_as_unusable(Unusable::Mismatch);
        }

        match approval.state {
            ApprovalState::Approved => {}
            ApprovalState::Pending => return reject_as_unusable(Unusable::Pending),
            ApprovalState::Denied => return reject_as_unusable(Unusable::Denied),
            ApprovalState::Used { .. } => return reject_as_unusable(Unusable::Used),
        }

        let now = self.meta.time;
        if now >= approval.expires_at {
            return Err(Rejection::ApprovalExpired(approval.expires_at).into());
        }
        self.check_loss_known(&approval)?;

        // Grants and links may have changed since the request and the decision.
        if let Some(decision) = &approval.decision {
            for key in self.keys_of(&approval)? {
                self.check_approver(decision, &key_scope(&self.txn, &key)?)?;
            }
            let is_administrator = is_still_administrator(&self.txn, &decision.by)?;
            self.check_may_approve(&approval.requester, &decision.by, is_administrator)?;
        }

        Ok(Approval { state: ApprovalState::Used { at: now }, ..approval })
    }

    fn check_may_approve(
        &self,
        requester: &Actor,
        approver: &Actor,
        is_administrator: bool,
    ) -> RuleResult<()> {
        let refusal =
            approval_refusal(&self.txn, self.meta.mode, requester, approver, is_administrator)?;
        match refusal {
            Some(rejection) => Err(rejection.into()),
            None => Ok(()),
        }
    }

    /// Returns whether the requester has decided the request, with any linked credential.
    pub(in crate::apply) fn is_self_approved(
        &self,
        approval: &Approval,
    ) -> Result<bool, StoreError> {
        let credentials = credentials_from(&self.txn, &approval.requester)?;
        Ok(approval.decision.as_ref().is_some_and(|decision| credentials.contains(&decision.by)))
    }

    /// Returns the records of the keys to which an approval applies.
    fn keys_of(&self, approval: &Approval) -> Result<Vec<KeyRecord>, StoreError> {
        approval.keys().map(|key| referenced_key(&self.txn, key)).collect()
    }

    /// Rejects an approval that was requested before the key's device was marked as lost, because
    /// the approver may not have seen the warning.
    pub(in crate::apply) fn check_loss_known(&self, approval: &Approval) -> RuleResult<()> {
        let lost_mark = latest_lost_mark(&self.txn, approval.keys())?;
        if lost_mark.is_some_and(|mark| approval.lost_at != Some(mark.at)) {
            return Err(Rejection::ApprovalPredatesLoss.into());
        }
        Ok(())
    }

    /// Rejects a stale approval: the approver has since lost the role, no longer has the device in
    /// scope, or is on the deny-list. An approval given with a certificate that is now denied is
    /// also invalid, because another person may have held the certificate.
    fn check_approver(&self, decision: &Decision, groups: &BTreeSet<GroupName>) -> RuleResult<()> {
        let approver = &decision.by;
        let grants = last_known_grants(&self.txn, approver)?;
        let may_approve = has_right(&grants, Right::ApproveDisclosures, groups);
        let certificate = decision.certificate.map(PresentedCertificate::from);

        if may_approve && self.denial_of(approver, certificate)?.is_none() {
            Ok(())
        } else {
            Err(Rejection::ApproverRevoked(approver.clone()).into())
        }
    }

    /// Deletes all undecided requests and unused approvals, and audits the end of the open ones.
    pub(in crate::apply) fn end_approvals(
        &mut self,
        context: &Context<'_>,
        code: AuditCode,
    ) -> Result<(), StoreError> {
        for approval in all_approvals(&self.txn)? {
            // Delete expired approvals too, because correcting a wrong clock could make them valid
            // again.
            if matches!(approval.state, ApprovalState::Pending | ApprovalState::Approved) {
                self.txn.remove(Table::Approvals, &keys::approval(approval.id))?;
                self.meta.approvals_kept = self.meta.approvals_kept.saturating_sub(1);
            }

            if approval.is_open(self.meta.time) {
                let details = cause(code).with(Detail::Approval, approval.id);
                let fields = (approval.device, details).into();
                self.record(context, AuditAction::ApprovalDeny, AuditOutcome::Ok, fields);
            }
        }
        Ok(())
    }

    pub(in crate::apply) fn put_approval(&mut self, approval: &Approval) -> Result<(), StoreError> {
        let value = codec::encode(approval);
        self.txn.put(Table::Approvals, &keys::approval(approval.id), value)
    }

    /// Returns the expiry time of a disclosure approval that is given now, according to the
    /// disclosure policy.
    fn approval_expiry(&self) -> RuleResult<Timestamp> {
        let approval_ms = self.policy()?.policy.approval_ms();
        let until = self.meta.time.as_millis().saturating_add(approval_ms);
        Ok(Timestamp::from_millis(until))
    }

    /// Makes room for a new approval request. Rejects a requester who has too many open approvals.
    /// If the approvals table is full, deletes the approvals that are no longer open, and rejects
    /// the request if there are none.
    fn ensure_approval_capacity(&mut self, requester: &Actor) -> RuleResult<()> {
        let now = self.meta.time;
        let approvals = all_approvals(&self.txn)?;
        let open_count = approvals
            .iter()
            .filter(|approval| approval.requester == *requester && approval.is_open(now))
            .count();
        if open_count >= limits::MAX_REQUESTER_APPROVALS {
            return Err(Rejection::TooManyApprovals(open_count as u64).into());
        }

        if self.meta.approvals_kept < limits::MAX_APPROVALS {
            return Ok(());
        }

        let (open_approvals, closed_approvals): (Vec<_>, Vec<_>) =
            approvals.into_iter().partition(|approval| approval.is_open(now));
        if closed_approvals.is_empty() {
            return Err(Rejection::TooManyApprovals(open_approvals.len() as u64).into());
        }

        for approval in closed_approvals {
            self.txn.remove(Table::Approvals, &keys::approval(approval.id))?;
            self.meta.approvals_kept = self.meta.approvals_kept.saturating_sub(1);
        }
        Ok(())
    }
}

fn request_expiry(requested_at: Timestamp) -> Timestamp {
    Timestamp::from_millis(requested_at.as_millis().saturating_add(limits::APPROVAL_REQUEST_TTL_MS))
}

/// Returns the audit fields for one key of an approval: the key, the approval's id, the requester
/// and the decider's reason.
fn approval_audit_fields(approval: &Approval, key: &KeyRecord, reason: &Text) -> AuditFields {
    let details = AuditDetails::of(Detail::Approval, approval.id)
        .with(Detail::Requester, &approval.requester)
        .with_reason(reason);
    AuditFields { details, ..AuditFields::default() }.for_key(key)
}
