//! Identifies the agent's key slots on a volume, and their status.
//!
//! A key's slot is recorded only in the `keyslots` field of its token: cryptsetup renumbers slots
//! when it re-encrypts a volume, and updates that field.

use std::collections::BTreeSet;

use holdfast_core::domain::ProtectorId;
use serde_json::Value;

use super::header::Header;
use super::metadata::{Keyslot, Metadata, Token};
use super::token::{OwnToken, RECOVERY_TYPE, has_marker, read_label};
use super::{binding, snapd};
use crate::volume::{AgentKey, KeyName, KeyStatus, Protector, ProtectorType};

/// The LUKS2 key slot, if any, that holds one of the agent's keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyLocation {
    /// The key is in a key slot that is known to be the agent's.
    Slot {
        number: u8,
        /// True if the key's token is bound to the slot.
        bound: bool,
        /// True if the slot is tried before other slots, or does not need to be.
        preferred: bool,
    },
    /// The key's token is bound to this slot, but the slot was changed externally: it may contain
    /// this key or another one.
    Changed(u8),
    /// The key is in no slot: it was never added, or its slot was removed.
    NoSlot,
}

/// A key that the agent has added to a volume, or was about to add.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct OwnKey {
    pub(super) name: KeyName,
    pub(super) location: KeyLocation,
    /// The number of the key's LUKS2 token; `None` on a volume that the agent encrypts, which has
    /// no token until the encryption is complete.
    pub(super) token: Option<u8>,
}

impl OwnKey {
    /// Returns the key's slot, if the slot itself is known to be the agent's, regardless of any
    /// token.
    pub(super) const fn slot(&self) -> Option<u8> {
        match self.location {
            KeyLocation::Slot { number, .. } => Some(number),
            KeyLocation::Changed(_) | KeyLocation::NoSlot => None,
        }
    }

    pub(super) const fn status(&self) -> KeyStatus {
        match self.location {
            KeyLocation::Slot { bound: true, preferred: true, .. } => KeyStatus::Present,
            KeyLocation::Slot { .. } | KeyLocation::NoSlot => KeyStatus::Incomplete,
            KeyLocation::Changed(_) => KeyStatus::Changed,
        }
    }
}

/// One of the agent's tokens in a header.
struct StoredToken {
    number: u8,
    content: OwnToken,
    /// The existing key slots that the token is bound to.
    slots: Vec<u8>,
}

/// Returns all of the agent's keys, with one entry for each slot. If a key has several slots, those
/// that are known to be the agent's come before the externally changed ones.
pub(super) fn keys(metadata: &Metadata, header: &Header) -> Vec<OwnKey> {
    let own_tokens: Vec<_> = metadata
        .tokens()
        .iter()
        .filter_map(|(number, token)| {
            let content = OwnToken::read(token)?;
            let slots =
                token.slots().filter(|slot| metadata.keyslots().contains_key(slot)).collect();
            Some(StoredToken { number: *number, content, slots })
        })
        .collect();
    let bound_slots: BTreeSet<u8> =
        own_tokens.iter().flat_map(|token| &token.slots).copied().collect();

    let mut keys = Vec::new();
    for StoredToken { number, content, slots } in &own_tokens {
        let name = content.name;
        let token = Some(*number);

        // A token without a slot may be left from an interrupted addition. If the key was added,
        // its slot is found by the marker.
        if slots.is_empty() {
            let location = match find_marked_slot(metadata, name.id, &bound_slots) {
                Some((number, slot)) => {
                    KeyLocation::Slot { number, bound: false, preferred: slot.is_preferred() }
                }
                None => KeyLocation::NoSlot,
            };
            keys.push(OwnKey { name, location, token });
        }

        let (own_slots, changed_slots): (Vec<_>, Vec<_>) = slots
            .iter()
            .filter_map(|number| Some((*number, metadata.keyslots().get(number)?)))
            .partition(|(_, slot)| content.owns(slot));
        let own_slots = own_slots.into_iter().map(|(number, slot)| KeyLocation::Slot {
            number,
            bound: true,
            // A slot without the marker counts as preferred, so that the agent never raises its
            // priority. It may use a memory-hard KDF, which would obstruct every unlock if it were
            // tried first.
            preferred: slot.is_preferred() || !has_marker(slot, content.name.id),
        });
        let changed_slots =
            changed_slots.into_iter().map(|(number, _)| KeyLocation::Changed(number));
        keys.extend(own_slots.chain(changed_slots).map(|location| OwnKey {
            name,
            location,
            token,
        }));
    }

    // While the agent encrypts a volume, the key has no token yet, so the header's label identifies
    // it.
    if let Some(name) = read_label(&header.subsystem)
        && keys.iter().all(|key| key.name.id != name.id)
        && let Some((number, slot)) = find_marked_slot(metadata, name.id, &bound_slots)
    {
        // A slot's token and priority cannot be set during a re-encryption, so the slot counts as
        // bound and preferred until the re-encryption ends.
        let is_converting = metadata.conversion().is_some();
        let preferred = slot.is_preferred() || is_converting;
        let location = KeyLocation::Slot { number, bound: is_converting, preferred };
        keys.push(OwnKey { name, location, token: None });
    }

    keys
}

