//! The TPM enrolments that a volume is known to have had.
//!
//! A new enrolment copies its PCRs and its PIN flag from the stale token, which any person who has
//! had the disk can edit. The history keeps such an edit from weakening the new enrolment.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::volume::{Finding, Protector, ProtectorType, Volume, VolumeState};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct KnownEnrolment {
    has_pin: bool,
    had_secure_boot: bool,
    /// False for an enrolment that did not work when the agent first saw the volume.
    has_worked: bool,
}

/// The enrolments that were seen to work, or that the volume had when the agent first saw it, by
/// their identity in hexadecimal; `None` before the first observation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TpmHistory(Option<BTreeMap<String, KnownEnrolment>>);

fn enrolments(volume: &Volume) -> impl Iterator<Item = (String, &Protector)> {
    volume
        .protectors
        .iter()
        .filter(|protector| protector.kind.is_tpm())
        .filter_map(|protector| Some((hex::encode(protector.identity?.as_bytes()), protector)))
}

impl TpmHistory {
    /// Records the volume's working enrolments. Earlier entries are dropped only if all of the
    /// volume's present enrolments work.
    pub(crate) fn observe(&mut self, volume: &Volume, has_secure_boot: bool) {
        if !matches!(volume.state, VolumeState::Protected | VolumeState::Locked) {
            return;
        }

        let is_working = |protector: &Protector| {
            matches!(protector.kind, ProtectorType::Tpm | ProtectorType::TpmPin)
        };
        let is_first = self.0.is_none();
        let history = self.0.get_or_insert_default();
        if enrolments(volume).all(|(_, protector)| is_working(protector)) {
            history.clear();
        }

        for (identity, protector) in
            enrolments(volume).filter(|(_, protector)| is_first || is_working(protector))
        {
            let has_pin = protector.kind.is_tpm_with_pin();
            let has_worked = is_working(protector);
            let had_secure_boot = has_secure_boot;
            history.insert(identity, KnownEnrolment { has_pin, had_secure_boot, has_worked });
        }
    }

    /// Records a finding for each stale enrolment that relies on Secure Boot, unless the enrolment
    /// is known to have worked with Secure Boot on. If it was made with Secure Boot off, a thief
    /// can use it by turning Secure Boot off.
    pub(crate) fn examine(&self, volume: &mut Volume) {
        let findings: Vec<_> = enrolments(volume)
            .filter(|(_, protector)| match &protector.kind {
                ProtectorType::StaleTpm(enrolment) => enrolment.relies_on_secure_boot,
                _ => false,
            })
            .filter_map(|(identity, _)| self.secure_boot_finding(&identity))
            .collect();

        for finding in findings {
            volume.add_finding(finding);
        }
    }

    /// Returns the finding for a stale enrolment, unless it has worked with Secure Boot on.
    fn secure_boot_finding(&self, identity: &str) -> Option<Finding> {
        let remedy = "enrol the TPM again with Secure Boot on (holdfast-agent protect --tpm2)";
        match self.enrolment(identity).filter(|enrolment| enrolment.has_worked) {
            Some(enrolment) if enrolment.had_secure_boot => None,
            Some(_) => Some(Finding::exposed(
                None,
                format!(
                    "its stale TPM enrolment opens for anyone who turns Secure Boot off again: \
                     {remedy}"
                ),
            )),
            None => Some(Finding::unexamined(
                None,
                format!(
                    "its stale TPM enrolment may have been made while Secure Boot was off: {remedy}"
                ),
            )),
        }
    }

    /// Returns what is recorded about the enrolment with this identity.
    fn enrolment(&self, identity: &str) -> Option<&KnownEnrolment> {
        self.0.as_ref()?.get(identity)
    }

    /// Returns why the volume's stale enrolments must not be replaced, if there is a reason.
    /// `is_local` is true for a request by an administrator of the machine, who can inspect it.
    pub(crate) fn find_objection(
        &self,
        volume: &Volume,
        has_secure_boot: bool,
        is_local: bool,
    ) -> Option<&'static str> {
        let had_pin = self.0.iter().flat_map(BTreeMap::values).any(|enrolment| enrolment.has_pin);
        if had_pin && !volume.protectors.iter().any(|protector| protector.kind.is_tpm_with_pin()) {
            return Some(
                "the TPM is not enrolled again, because the PIN was removed from its enrolment: \
                 check the device for tampering, and enrol it with systemd-cryptenroll",
            );
        }

        if is_local {
            return None;
        }

        enrolments(volume).filter(|(_, protector)| protector.kind.tpm_repair().is_some()).find_map(
            |(identity, _)| match self.enrolment(&identity) {
                None => Some(
                    "the order to enrol the TPM is refused, because its stale enrolment was never \
                     seen to work: check its token (cryptsetup luksDump), and run holdfast-agent \
                     protect --tpm2",
                ),
                Some(enrolment) if enrolment.had_secure_boot && !has_secure_boot => Some(
                    "the order to enrol the TPM is refused, because Secure Boot was turned off: \
                     turn it on again",
                ),
                Some(_) => None,
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::{FindingKind, Fingerprint, StaleTpm, TpmRepair};

    fn volume(kind: ProtectorType, identity: u8) -> Volume {
        let identity = Some(Fingerprint::new([identity; 32]));
        let protectors = vec![Protector { kind, own: None, slot: Some(1), identity }];
        Volume { protectors, ..Volume::bare("/dev/vdb".as_ref(), None, VolumeState::Protected) }
    }

    fn stale(identity: u8) -> Volume {
        let repair = TpmRepair::Agent { state: [1; 32], needs_pin: false };
        volume(
            ProtectorType::StaleTpm(StaleTpm {
                has_pin: false,
                cause: "",
                repair,
                relies_on_secure_boot: true,
            }),
            identity,
        )
    }

    #[test]
    fn stale_enrolment_is_harmless_only_if_it_has_worked_with_secure_boot() {
        let findings = |before: Volume, had_secure_boot| {
            let mut history = TpmHistory::default();
            let mut now = stale(1);
            history.observe(&before, had_secure_boot);
            history.observe(&now, true);
            history.examine(&mut now);
            now.findings.iter().map(|finding| finding.kind).collect::<Vec<_>>()
        };

        assert_eq!(findings(volume(ProtectorType::Tpm, 1), true), []);
        assert_eq!(findings(volume(ProtectorType::Tpm, 1), false), [FindingKind::ExposedKey]);
        assert_eq!(findings(stale(1), true), [FindingKind::Unexamined]);
    }

    #[test]
    fn order_repairs_only_a_known_enrolment_and_not_after_secure_boot_was_turned_off() {
        // Returns whether an order and a local request are accepted.
        let accepted = |before: Volume, now: Volume, has_secure_boot| {
            let mut history = TpmHistory::default();
            history.observe(&before, true);
            history.observe(&now, has_secure_boot);
            [false, true]
                .map(|local| history.find_objection(&now, has_secure_boot, local).is_none())
        };

        assert_eq!(accepted(volume(ProtectorType::Tpm, 1), stale(1), true), [true, true]);
        assert_eq!(accepted(stale(1), stale(1), true), [true, true], "it was stale from the start");
        assert_eq!(accepted(volume(ProtectorType::Tpm, 1), stale(1), false), [false, true]);
        assert_eq!(accepted(volume(ProtectorType::Tpm, 1), stale(2), true), [false, true]);
        assert_eq!(accepted(volume(ProtectorType::Passphrase, 1), stale(2), true), [false, true]);
        assert_eq!(accepted(volume(ProtectorType::TpmPin, 1), stale(2), true), [false, false]);
    }
}
