//! The rule for renewing a device certificate that has expired.

use holdfast_core::domain::{Actor, DAY_MS, DeviceId, Fingerprint, Timestamp};

use crate::query::{Source, keys, read_record, setting_days_from};
use crate::records::{Device, Enrolment};
use crate::{Rejection, Store, StoreError, Table};

impl Enrolment {
    /// Returns the last moment at which the device's newest certificate can be renewed. `days` is
    /// the period after the expiry in which a renewal is still allowed; `None` allows none.
    pub fn renewable_until(&self, days: Option<u32>) -> Timestamp {
        renewable_until(self.certificate.not_after, days)
    }
}

/// An expired certificate that a device presents for renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExpiredCertificate {
    /// The device that the certificate identifies.
    pub device: DeviceId,
    /// Whether it is the device's newest certificate, or the one that an administrator adopted.
    pub is_newest: bool,
    /// The start of the validity of that newest or adopted certificate.
    pub not_before: Timestamp,
    /// The expiry of that newest or adopted certificate.
    pub not_after: Timestamp,
}

impl ExpiredCertificate {
    /// Describes a certificate of a device that has an enrolment.
    pub fn of(enrolment: &Enrolment, presented: Fingerprint) -> Self {
        let is_newest = presented == Fingerprint::of(&enrolment.certificate.der);
        let not_before = enrolment.certificate.not_before;
        let not_after = enrolment.certificate.not_after;
        Self { device: enrolment.device, is_newest, not_before, not_after }
    }
}

fn renewable_until(not_after: Timestamp, days: Option<u32>) -> Timestamp {
    let period = u64::from(days.unwrap_or(0)).saturating_mul(DAY_MS);
    Timestamp::from_millis(not_after.as_millis().saturating_add(period))
}

/// Returns the reason why a device cannot renew with an expired certificate at `now`, or `None` if
/// it can. A certificate that was issued while the clocks were ahead, and is not valid yet, counts
/// as expired. The deny-list is checked separately, as for every command.
pub fn expired_renewal_refusal(
    store: &impl Store,
    presented: ExpiredCertificate,
    now: Timestamp,
) -> Result<Option<Rejection>, StoreError> {
    expired_renewal_refusal_from(store, presented, now)
}

pub(crate) fn expired_renewal_refusal_from(
    source: &impl Source,
    presented: ExpiredCertificate,
    now: Timestamp,
) -> Result<Option<Rejection>, StoreError> {
    let device: Option<Device> =
        read_record(source, Table::Devices, &keys::device(presented.device))?;
    if device.is_some_and(|device| device.lost.is_some()) {
        return Ok(Some(Rejection::CertificateDenied(Actor::Agent(presented.device))));
    }

    // An earlier certificate may be a copy, from a backup or from a disk that was discarded.
    if !presented.is_newest {
        return Ok(Some(Rejection::CertificateSuperseded));
    }

    let expiry = presented.not_after;
    if (presented.not_before..=expiry).contains(&now) {
        return Ok(Some(Rejection::CertificateNotExpired(expiry)));
    }

    let renewal_days = setting_days_from(source, "device.expired_renewal_days")?;
    if now > renewable_until(expiry, renewal_days) {
        return Ok(Some(Rejection::RenewalTooLate(expiry)));
    }

    Ok(None)
}
