//! The progress of an action on all devices that match a filter. The form carries it from step to
//! step. A user who alters it gains nothing, because the API authorises each call.

use holdfast_core::domain::FieldError;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use uuid::Uuid;

/// Up to this number of remaining devices, any change of the matches needs a new confirmation. A
/// longer list may change all the time, so it needs a new confirmation only if it has grown, or if
/// it has changed and is older than `MAX_INEXACT_AGE_MS`.
const MAX_EXACT_DEVICES: usize = 1000;
/// Age after which any change of a long list needs a new confirmation too, in milliseconds.
const MAX_INEXACT_AGE_MS: u64 = 60_000;
/// Maximum number of refused devices that are named. The form must stay within its size limit.
const MAX_NAMED_REFUSALS: usize = 10;
/// Maximum number of characters that are kept of the reason for a refusal.
const MAX_REASON_CHARS: usize = 200;

/// The results so far, and the remaining devices to which the user has agreed.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Progress {
    /// The last device that was handled, as a number. Devices are handled in the order of their
    /// ids.
    pub(super) after: Option<u128>,
    pub(super) changed: u32,
    pub(super) unchanged: u32,
    pub(super) pending: u32,
    pub(super) refused: u32,
    /// The ids of the first refused devices, each with the reason.
    pub(super) refusals: Vec<(String, String)>,
    /// The number of the remaining devices.
    pub(super) remaining: usize,
    /// A hash of the remaining devices' ids, to detect that the matches have changed.
    digest: u64,
    /// When the remaining devices were found, in milliseconds since the Unix epoch.
    found_at_ms: u64,
}

impl Progress {
    /// The name of the form's field.
    pub(super) const FIELD: &str = "progress";

    pub(super) fn parse(text: &str) -> Result<Self, FieldError> {
        serde_json::from_str(text)
            .map_err(|_| FieldError::new(Self::FIELD, "is damaged; select the devices again"))
    }

    pub(super) fn encode(&self) -> Result<String, FieldError> {
        serde_json::to_string(self).map_err(|error| FieldError::new(Self::FIELD, error.to_string()))
    }

    /// Records the devices that the next submission of the form is about.
    pub(super) fn set_remaining(&mut self, devices: &[Uuid], now_ms: u64) {
        self.found_at_ms = now_ms;
        self.remaining = devices.len();
        self.digest = digest(devices);
    }

    /// Returns true if the user's confirmation covers the devices that match now.
    pub(super) fn covers(&self, devices: &[Uuid], now_ms: u64) -> bool {
        if self.remaining <= MAX_EXACT_DEVICES
            || now_ms.abs_diff(self.found_at_ms) > MAX_INEXACT_AGE_MS
        {
            self.digest == digest(devices)
        } else {
            devices.len() <= self.remaining
        }
    }

    pub(super) fn add_refusal(&mut self, device: Uuid, reason: &str) {
        self.refused = self.refused.saturating_add(1);
        if self.refusals.len() < MAX_NAMED_REFUSALS {
            self.refusals
                .push((device.to_string(), reason.chars().take(MAX_REASON_CHARS).collect()));
        }
    }
}

/// Returns the first 64 bits of the SHA-256 hash of the ids.
fn digest(devices: &[Uuid]) -> u64 {
    let hash = devices.iter().fold(Sha256::new(), Sha256::chain_update).finalize();
    hash.iter().take(8).fold(0, |digest, byte| digest << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_list_must_be_the_same_and_a_long_one_must_not_grow() {
        let ids: Vec<_> = (0..2000).map(Uuid::from_u128).collect();
        let mut progress = Progress::default();
        let max = MAX_EXACT_DEVICES;

        progress.set_remaining(&ids[..max], 0);
        assert!(progress.covers(&ids[..max], 0) && !progress.covers(&ids[1..=max], 0));

        progress.set_remaining(&ids[..=max], 0);
        assert!(progress.covers(&ids[1..=max], 0) && !progress.covers(&ids[..max + 2], 0));

        let late = MAX_INEXACT_AGE_MS + 1;
        assert!(progress.covers(&ids[..=max], late) && !progress.covers(&ids[1..=max], late));
    }

    #[test]
    fn any_number_of_refusals_fits_into_the_form() {
        let mut progress = Progress { after: Some(u128::MAX), ..Progress::default() };
        (0..99).for_each(|_| progress.add_refusal(Uuid::max(), &"?".repeat(999)));

        let text = progress.encode().unwrap();
        assert!(3 * text.len() < crate::MAX_FORM_BYTES / 2);
        assert_eq!(Progress::parse(&text).unwrap().refused, 99);
    }
}
