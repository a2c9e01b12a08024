//! Records in the header which key slots an installer's passphrase unlocks.
//!
//! The record is a token without key slots, so that other programs still see ordinary passphrase
//! slots. It identifies a slot by its salt, which cryptsetup replaces whenever it writes the slot.
//! A rewritten slot may hold the same passphrase, so it is unexamined until it has been tested.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::header::Header;
use super::metadata::Metadata;
use super::{Luks2, Luks2Volume, own, snapd};
use crate::VolumeError;
use crate::volume::{
    AgentKey, Finding, FindingKind, KeyStatus, Protector, ProtectorType, UnlockSecret, Volume,
};

const TOKEN_TYPE: &str = "holdfast-installer";
/// The JSON key under which the record is stored in the token.
const FIELDS: &str = "holdfast";
/// The number of Base64 characters of a salt that identify a slot. The JSON area is small.
const SALT_CHARS: usize = 12;
/// The end of a finding's text for a machine without users, where nobody knows the passphrase.
const WIPE_ADVICE: &str = " or, once the volume is shown as protected and the machine has booted \
     unattended, remove it (systemd-cryptenroll --wipe-slot=password)";

/// The results of the tests of a volume's slots, each slot as the start of its salt.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// The slots that the installer's passphrase unlocks.
    known: BTreeSet<String>,
    /// The slots that it does not unlock.
    other: BTreeSet<String>,
}

impl Record {
    /// Returns the token's number and its record; `None` if the header has none that is readable.
    fn read(metadata: &Metadata) -> Option<(u8, Self)> {
        let mut tokens = metadata.tokens().iter().filter(|(_, token)| token.kind == TOKEN_TYPE);
        tokens.find_map(|(number, token)| {
            Some((*number, serde_json::from_value(token.rest.get(FIELDS)?.clone()).ok()?))
        })
    }

    fn has(&self, id: &str) -> bool {
        self.known.contains(id) || self.other.contains(id)
    }
}

fn slot_id(metadata: &Metadata, slot: u8) -> String {
    metadata.salt(slot).unwrap_or_default().chars().take(SALT_CHARS).collect()
}

/// A slot that may hold a secret of another program's choice.
struct ForeignSlot {
    number: u8,
    id: String,
    /// False if a token shows that the slot's secret is generated, for example for a TPM.
    may_be_typed: bool,
}

fn foreign_slots(metadata: &Metadata, header: &Header) -> Vec<ForeignSlot> {
    // snapd creates every slot of its volumes, and none takes a passphrase directly.
    if snapd::is_managed(metadata) {
        return Vec::new();
    }

    let foreign = own::protectors(metadata, header).into_iter().filter_map(|protector| {
        let is_changed = matches!(protector.own, Some(AgentKey { status: KeyStatus::Changed, .. }));
        let number = protector.slot.filter(|_| protector.own.is_none() || is_changed)?;
        let may_be_typed = is_changed || protector.kind == ProtectorType::Passphrase;
        Some(ForeignSlot { number, id: slot_id(metadata, number), may_be_typed })
    });
    foreign.collect()
}

/// The slots that hold, or may hold, an installer's passphrase.
#[derive(Debug, Default)]
pub(super) struct InstallerSlots {
    pub(super) known: BTreeSet<u8>,
    /// The passphrase slots that were written since the last test, if that found the passphrase.
    pub(super) unexamined: BTreeSet<u8>,
}

impl InstallerSlots {
    /// Reads the header's record. Without one, every passphrase slot is unexamined if `has_file`,
    /// that is while the installer's file exists.
    fn read(metadata: &Metadata, header: &Header, has_file: bool) -> Self {
        let record = Record::read(metadata).map(|(_, record)| record);
        let is_suspect = record.as_ref().map_or(has_file, |record| !record.known.is_empty());
        let record = record.unwrap_or_default();

        let mut slots = Self::default();
        for slot in foreign_slots(metadata, header) {
            if record.known.contains(&slot.id) {
                slots.known.insert(slot.number);
            } else if is_suspect && slot.may_be_typed && !record.other.contains(&slot.id) {
                slots.unexamined.insert(slot.number);
            }
        }

        slots
    }
}

