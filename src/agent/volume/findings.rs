//! The results of examining a volume's unlock methods, where they differ from what its header
//! declares. `docs/operate/unlock-methods.md` has the advice for administrators.

use super::{ProtectorType, Unsupported, Volume, VolumeState};

/// The reason why an unlock method is not known to need a secret of the user, most serious first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FindingKind {
    /// Anyone who has the device can obtain a key that unlocks the volume.
    ExposedKey,
    /// The empty passphrase unlocks the volume.
    EmptyPassphrase,
    /// The passphrase that an installer left unlocks the volume.
    InstallerPassphrase,
    /// The agent could not examine or locate the unlock method.
    Unexamined,
}

/// An unlock method that needs no secret of the user, or that could not be examined.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    pub kind: FindingKind,
    /// The LUKS2 key slot of the unlock method; `None` if it is unknown, and for BitLocker.
    pub slot: Option<u8>,
    /// The description and the remedy. It never contains a secret.
    pub text: String,
    /// The name by which the policy can accept an unexamined method; empty if it cannot.
    pub name: String,
    /// True if the key can no longer be seen, but its key slot is unchanged.
    pub is_remembered: bool,
}

impl Finding {
    /// Creates a finding that can be seen now, and that the policy cannot accept.
    pub(crate) const fn new(kind: FindingKind, slot: Option<u8>, text: String) -> Self {
        Self { kind, slot, text, name: String::new(), is_remembered: false }
    }

    /// Creates a finding of the kind [`FindingKind::ExposedKey`].
    pub(crate) const fn exposed(slot: Option<u8>, text: String) -> Self {
        Self::new(FindingKind::ExposedKey, slot, text)
    }

    /// Creates a finding of the kind [`FindingKind::Unexamined`].
    pub(crate) const fn unexamined(slot: Option<u8>, text: String) -> Self {
        Self::new(FindingKind::Unexamined, slot, text)
    }

    /// Creates the finding for an unexamined method that the policy can accept by `name`. The text
    /// never suggests removing the method, because the machine may have no other way to boot.
    pub(crate) fn acceptable(slot: Option<u8>, problem: &str, name: String) -> Self {
        let text =
            format!("{problem}: if you trust it, add {name:?} to accept_unexamined in the policy");
        Self { name, ..Self::unexamined(slot, text) }
    }
}

impl Volume {
    /// Records a finding, unless it is known already. The most serious finding stays first.
    pub(crate) fn add_finding(&mut self, finding: Finding) {
        if let Err(position) = self.findings.binary_search(&finding) {
            self.findings.insert(position, finding);
        }
    }

    /// Records a finding for each protector of an unknown type whose slot has no finding yet.
    pub(crate) fn note_unknown_protectors(&mut self) {
        for protector in self.protectors.clone() {
            let ProtectorType::Other(name) = protector.kind else { continue };
            if !self.has_finding_for(protector.slot) {
                let problem = format!("the agent cannot examine the unlock method {name:?}");
                let finding = match protector.slot {
                    Some(slot) => {
                        let problem = format!("{problem} in key slot {slot}");
                        Finding::acceptable(Some(slot), &problem, format!("token:{name}"))
                    }
                    None => Finding::unexamined(
                        None,
                        format!("{problem}: replace it with a supported method"),
                    ),
                };
                self.add_finding(finding);
            }
        }
    }

    /// Returns true if a finding concerns this key slot.
    pub(crate) fn has_finding_for(&self, slot: Option<u8>) -> bool {
        slot.is_some() && self.findings.iter().any(|finding| finding.slot == slot)
    }

    /// Returns true if anyone who has the device can read at least a part of the volume's data.
    pub(crate) fn is_readable_without_secret(&self) -> bool {
        let is_unprotected = matches!(
            self.state,
            VolumeState::Plain { .. }
                | VolumeState::Encrypting(_)
                | VolumeState::Suspended
                | VolumeState::Unsupported(Unsupported::NullCipher | Unsupported::Decrypting)
        );

        // The kinds are ordered by seriousness, so this matches `ExposedKey` and `EmptyPassphrase`.
        // `InstallerPassphrase` is left out, because the keys on a volume with that finding need no
        // remedy of their own.
        let has_open_slot =
            self.findings.iter().any(|finding| finding.kind <= FindingKind::EmptyPassphrase);
        is_unprotected || has_open_slot
    }

    /// Returns true if the volume is completely encrypted with its protection on, so that its
    /// unlock methods decide who can read it.
    pub(crate) const fn depends_on_unlock_methods(&self) -> bool {
        matches!(self.state, VolumeState::Protected | VolumeState::Locked) || self.state.is_luks1()
    }
}
