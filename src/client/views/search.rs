//! Output types for the devices that a search finds.

use holdfast_core::domain::MatchKind;
use holdfast_proto::{mirror, v1};
use serde::Serialize;

use super::spaced;
use crate::console::{dash, time};

/// Returns the name of the attribute by which a search found a device, such as `serial-number`;
/// `None` if the device is not the result of a search.
pub(super) fn match_kind(kind: v1::MatchKind) -> Option<&'static str> {
    mirror!(kind, v1::MatchKind => MatchKind).map(MatchKind::as_str)
}

/// The output form of a device that a search found.
#[derive(Debug, Clone, Serialize)]
pub struct DeviceMatchView {
    pub device_id: String,
    /// The device's current host name.
    pub host_name: String,
    /// The attribute that matched, such as `serial-number`.
    pub matched_by: &'static str,
    pub first_seen_ms: u64,
    pub last_contact_ms: u64,
}

impl DeviceMatchView {
    /// Returns a sentence that identifies the device and names the attribute that matched.
    pub fn in_words(&self) -> String {
        format!(
            "{} ({}, first seen {}, last contact {}) matches by {}",
            self.device_id,
            dash(&self.host_name),
            time(self.first_seen_ms),
            time(self.last_contact_ms),
            spaced(self.matched_by)
        )
    }
}

impl From<v1::DeviceMatch> for DeviceMatchView {
    fn from(device: v1::DeviceMatch) -> Self {
        Self {
            matched_by: match_kind(device.matched_by()).unwrap_or("unknown"),
            device_id: device.device_id,
            host_name: device.host_name,
            first_seen_ms: device.first_seen_ms,
            last_contact_ms: device.last_contact_ms,
        }
    }
}

impl From<&v1::Device> for DeviceMatchView {
    fn from(device: &v1::Device) -> Self {
        Self {
            matched_by: match_kind(device.matched_by()).unwrap_or("unknown"),
            device_id: device.device_id.clone(),
            host_name: device.host_name.clone(),
            first_seen_ms: device.first_seen_ms,
            last_contact_ms: device.last_contact_ms,
        }
    }
}