/// Returns true if `systemd-cryptenroll --wipe-slot=password`, which removes every slot without a
/// token, would remove exactly the installer's slots, and leave a recovery key and a method that
/// boots without the servers. The volume's key files must have been examined.
fn can_wipe_passwords(volume: &Volume) -> bool {
    use ProtectorType::{ExternalKey, Network, Passphrase, RecoveryKey, Tpm};

    let has =
        |kind: ProtectorType| volume.protectors.iter().any(|protector| protector.kind == kind);
    let is_recovery_key = |protector: &Protector| {
        protector.kind == RecoveryKey
            && matches!(protector.own, Some(AgentKey { status: KeyStatus::Present, .. }))
    };
    let passphrases = volume.protectors.iter().filter(|protector| protector.kind == Passphrase);
    let wiped: BTreeSet<_> = passphrases.map(|protector| protector.slot).collect();

    // Any other finding may stand for a key file, or for a method that does not work.
    volume.findings.iter().all(|finding| finding.kind == FindingKind::InstallerPassphrase)
        && wiped == volume.findings.iter().map(|finding| finding.slot).collect()
        && !has(ExternalKey)
        && volume.protectors.iter().any(is_recovery_key)
        && (has(Tpm) || has(Network))
        // Beside a binding, an unattended boot does not show that the other method works.
        && volume.protectors.iter().all(|protector| protector.binding().is_none())
}

/// Adds the remedy that needs no secret to the findings of the installer's passphrase, if it is
/// safe for the volume.
pub(super) fn advise_wipe(volume: &mut Volume) {
    if can_wipe_passwords(volume) {
        volume.findings.iter_mut().for_each(|finding| finding.text.push_str(WIPE_ADVICE));
    }
}

impl Luks2Volume {
    /// Returns the slots that hold or may hold the installer's passphrase according to the header.
    pub(super) fn installer_slots(&self) -> InstallerSlots {
        InstallerSlots::read(&self.metadata, &self.header, false)
    }

    /// Returns true if a slot has not been tested with the installer's passphrase.
    pub(super) fn has_untested_slot(&self) -> bool {
        let (_, record) = Record::read(&self.metadata).unwrap_or_default();
        foreign_slots(&self.metadata, &self.header).iter().any(|slot| !record.has(&slot.id))
    }
}

impl Luks2 {
    /// Records a finding for each slot that holds or may hold the installer's passphrase.
    pub(super) fn note_installer_slots(
        &self,
        volume: &mut Volume,
        metadata: &Metadata,
        header: &Header,
    ) {
        let has_file = !matches!(self.options.installer_key.try_exists(), Ok(false));
        let InstallerSlots { known, unexamined } = InstallerSlots::read(metadata, header, has_file);

        for slot in known {
            let text = format!(
                "the installer's passphrase opens key slot {slot}: replace it (holdfast-agent \
                 set-passphrase)"
            );
            let kind = FindingKind::InstallerPassphrase;
            volume.add_finding(Finding::new(kind, Some(slot), text));
        }

        for slot in unexamined {
            let text = format!(
                "key slot {slot} has not been tested with the installer's passphrase: if this \
                 remains after the recovery key is escrowed, have the user set a new one \
                 (holdfast-agent set-passphrase)"
            );
            volume.add_finding(Finding::unexamined(Some(slot), text));
        }
    }

    /// Tests the slots with the installer's passphrase, and records the results. If `is_new`, the
    /// earlier tests may have used another passphrase, and those that failed are repeated.
    pub(super) async fn record_installer_slots(
        &self,
        volume: &Luks2Volume,
        secret: &UnlockSecret,
        is_new: bool,
    ) -> Result<(), VolumeError> {
        let (_, earlier) = Record::read(&volume.metadata).unwrap_or_default();

        let mut record = Record::default();
        for slot in foreign_slots(&volume.metadata, &volume.header) {
            let needs_test = is_new || !earlier.other.contains(&slot.id);
            let is_known = earlier.known.contains(&slot.id)
                || (needs_test
                    && self.opening_variant(volume, Some(slot.number), secret).await?.is_some());
            if is_known {
                record.known.insert(slot.id);
            } else {
                record.other.insert(slot.id);
            }
        }

        self.write_installer_record(volume, &record).await
    }

    /// Records that a slot which the agent has just written has another passphrase than the
    /// installer's. An agent that has lost the installer's passphrase could not test the slot.
    pub(super) async fn record_new_slot(&self, path: &Path, slot: u8) -> Result<(), VolumeError> {
        let volume = self.read_volume(path).await?;
        let (_, mut record) = Record::read(&volume.metadata).unwrap_or_default();
        if record.known.is_empty() {
            return Ok(());
        }

        record.other.insert(slot_id(&volume.metadata, slot));
        self.write_installer_record(&volume, &record).await
    }