/// Returns the slot that carries a key's marker and has no token.
pub(super) fn tokenless_slot(metadata: &Metadata, id: ProtectorId) -> Option<u8> {
    let bound_slots: BTreeSet<u8> =
        metadata.tokens().values().flat_map(|token| token.slots()).collect();
    find_marked_slot(metadata, id, &bound_slots).map(|(number, _)| number)
}

/// Returns the first slot outside `bound_slots` that carries a key's marker, with its number.
fn find_marked_slot<'a>(
    metadata: &'a Metadata,
    id: ProtectorId,
    bound_slots: &BTreeSet<u8>,
) -> Option<(u8, &'a Keyslot)> {
    metadata
        .keyslots()
        .iter()
        .find(|(number, slot)| !bound_slots.contains(*number) && has_marker(slot, id))
        .map(|(number, slot)| (*number, slot))
}

/// Returns the volume's protectors: one for each slot, and one for each of the agent's keys that
/// has no slot.
pub(super) fn protectors(metadata: &Metadata, header: &Header) -> Vec<Protector> {
    let keys = keys(metadata, header);
    let mut protectors: Vec<Protector> = metadata
        .opening_slots()
        .into_iter()
        .map(|slot| slot_protector(metadata, &keys, slot))
        .collect();

    for key in keys.iter().filter(|key| key.location == KeyLocation::NoSlot) {
        protectors.push(Protector {
            kind: own_key_type(key),
            own: Some(AgentKey { name: key.name, status: key.status() }),
            slot: None,
            identity: None,
        });
    }

    for stored in binding::read_bindings(metadata) {
        let kind = ProtectorType::Binding(stored.binding);
        match protectors
            .iter_mut()
            .find(|protector| protector.slot.is_some() && protector.slot == stored.slot)
        {
            Some(protector) => protector.kind = kind,
            None => protectors.push(Protector { kind, own: None, slot: None, identity: None }),
        }
    }

    protectors
}

/// Returns the protector of one slot, which may hold one of the agent's `keys`.
fn slot_protector(metadata: &Metadata, keys: &[OwnKey], slot: u8) -> Protector {
    let own_key = keys
        .iter()
        .find(|key| key.slot() == Some(slot) || key.location == KeyLocation::Changed(slot));
    Protector {
        kind: own_key.map_or_else(|| kind(metadata, slot), own_key_type),
        own: own_key.map(|key| AgentKey { name: key.name, status: key.status() }),
        slot: Some(slot),
        // The fingerprint omits the slot's area. The JSON is enough to detect a change, because
        // every new secret gets a new salt.
        identity: metadata.fingerprint(slot, &[]),
    }
}

const fn own_key_type(own: &OwnKey) -> ProtectorType {
    if own.name.is_admin() { ProtectorType::AdminKey } else { ProtectorType::RecoveryKey }
}

/// Returns the protector type of a slot according to its token.
pub(super) fn kind(metadata: &Metadata, slot: u8) -> ProtectorType {
    let token = metadata.tokens().values().find(|token| token.slots().any(|number| number == slot));
    let Some(token) = token else { return ProtectorType::Passphrase };

    match token.kind.as_str() {
        RECOVERY_TYPE | snapd::RECOVERY_TOKEN => ProtectorType::RecoveryKey,
        snapd::PLATFORM_TOKEN => snapd::protector_type(token),
        "systemd-tpm2" if opens_for_any_system(token) => {
            ProtectorType::Other("TPM bound to no PCR, for any system".to_owned())
        }
        "systemd-tpm2" if token.rest.get("tpm2-pin") == Some(&Value::Bool(true)) => {
            ProtectorType::TpmPin
        }
        "systemd-tpm2" => ProtectorType::Tpm,
        "systemd-fido2" => ProtectorType::Fido2,
        "systemd-pkcs11" => ProtectorType::SmartCard,
        "clevis" => ProtectorType::Network,
        other => ProtectorType::Other(other.chars().take(64).collect()),
    }
}

/// Returns true if the TPM2 unlocks the slot for any operating system booted on the machine: the
/// slot is bound to no PCR (the default from systemd 259 on), has no signed PCR or pcrlock policy,
/// and requires no PIN.
pub(super) fn opens_for_any_system(token: &Token) -> bool {
    !["tpm2-pcrs", "tpm2_pubkey_pcrs", "tpm2_pcrlock", "tpm2-pin"]
        .into_iter()
        .any(|field| has_value(token, field))
}

/// Returns true if a token's field is a non-empty list or `true`.
fn has_value(token: &Token, field: &str) -> bool {
    match token.rest.get(field) {
        Some(Value::Array(pcrs)) => !pcrs.is_empty(),
        Some(Value::Bool(is_set)) => *is_set,
        _ => false,
    }
}
