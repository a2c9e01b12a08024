//! Which slots of a volume are ours, and what has become of them.
//!
//! Where a key is stands in the `keyslots` of its token, and nowhere else: cryptsetup gives slots other numbers when it encrypts a volume
//! anew, and writes them there.

use std::collections::BTreeSet;

use holdfast_core::domain::ProtectorId;
use serde_json::Value;

use super::header::Header;
use super::metadata::{Metadata, Token};
use super::token::{OwnToken, RECOVERY_TYPE, bears_mark, read_label};
use crate::volume::{KeyName, Protector, ProtectorType, Standing};

/// Where a key of ours is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// In this slot.
    Slot {
        /// Which one.
        number: u8,
        /// Whether its token names the slot.
        bound: bool,
        /// Whether it is tried before other slots, if it is to be.
        preferred: bool,
    },
    /// Its token names this slot, which is not as we made it: this key may be in it, or another one.
    Changed(u8),
    /// In none: it was never added, or somebody has removed its slot.
    Nowhere,
}

/// A key that we put into a volume, or were about to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct OwnKey {
    pub(super) name: KeyName,
    pub(super) place: Place,
    /// The number of our token. A volume that we encrypt has none until that is complete.
    pub(super) token: Option<u8>,
}

impl OwnKey {
    /// Its slot, if that is ours whatever a token says.
    pub(super) const fn slot(&self) -> Option<u8> {
        match self.place {
            Place::Slot { number, .. } => Some(number),
            Place::Changed(_) | Place::Nowhere => None,
        }
    }

    pub(super) const fn standing(&self) -> Standing {
        match self.place {
            Place::Slot { bound: true, preferred: true, .. } => Standing::Present,
            Place::Slot { .. } | Place::Nowhere => Standing::Unsettled,
            Place::Changed(_) => Standing::Changed,
        }
    }
}

/// All of them. If a key has several slots, the one that is surely its own comes first.
pub(super) fn keys(metadata: &Metadata, header: &Header) -> Vec<OwnKey> {
    let tokens = metadata.tokens().iter();
    let own: Vec<_> = tokens
        .filter_map(|(number, token)| {
            let slots = token.slots().filter(|slot| metadata.keyslots().contains_key(slot));
            OwnToken::read(token).map(|own| (*number, own, slots.collect::<Vec<u8>>()))
        })
        .collect();
    let bound: BTreeSet<u8> = own.iter().flat_map(|(_, _, slots)| slots).copied().collect();
    // Of a key whose token names no slot yet.
    let unbound = |name: KeyName| {
        let mut slots = metadata.keyslots().iter().filter(|(slot, _)| !bound.contains(slot));
        let found = slots.find(|(_, slot)| bears_mark(slot, name.id));
        found.map(|(number, slot)| (*number, slot.is_preferred()))
    };
    let mut keys = Vec::new();
    for (number, own, slots) in &own {
        let (name, token) = (own.name, Some(*number));
        if slots.is_empty() {
            let place = unbound(name).map_or(Place::Nowhere, |(number, preferred)| Place::Slot {
                number,
                bound: false,
                preferred,
            });
            keys.push(OwnKey { name, place, token });
        }
        let (ours, changed): (Vec<_>, Vec<_>) = slots
            .iter()
            .filter_map(|number| Some((*number, metadata.keyslots().get(number)?)))
            .partition(|(_, slot)| own.owns(slot));
        let ours = ours.into_iter().map(|(number, slot)| Place::Slot {
            number,
            bound: true,
            // Where it takes memory, it would be in everybody's way.
            preferred: slot.is_preferred() || !bears_mark(slot, own.name.id),
        });
        let changed = changed.into_iter().map(|(number, _)| Place::Changed(number));
        keys.extend(ours.chain(changed).map(|place| OwnKey { name, place, token }));
    }
    // The label of a volume that we encrypt stands for the token of its key, until there is one.
    let labelled = read_label(&header.subsystem);
    let labelled = labelled.filter(|name| keys.iter().all(|key| key.name.id != name.id));
    if let Some((name, (number, preferred))) =
        labelled.and_then(|name| Some((name, unbound(name)?)))
    {
        // Nothing can be said of a slot while the volume is converted.
        let converting = metadata.conversion().is_some();
        let preferred = preferred || converting;
        let place = Place::Slot { number, bound: converting, preferred };
        keys.push(OwnKey { name, place, token: None });
    }
    keys
}

/// The slot that bears the mark of a key, and that no token names.
pub(super) fn nameless(metadata: &Metadata, id: ProtectorId) -> Option<u8> {
    let named: BTreeSet<u8> = metadata.tokens().values().flat_map(|token| token.slots()).collect();
    let mut slots = metadata.keyslots().iter().filter(|(slot, _)| !named.contains(slot));
    slots.find(|(_, slot)| bears_mark(slot, id)).map(|(number, _)| *number)
}

/// How a volume can be unlocked: a line for each slot, and for each key of ours that has none.
pub(super) fn protectors(metadata: &Metadata, header: &Header) -> Vec<Protector> {
    let keys = keys(metadata, header);
    let opening = metadata.opening_slots();
    let of_slot = |slot: u8| {
        let is_it = |key: &&OwnKey| key.slot() == Some(slot) || key.place == Place::Changed(slot);
        let own = keys.iter().find(is_it);
        let kind = own.map_or_else(|| kind(metadata, slot), kind_of);
        Protector { kind, own: own.map(|key| (key.name, key.standing())), slot: Some(slot) }
    };
    let mut protectors: Vec<Protector> = opening.into_iter().map(of_slot).collect();
    let without = keys.iter().filter(|key| key.place == Place::Nowhere);
    protectors.extend(without.map(|key| Protector {
        kind: kind_of(key),
        own: Some((key.name, key.standing())),
        slot: None,
    }));
    protectors
}

const fn kind_of(own: &OwnKey) -> ProtectorType {
    if own.name.is_admin() { ProtectorType::AdminKey } else { ProtectorType::RecoveryKey }
}

/// What the token of a slot says about it.
fn kind(metadata: &Metadata, slot: u8) -> ProtectorType {
    let mut tokens = metadata.tokens().values();
    let token = tokens.find(|token| token.slots().any(|one| one == slot));
    let Some(token) = token else { return ProtectorType::Passphrase };
    match token.kind.as_str() {
        RECOVERY_TYPE => ProtectorType::RecoveryKey,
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

/// Whether the TPM2 opens the slot to whatever system is started on the machine: it was bound to no PCR, as systemd does by itself from version
/// 259 on, to no policy that signs PCRs or names them, and asks for no PIN.
fn opens_for_any_system(token: &Token) -> bool {
    let says = |field| match token.rest.get(field) {
        Some(Value::Array(pcrs)) => !pcrs.is_empty(),
        Some(Value::Bool(is_set)) => *is_set,
        _ => false,
    };
    !["tpm2-pcrs", "tpm2_pubkey_pcrs", "tpm2_pcrlock", "tpm2-pin"].into_iter().any(says)
}
