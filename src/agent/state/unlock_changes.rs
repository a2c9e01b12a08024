//! Detects added and removed unlock methods, and queues each change until the servers have audited
//! it.
//!
//! Changes are found by comparing a volume with what was last seen on it, so it does not matter
//! which program made them, or whether the agent was running. What was seen and what remains to be
//! sent are in one file, the volume's record, so a crash neither loses nor repeats a change.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use holdfast_client::new_request_id;
use holdfast_core::domain::{DeviceId, ProtectorId, Timestamp, User, VolumeId, limits};
use holdfast_proto::v1;
use serde::{Deserialize, Serialize};

use crate::volume::{AgentKey, KeyStatus, Protector, ProtectorType, Volume, VolumeState};

/// Maximum number of undelivered changes of one volume. Later changes are combined into one, which
/// is queued when there is space again.
pub(crate) const MAX_PENDING_CHANGES: usize = 32;

/// The party that changed a volume's unlock methods.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Author {
    /// Another program, or an account that could not be determined.
    #[default]
    Unknown,
    /// The agent, without a request.
    Agent,
    /// The account that requested the change from the agent.
    Account { domain: String, name: String },
}

impl Author {
    /// Returns the author of a request that only an administrator may send.
    pub(crate) fn administrator() -> Self {
        Self::Account { domain: String::new(), name: "root".to_owned() }
    }
}

impl From<&User> for Author {
    fn from(user: &User) -> Self {
        Self::Account { domain: user.domain().to_owned(), name: user.name().to_owned() }
    }
}

/// A LUKS2 key slot or a BitLocker key protector, as last seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Slot {
    /// A value of [`v1::UnlockMethod`].
    method: i32,
    number: Option<u8>,
    /// The id of the agent's key in the slot; `None` for any other slot.
    own: Option<ProtectorId>,
}

impl Slot {
    fn of(protector: &Protector) -> Self {
        let (kind, own) = match protector.own {
            // Another program has stored a secret of its choice in the agent's slot, so the slot
            // counts as a foreign passphrase.
            Some(AgentKey { status: KeyStatus::Changed, .. }) => (&ProtectorType::Passphrase, None),
            own => (&protector.kind, own.map(|key| key.name.id)),
        };
        Self { method: unlock_method(kind).into(), number: protector.slot, own }
    }

    fn encode(&self) -> v1::KeySlot {
        v1::KeySlot { method: self.method, number: self.number.map(u32::from) }
    }
}

/// A change that the servers have not confirmed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PendingChange {
    request_id: String,
    added: Vec<Slot>,
    removed: Vec<Slot>,
    author: Author,
    detected_at_ms: u64,
}

/// The unlock methods that were last seen on a volume, and their undelivered changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct UnlockHistory {
    /// The slots by their identity, in hexadecimal; `None` before the first observation.
    seen: Option<BTreeMap<String, Slot>>,
    /// The author of a requested change that has started. It is saved first, so that a power cut
    /// cannot remove the account from the report.
    requested_by: Option<Author>,
    /// The undelivered changes, oldest first.
    pending: Vec<PendingChange>,
}

impl UnlockHistory {
    /// Returns the unlock methods that were last seen, for a record that continues this one.
    pub(crate) fn without_pending(&self) -> Self {
        Self { seen: self.seen.clone(), ..Self::default() }
    }

    /// If there has been no observation yet, makes the next one report every unlock method as
    /// added. This prevents the loss of a volume's record from hiding a change.
    pub(crate) fn assume_none_seen(&mut self) {
        self.seen.get_or_insert_default();
    }

    /// Attributes what the next observation finds to `author`. Returns false if the queue is full,
    /// in which case the change must not be made.
    #[must_use]
    pub(crate) fn expect_change_by(&mut self, author: Author) -> bool {
        let has_space = self.pending.len() < MAX_PENDING_CHANGES;
        self.requested_by = has_space.then_some(author);
        has_space
    }

    /// Makes the next observation report the protectors with a PIN as replaced. Windows keeps a
    /// protector's id when its PIN is changed.
    pub(crate) fn note_changed_pin(&mut self) {
        let Some(last_slots) = self.seen.take() else { return };
        let pin_methods =
            [v1::UnlockMethod::TpmPin, v1::UnlockMethod::TpmPinStartupKey].map(i32::from);

        let mut marked_slots = BTreeMap::new();
        for (mut identity, slot) in last_slots {
            if pin_methods.contains(&slot.method) {
                // The stored identity is altered, so that it no longer matches the protector's real
                // one.
                identity.push_str("00");
            }
            marked_slots.insert(identity, slot);
        }
        self.seen = Some(marked_slots);
    }

