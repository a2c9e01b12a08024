//! Renewal with an expired certificate, for a device that was switched off when its certificate was
//! due. No other command accepts an expired certificate.

use holdfast_core::domain::{AuditAction, AuditOutcome, DAY_MS, Detail};

use super::placement::cluster_issued_certificate;
use super::{earlier_certificates, enrolment_response, issued};
use crate::apply::{Batch, Context, RuleResult, require_own_device};
use crate::query::{ExpiredCertificate, enrolment_from, expired_renewal_refusal_from};
use crate::records::Enrolment;
use crate::{Accepted, Rejection, Renew};

impl Batch<'_> {
    /// Renews a device's newest or adopted certificate after it has expired.
    pub(in crate::apply) fn renew_expired(
        &mut self,
        context: &Context<'_>,
        renew: &Renew,
    ) -> RuleResult<Accepted> {
        require_own_device(context, renew.device)?;
        let known = enrolment_from(&self.txn, renew.device)?;
        let now = self.meta.time;

        if self.is_adopted(context, renew.device)? {
            let device = renew.device;
            let not_after = renew.old_not_after;
            let not_before = renew.old_not_before;
            let adopted = ExpiredCertificate { device, is_newest: true, not_before, not_after };
            return match expired_renewal_refusal_from(&self.txn, adopted, now)? {
                Some(refusal) => Err(refusal.into()),
                None => self.store_renewal(context, renew, known),
            };
        }

        let (Some(known), Some(presented)) = (known, cluster_issued_certificate(context)) else {
            return Err(Rejection::UnknownCertificate.into());
        };
        // The response that was lost may also be that of an ordinary renewal before the absence.
        if known.was_issued_for(context.command.request_id, &renew.certificate) {
            return Ok(self.repeat_enrolment(context, AuditAction::RenewExpired, &known));
        }

        let expired = ExpiredCertificate::of(&known, presented);
        if let Some(refusal) = expired_renewal_refusal_from(&self.txn, expired, now)? {
            return Err(refusal.into());
        }
        self.check_agent_ca(&renew.certificate)?;

        let days = now.as_millis().saturating_sub(known.certificate.not_after.as_millis()) / DAY_MS;
        let enrolment = Enrolment {
            certificate: renew.certificate.clone(),
            issued_at: now,
            request_id: context.command.request_id,
            earlier: earlier_certificates(&known),
            ..known
        };
        self.put_enrolment(&enrolment)?;

        let details = issued(&renew.certificate)
            .with(Detail::PresentedCertificate, presented)
            .with(Detail::ExpiredDays, days);
        let fields = (renew.device, details).into();
        self.record(context, AuditAction::RenewExpired, AuditOutcome::Ok, fields);
        Ok(Accepted::Enrolled(enrolment_response(&enrolment, false)))
    }
}
