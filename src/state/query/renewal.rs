//! The rule for renewing a device certificate that has expired.

use holdfast_core::domain::{Actor, DAY_MS, Fingerprint, Timestamp};

use super::{Source, keys, read_record, setting_days_from};
use crate::records::{Device, Enrolment};
use crate::{Rejection, Store, StoreError, Table};

impl Enrolment {
    /// Returns the last moment at which the device's newest certificate can be renewed, if an
    /// expired certificate can be renewed for `days` days, or not at all if `days` is `None`.
    pub fn renewable_until(&self, days: Option<u32>) -> Timestamp {
        let period = u64::from(days.unwrap_or(0)).saturating_mul(DAY_MS);
        Timestamp::from_millis(self.certificate.not_after.as_millis().saturating_add(period))
    }

    /// Returns true if the enrolment lists the certificate, for the current installation or for a
    /// replaced one.
    pub fn lists(&self, certificate: &Fingerprint) -> bool {
        self.holder_of(certificate).is_some()
    }
}

/// Returns the reason why a device cannot renew with the expired certificate `presented` at `now`,
/// or `None` if it can. The deny-list is checked separately, as for every command.
pub fn expired_renewal_refusal(
    store: &impl Store,
    enrolment: &Enrolment,
    presented: Fingerprint,
    now: Timestamp,
) -> Result<Option<Rejection>, StoreError> {
    expired_renewal_refusal_from(store, enrolment, presented, now)
}

pub(crate) fn expired_renewal_refusal_from(
    source: &impl Source,
    enrolment: &Enrolment,
    presented: Fingerprint,
    now: Timestamp,
) -> Result<Option<Rejection>, StoreError> {
    let device: Option<Device> =
        read_record(source, Table::Devices, &keys::device(enrolment.device))?;
    let expired = enrolment.certificate.not_after;
    Ok(if device.is_some_and(|device| device.lost.is_some()) {
        Some(Rejection::CertificateDenied(Actor::Agent(enrolment.device)))
    } else if presented != Fingerprint::of(&enrolment.certificate.der) {
        // An earlier certificate may be a copy, from a backup or from a disk that was discarded.
        Some(Rejection::CertificateSuperseded)
    } else if now <= expired {
        Some(Rejection::CertificateNotExpired(expired))
    } else if now
        > enrolment.renewable_until(setting_days_from(source, "device.expired_renewal_days")?)
    {
        Some(Rejection::RenewalTooLate(expired))
    } else {
        None
    })
}
