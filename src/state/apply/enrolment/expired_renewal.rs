//! Renewal with an expired certificate, for a device that was switched off when its certificate was
//! due. No other command accepts an expired certificate.

use holdfast_core::domain::{AuditAction, AuditOutcome, DAY_MS, Detail};

use super::placement::cluster_issued_certificate;
use super::{certificate_details, earlier_certificates, enrolment_response};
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
        let old_enrolment = enrolment_from(&self.txn, renew.device)?;
        let now = self.meta.time;

        if self.is_adopted(context, renew.device)? {
            let certificate = ExpiredCertificate {
                device: renew.device,
                is_newest: true,
                not_before: renew.old_not_before,
                not_after: renew.old_not_after,
            };
            return match expired_renewal_refusal_from(&self.txn, certificate, now)? {
                Some(refusal) => Err(refusal.into()),
                None => self.store_renewal(context, renew, old_enrolment),
            };
        }

        let (Some(old_enrolment), Some(presented)) =
            (old_enrolment, cluster_issued_certificate(context))
        else {
            return Err(Rejection::UnknownCertificate.into());
        };
        // Answer a retry with the stored certificate. The first attempt may have been an ordinary
        // renewal, whose response was lost before the device was switched off.
        if old_enrolment.was_issued_for(context.command.request_id, &renew.certificate) {
            return Ok(self.repeat_enrolment(context, AuditAction::RenewExpired, &old_enrolment));
        }

        let certificate = ExpiredCertificate::of(&old_enrolment, presented);
        if let Some(refusal) = expired_renewal_refusal_from(&self.txn, certificate, now)? {
            return Err(refusal.into());
        }
        self.check_agent_ca(&renew.certificate)?;

        let days = now.as_millis().saturating_sub(old_enrolment.certificate.not_after.as_millis())
            / DAY_MS;
        let enrolment = Enrolment {
            certificate: renew.certificate.clone(),
            request_id: context.command.request_id,
            earlier: earlier_certificates(&old_enrolment),
            ..old_enrolment
        };
        self.put_enrolment(&enrolment)?;

        let details = certificate_details(&renew.certificate)
            .with(Detail::PresentedCertificate, presented)
            .with(Detail::ExpiredDays, days);
        let fields = (renew.device, details).into();
        self.record(context, AuditAction::RenewExpired, AuditOutcome::Ok, fields);
        Ok(Accepted::Enrolled(enrolment_response(&enrolment)))
    }
}
