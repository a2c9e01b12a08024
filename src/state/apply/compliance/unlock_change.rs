//! Changes of a volume's unlock methods, which devices report so that they are audited.

use holdfast_core::domain::{AuditAction, AuditOutcome, DAY_MS, Detail, limits};

use crate::apply::audit::fields;
use crate::apply::{Batch, Context, RuleResult, require_own_device};
use crate::query::claims_from;
use crate::records::{DeviceClaims, LastUnlockChange, RememberedResponse};
use crate::{Accepted, UnlockChange};

impl Batch<'_> {
    /// Audits a change of unlock methods, unless the request is a repeat. The record has
    /// [`Detail::Notification`] if the device's users are to be notified. Deciding this here
    /// ensures that every leader sends the same mail.
    pub(in crate::apply) fn report_unlock_change(
        &mut self,
        context: &Context<'_>,
        change: &UnlockChange,
    ) -> RuleResult<Accepted> {
        require_own_device(context, change.device)?;

        let claims = claims_from(&self.txn, change.device)?;
        let last_change = claims.last_unlock_change;
        let request = context.command.request_id;
        if self.earlier_request(context)?.is_some()
            || last_change.is_some_and(|last_change| last_change.request == request)
        {
            return Ok(Accepted::Done { changed: false });
        }

        let mut fields = fields::unlock_change(change);
        // A device that has never sent a report has no users to notify.
        if !claims.users.is_unset() {
            let day = self.meta.time.as_millis() / DAY_MS;
            let mut notifications = last_change
                .filter(|last_change| last_change.day == day)
                .map_or(0, |last_change| last_change.notifications);
            if !change.is_automatic && notifications < limits::MAX_UNLOCK_NOTIFICATIONS_PER_DAY {
                notifications += 1;
                fields.details = fields.details.with(Detail::Notification, notifications);
            }

            let last_unlock_change = Some(LastUnlockChange { request, day, notifications });
            self.put_claims(change.device, &DeviceClaims { last_unlock_change, ..claims })?;
        }

        self.record(context, AuditAction::UnlockChange, AuditOutcome::Ok, fields);
        self.remember(context, RememberedResponse::Body)?;
        Ok(Accepted::Done { changed: true })
    }
}