    /// Removes slots, and records it if none remains that may hold the installer's passphrase. The
    /// caller has established that other slots unlock the volume.
    pub(super) async fn remove_slots(
        &self,
        path: &Path,
        slots: &BTreeSet<u8>,
    ) -> Result<(), VolumeError> {
        for slot in slots {
            self.tool.kill_slot_unchecked(path, *slot).await?;
        }

        let volume = self.read_volume(path).await?;
        let InstallerSlots { known, unexamined } = volume.installer_slots();
        match Record::read(&volume.metadata) {
            Some((_, mut record)) if known.is_empty() && unexamined.is_empty() => {
                let present = foreign_slots(&volume.metadata, &volume.header);
                record.known.clear();
                record.other.retain(|id| present.iter().any(|slot| slot.id == *id));
                self.write_installer_record(&volume, &record).await
            }
            _ => Ok(()),
        }
    }

    async fn write_installer_record(
        &self,
        volume: &Luks2Volume,
        record: &Record,
    ) -> Result<(), VolumeError> {
        let path = &volume.disk.path;
        let earlier = Record::read(&volume.metadata);
        if earlier.as_ref().map_or(&Record::default(), |(_, earlier)| earlier) == record {
            return Ok(());
        }

        let number = earlier.as_ref().map(|(number, _)| *number);
        let number = number.or_else(|| volume.metadata.free_tokens().next());
        let number = number.ok_or_else(|| VolumeError::NoFreeToken { path: path.clone() })?;

        let token = json!({ "type": TOKEN_TYPE, "keyslots": [], FIELDS: record });
        self.tool.write_token(path, number, &token, earlier.is_some()).await
    }
}

#[cfg(test)]
mod tests {
    use holdfast_core::domain::{BindingId, KeyVersion, ProtectorId};

    use super::*;
    use crate::volume::binding::Binding;
    use crate::volume::{KeyName, VolumeState};

    /// Returns a volume with these methods, whose slot 0 the installer's passphrase opens.
    fn installed(methods: &[ProtectorType]) -> Volume {
        let name = KeyName { id: ProtectorId::from_bytes([1; 16]), version: KeyVersion::new(1) };
        let protector = |(slot, kind): (u8, &ProtectorType)| Protector {
            kind: kind.clone(),
            own: (*kind == ProtectorType::RecoveryKey)
                .then_some(AgentKey { name, status: KeyStatus::Present }),
            slot: Some(slot),
            identity: None,
        };

        let mut volume = Volume::bare("/dev/vda".as_ref(), None, VolumeState::Protected);
        volume.protectors = (0..).zip(methods).map(protector).collect();
        volume.add_finding(Finding::new(FindingKind::InstallerPassphrase, Some(0), String::new()));
        volume
    }

    fn is_advised(mut volume: Volume) -> bool {
        advise_wipe(&mut volume);
        volume.findings.iter().any(|finding| finding.text == WIPE_ADVICE)
    }

    #[test]
    fn wipe_is_advised_only_if_it_loses_no_key_and_the_boot_needs_no_server() {
        use ProtectorType::{ExternalKey, Network, Passphrase, RecoveryKey, Tpm};
        let bound =
            ProtectorType::Binding(Binding { id: BindingId::from_bytes([1; 32]), urls: None });

        for (methods, expected) in [
            (vec![Passphrase, RecoveryKey, Tpm], true),
            (vec![Passphrase, RecoveryKey, Network], true),
            (vec![Passphrase, RecoveryKey, Tpm, bound.clone()], false),
            (vec![Passphrase, RecoveryKey, bound], false),
            (vec![Passphrase, RecoveryKey], false),
            (vec![Passphrase, Tpm], false),
            (vec![Passphrase, RecoveryKey, Tpm, ExternalKey], false),
            (vec![ExternalKey, RecoveryKey, Tpm], false),
            (vec![Passphrase, RecoveryKey, Tpm, Passphrase], false),
        ] {
            assert_eq!(is_advised(installed(&methods)), expected, "{methods:?}");
        }

        let mut with_keyscript = installed(&[Passphrase, RecoveryKey, Tpm]);
        with_keyscript.add_finding(Finding::unexamined(None, String::new()));
        assert!(!is_advised(with_keyscript));
    }
}
