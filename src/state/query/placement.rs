//! Queries of the device certificates whose records a restore has lost.

use holdfast_core::domain::{Actor, DeviceId, Fingerprint, Text};

use super::denials::denied_by;
use super::links::malformed_key;
use super::ownership::installation_from;
use super::restrictions::is_unplaced;
use super::{Source, enrolment_from, keys};
use crate::{Store, StoreError, Table};

/// Maximum number of unknown certificates that are recorded for one device id. A thief of the agent
/// CA's key could otherwise add records without limit.
pub(crate) const MAX_UNKNOWN_CERTIFICATES: usize = 8;

/// A certificate that a device uses and cannot renew, because a restore has lost its record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnknownCertificate {
    /// The fingerprint of the certificate, which is also the id of its installation.
    pub installation: Fingerprint,
    /// The host name that this installation claims; empty before its first report.
    pub host_name: Text,
    /// Whether the device's new keys need an approval until it is placed.
    pub is_unplaced: bool,
    /// Whether the cluster knows of another installation with the same device id.
    pub has_other_installation: bool,
}

/// Returns the unknown certificates of a device that are not denied.
pub fn unknown_certificates(
    store: &impl Store,
    device: DeviceId,
) -> Result<Vec<UnknownCertificate>, StoreError> {
    let all = unknown_certificates_from(store, device)?;
    let mut found = Vec::new();
    for installation in all.iter().copied() {
        if denied_by(store, &Actor::Agent(device), Some(installation.into()))?.is_some() {
            continue;
        }
        let reported = installation_from(store, device, installation)?;
        found.push(UnknownCertificate {
            installation,
            host_name: reported.map(|reported| reported.host_name).unwrap_or_default(),
            is_unplaced: is_unplaced(store, device)?,
            has_other_installation: all.len() > 1 || has_known_installation(store, device)?,
        });
    }
    Ok(found)
}

/// Returns the fingerprints of all unknown certificates of a device.
pub(crate) fn unknown_certificates_from(
    source: &impl Source,
    device: DeviceId,
) -> Result<Vec<Fingerprint>, StoreError> {
    let prefix = keys::unknown_certificates(device);
    let records = source.range(Table::MarkedDevices, &prefix, &[], MAX_UNKNOWN_CERTIFICATES)?;
    records
        .iter()
        .map(|(key, _)| fingerprint(key.get(prefix.len()..).unwrap_or_default()))
        .collect()
}

/// Returns true if the device has an enrolment or an adopted certificate.
pub(crate) fn has_known_installation(
    source: &impl Source,
    device: DeviceId,
) -> Result<bool, StoreError> {
    Ok(enrolment_from(source, device)?.is_some()
        || adopted_certificate_from(source, device)?.is_some())
}

/// Returns the certificate that an administrator has adopted for a device, until it is renewed or
/// the device enrols again.
pub fn adopted_certificate(
    store: &impl Store,
    device: DeviceId,
) -> Result<Option<Fingerprint>, StoreError> {
    adopted_certificate_from(store, device)
}

pub(crate) fn adopted_certificate_from(
    source: &impl Source,
    device: DeviceId,
) -> Result<Option<Fingerprint>, StoreError> {
    let value = source.value(Table::MarkedDevices, &keys::adopted_certificate(device))?;
    value.map(|value| fingerprint(&value)).transpose()
}

fn fingerprint(bytes: &[u8]) -> Result<Fingerprint, StoreError> {
    Fingerprint::from_slice(bytes).map_err(malformed_key(Table::MarkedDevices))
}