    /// Queues the difference between the volume and its last observation as a change by `author`.
    ///
    /// Changes to the agent's own keys are ignored, because each rotation causes them and the
    /// escrow already audits it. The exception is the loss of the `verified` recovery key without a
    /// successor, which the agent never causes.
    pub(crate) fn observe(
        &mut self,
        volume: &Volume,
        author: Author,
        verified: Option<ProtectorId>,
        now: Timestamp,
    ) {
        let Some(current_slots) = slots(volume) else { return };
        if self.pending.len() >= MAX_PENDING_CHANGES {
            return;
        }

        let author = self.requested_by.take().unwrap_or(author);
        let Some(last_slots) = self.seen.replace(current_slots.clone()) else { return };

        let mut added = missing_from(&last_slots, &current_slots);
        let mut removed = missing_from(&current_slots, &last_slots);
        let has_successor = added.iter().any(|slot| slot.own.is_some());
        added.retain(|slot| slot.own.is_none());
        removed.retain(|slot| slot.own.is_none() || (slot.own == verified && !has_successor));

        if !(added.is_empty() && removed.is_empty()) {
            // The servers reject a change with more slots than the limit. Only a BitLocker volume
            // can have that many protectors.
            added.truncate(limits::MAX_CHANGED_KEY_SLOTS);
            removed.truncate(limits::MAX_CHANGED_KEY_SLOTS);

            let request_id = new_request_id();
            let detected_at_ms = now.as_millis();
            self.pending.push(PendingChange { request_id, added, removed, author, detected_at_ms });
        }
    }

    /// Returns the request for the oldest undelivered change.
    pub(crate) fn next_request(
        &self,
        device: DeviceId,
        volume: VolumeId,
    ) -> Option<v1::ReportUnlockChangeRequest> {
        let change = self.pending.first()?;
        Some(v1::ReportUnlockChangeRequest {
            request_id: change.request_id.clone(),
            device_id: device.to_string(),
            volume_id: volume.to_string(),
            added: change.added.iter().map(Slot::encode).collect(),
            removed: change.removed.iter().map(Slot::encode).collect(),
            account: match change.author.clone() {
                Author::Account { domain, name } => Some(v1::User { domain, name }),
                Author::Unknown | Author::Agent => None,
            },
            automatic: change.author == Author::Agent,
            detected_at_ms: change.detected_at_ms,
        })
    }

    /// Removes the change that the servers have accepted under this request id.
    pub(crate) fn delivered(&mut self, request_id: &str) {
        self.pending.retain(|change| change.request_id != request_id);
    }
}

/// Returns a volume's slots by their identity; `None` if its state does not show them reliably.
fn slots(volume: &Volume) -> Option<BTreeMap<String, Slot>> {
    use VolumeState::{Damaged, Unknown, Unsupported};
    if volume.id.is_none() || matches!(volume.state, Unsupported(_) | Damaged | Unknown(_)) {
        return None;
    }

    let mut slots = BTreeMap::new();
    for protector in &volume.protectors {
        if let Some(identity) = protector.identity {
            slots.insert(hex::encode(identity.as_bytes()), Slot::of(protector));
        }
    }
    Some(slots)
}

/// Returns the slots of `all` that `others` lacks, ordered by number.
fn missing_from(others: &BTreeMap<String, Slot>, all: &BTreeMap<String, Slot>) -> Vec<Slot> {
    let mut missing: Vec<Slot> = all
        .iter()
        .filter(|(identity, _)| !others.contains_key(*identity))
        .map(|(_, slot)| *slot)
        .collect();
    missing.sort_by_key(|slot| (slot.number, slot.method));
    missing
}

/// Returns the name under which the servers know a type of protector.
pub(crate) const fn unlock_method(kind: &ProtectorType) -> v1::UnlockMethod {
    match kind {
        ProtectorType::RecoveryKey | ProtectorType::RecoveryPassword(_) => {
            v1::UnlockMethod::RecoveryKey
        }
        ProtectorType::Tpm | ProtectorType::SnapdTpm { needs_secret: false } => {
            v1::UnlockMethod::Tpm
        }
        ProtectorType::TpmPin | ProtectorType::SnapdTpm { needs_secret: true } => {
            v1::UnlockMethod::TpmPin
        }
        ProtectorType::TpmStartupKey => v1::UnlockMethod::TpmStartupKey,
        ProtectorType::TpmPinStartupKey => v1::UnlockMethod::TpmPinStartupKey,
        ProtectorType::StaleTpm(_) => v1::UnlockMethod::StaleTpm,
        ProtectorType::UntestedTpm { .. } => v1::UnlockMethod::Other,
        ProtectorType::Passphrase => v1::UnlockMethod::Password,
        ProtectorType::ExternalKey => v1::UnlockMethod::ExternalKey,
        ProtectorType::SmartCard => v1::UnlockMethod::SmartCard,
        ProtectorType::Fido2 => v1::UnlockMethod::Fido2,
        ProtectorType::Network | ProtectorType::Binding(_) => v1::UnlockMethod::Network,
        ProtectorType::AdminKey | ProtectorType::Other(_) => v1::UnlockMethod::Other,
    }
}
