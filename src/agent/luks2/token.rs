//! How a key slot is known to be ours: our token, the mark in the slot itself, and the label of a header that has no token yet.
//!
//! `docs/agent.md` lays all three down.

use holdfast_core::domain::{KeyVersion, ProtectorId};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::metadata::{Keyslot, Token};
use crate::volume::KeyName;

/// The type of the token of a recovery key: systemd's own, so that its programs know the slot for what it is. Two tokens for one slot
/// would be a conflict to them.
pub(super) const RECOVERY_TYPE: &str = "systemd-recovery";
/// The type of the token of the key that the agent keeps for itself: it is never escrowed, and has no version.
const ADMIN_TYPE: &str = "holdfast-admin";
/// Where our fields stand in a token.
const FIELDS: &str = "holdfast";
/// Version of their format.
const FORMAT: u32 = 1;
/// Longest token of ours, as JSON.
pub(super) const TOKEN_BYTES: usize = 144;
/// The hash that our slots derive with.
pub(super) const PBKDF_HASH: &str = "sha512";
/// Fewest iterations of ours. A recovery key has 256 bits: no derivation makes it harder to guess. With 1000, the fewest that LUKS2
/// allows, systemd-cryptenroll makes its own slots.
const LEAST_ITERATIONS: u32 = 1001;
/// Begins the label of a header that we have made.
const LABEL: &str = "hf:";

/// What our token says. The slot of its key stands in its `keyslots`, which cryptsetup keeps right when it moves or removes the slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct OwnToken {
    pub(super) name: KeyName,
    /// The salt of a slot that somebody has changed and that this key was seen to open since: it stands for the mark.
    pub(super) salt: Option<String>,
}

/// Our fields in a token.
#[derive(Serialize, Deserialize)]
struct Fields {
    format: u32,
    key_id: ProtectorId,
    version: KeyVersion,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    salt: Option<String>,
}

impl OwnToken {
    pub(super) const fn new(name: KeyName) -> Self {
        Self { name, salt: None }
    }

    /// Reads one. `None` if it is somebody else's, or of a format that is not known: then it is left alone.
    pub(super) fn read(token: &Token) -> Option<Self> {
        let is_admin = token.kind == ADMIN_TYPE;
        if token.kind != RECOVERY_TYPE && !is_admin {
            return None;
        }
        let fields: Fields = serde_json::from_value(token.rest.get(FIELDS)?.clone()).ok()?;
        let name = KeyName { id: fields.key_id, version: fields.version };
        let is_known = fields.format == FORMAT && name.is_admin() == is_admin;
        is_known.then_some(Self { name, salt: fields.salt })
    }

    /// As cryptsetup takes it. Before its key is added it names no slot: cryptsetup allows none that is empty.
    pub(super) fn json(&self, slots: &[u8]) -> Value {
        let fields = Fields {
            format: FORMAT,
            key_id: self.name.id,
            version: self.name.version,
            salt: self.salt.clone(),
        };
        let slots: Vec<String> = slots.iter().map(u8::to_string).collect();
        let kind = if self.name.is_admin() { ADMIN_TYPE } else { RECOVERY_TYPE };
        json!({ "type": kind, "keyslots": slots, FIELDS: fields })
    }

    /// Whether a slot is that of this key, whatever else is said of it.
    pub(super) fn owns(&self, slot: &Keyslot) -> bool {
        let salt = slot.kdf.as_ref().and_then(|kdf| kdf.salt.as_ref());
        bears_mark(slot, self.name.id) || (salt.is_some() && salt == self.salt.as_ref())
    }
}

/// The mark: how many iterations the slot of this key derives with. It tells a slot that we have filled from one that somebody else
/// has filled, when nothing else does: the agent ended between adding the key and saying so, or its key was changed.
pub(super) fn mark(id: ProtectorId) -> u32 {
    let [.., a, b, c] = *id.as_bytes();
    LEAST_ITERATIONS.saturating_add(u32::from_be_bytes([0, a & 1, b, c]))
}

/// Whether a slot bears the mark of this key.
pub(super) fn bears_mark(slot: &Keyslot, id: ProtectorId) -> bool {
    slot.kdf.as_ref().is_some_and(|kdf| {
        kdf.kind == "pbkdf2"
            && kdf.hash.as_deref() == Some(PBKDF_HASH)
            && kdf.iterations == Some(u64::from(mark(id)))
    })
}

/// The label of a header with this key as its only one: while a volume is being encrypted, it takes no token.
pub(super) fn label(name: KeyName) -> String {
    format!("{LABEL}{}:{}", name.id.uuid().simple(), name.version)
}

/// The key that a label names.
pub(super) fn read_label(label: &str) -> Option<KeyName> {
    let (id, version) = label.strip_prefix(LABEL)?.split_once(':')?;
    let version = KeyVersion::new(version.parse().ok()?);
    Some(KeyName { id: id.parse().ok()?, version })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name() -> KeyName {
        let id = "1854c11f-6b44-48b0-91db-121a2ffffffe".parse().unwrap();
        KeyName { id, version: KeyVersion::new(u32::MAX) }
    }

    #[test]
    fn a_token_is_read_as_it_was_written_and_a_foreign_one_is_left_alone() {
        let read = |value: Value| OwnToken::read(&serde_json::from_value(value).unwrap());
        let admin = KeyName { version: KeyVersion::NONE, ..name() };
        for (name, salt) in [(name(), None), (admin, None), (name(), Some("AA==".to_owned()))] {
            let own = OwnToken { name, salt };
            for slots in [&[][..], &[31]] {
                assert_eq!(read(own.json(slots)), Some(own.clone()));
            }
        }
        let longest = OwnToken::new(name()).json(&[31]).to_string();
        assert!(longest.len() <= TOKEN_BYTES, "{longest}");
        let mut newer = OwnToken::new(name()).json(&[31]);
        newer[FIELDS]["format"] = 2.into();
        assert_eq!(read(newer), None);
        assert_eq!(read(json!({ "type": RECOVERY_TYPE, "keyslots": ["3"] })), None);
    }

    #[test]
    fn a_mark_is_cheap_to_derive_with_and_depends_on_the_id() {
        assert_eq!(mark(name().id), 1001 + 0x1_fffe);
        assert_eq!(mark(ProtectorId::from_bytes([0; 16])), 1001, "systemd-cryptenroll has 1000");
    }

    #[test]
    fn the_longest_label_fits_into_a_header_and_is_read_back() {
        let longest = label(name());
        assert!(longest.len() < 48, "{longest}");
        assert_eq!(read_label(&longest), Some(name()));
        for none in ["", "hf:", "hf:1854c11f:1", "x:1854c11f6b4448b091db121a2ffffffe:1"] {
            assert_eq!(read_label(none), None, "{none}");
        }
    }
}
