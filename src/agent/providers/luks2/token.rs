//! The three ways to identify a key slot as the agent's: its token, the marker in the slot itself,
//! and the label of a header that has no token yet.
//!
//! `docs/develop/agent-luks2.md` specifies all three.

use holdfast_core::domain::{KeyVersion, ProtectorId};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::metadata::{Keyslot, Token};
use crate::volume::KeyName;

/// The token type of a recovery key. It is systemd's own type, so that systemd's programs recognise
/// the slot. The agent adds no second token of its own type, because those programs treat two
/// tokens for one slot as a conflict.
pub(super) const RECOVERY_TYPE: &str = "systemd-recovery";
/// The token type of the agent's admin key, which is never escrowed and has no version.
const ADMIN_TYPE: &str = "holdfast-admin";
/// The JSON key under which the agent's fields are stored in a token.
const FIELDS: &str = "holdfast";
/// Format version of the agent's fields in a LUKS2 token.
const FORMAT: u32 = 1;
/// Maximum size of the agent's LUKS2 token as JSON, in bytes.
pub(super) const MAX_TOKEN_BYTES: usize = 144;
/// The PBKDF2 hash of the agent's slots. It is the only hash that `grub-install` embeds for LUKS2,
/// and GRUB refuses the key of a slot with any other.
pub(super) const PBKDF_HASH: &str = "sha256";
/// Minimum iteration count of the agent's slots. A low count is safe, because a recovery key has
/// 256 bits and no key derivation makes it harder to guess. The value is one above 1000, which is
/// the minimum that LUKS2 allows and the count of systemd-cryptenroll's own slots.
const MIN_ITERATIONS: u32 = 1001;
/// Prefix of the label of a header that the agent has created.
const LABEL_PREFIX: &str = "hf:";

/// The content of the agent's token. The key's slot is in the token's `keyslots`, which cryptsetup
/// updates when it moves or removes the slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct OwnToken {
    pub(super) name: KeyName,
    /// The salt of a slot that was changed externally, and that this key was afterwards verified to
    /// unlock. The salt then identifies the slot in place of the marker.
    pub(super) salt: Option<String>,
}

/// The agent's fields in a token.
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

    /// Parses a token. Returns `None` if it is not the agent's or has an unknown format; such a
    /// token is left alone.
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

    /// Returns the token as JSON for cryptsetup. Before its key is added, the token lists no slot,
    /// because cryptsetup rejects references to empty slots.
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

    /// Returns true if the slot belongs to this key, judging only by the slot itself.
    pub(super) fn owns(&self, slot: &Keyslot) -> bool {
        let salt = slot.kdf.as_ref().and_then(|kdf| kdf.salt.as_ref());
        has_marker(slot, self.name.id) || (salt.is_some() && salt == self.salt.as_ref())
    }
}

/// Returns the marker of a key: an iteration count for its slot that is derived from the key's id.
/// The marker identifies the slot where the token cannot: after the agent exited between adding the
/// key and binding the token, or after the key was changed.
pub(super) fn marker_iterations(id: ProtectorId) -> u32 {
    // The last 17 bits of the id are added to the minimum.
    let [.., a, b, c] = *id.as_bytes();
    MIN_ITERATIONS.saturating_add(u32::from_be_bytes([0, a & 1, b, c]))
}

/// Returns true if the slot carries this key's marker.
pub(super) fn has_marker(slot: &Keyslot, id: ProtectorId) -> bool {
    slot.kdf.as_ref().is_some_and(|kdf| {
        kdf.kind == "pbkdf2"
            && kdf.hash.as_deref() == Some(PBKDF_HASH)
            && kdf.iterations == Some(u64::from(marker_iterations(id)))
    })
}

/// Returns the label that names the only key of a new header. A label is needed because a header
/// accepts no token while the volume is being encrypted.
pub(super) fn label(name: KeyName) -> String {
    format!("{LABEL_PREFIX}{}:{}", name.id.uuid().simple(), name.version)
}

/// Parses the key id and version from a LUKS2 header's subsystem label; `None` if the agent did not
/// write the label.
pub(super) fn read_label(label: &str) -> Option<KeyName> {
    let (id, version) = label.strip_prefix(LABEL_PREFIX)?.split_once(':')?;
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
    fn token_round_trips_and_foreign_token_is_ignored() {
        let read = |value: Value| OwnToken::read(&serde_json::from_value(value).unwrap());
        let admin = KeyName { version: KeyVersion::NONE, ..name() };
        for (name, salt) in [(name(), None), (admin, None), (name(), Some("AA==".to_owned()))] {
            let token = OwnToken { name, salt };
            for slots in [&[][..], &[31]] {
                assert_eq!(read(token.json(slots)), Some(token.clone()));
            }
        }

        let longest = OwnToken::new(name()).json(&[31]).to_string();
        assert!(longest.len() <= MAX_TOKEN_BYTES, "{longest}");

        let mut newer = OwnToken::new(name()).json(&[31]);
        newer[FIELDS]["format"] = 2.into();
        assert_eq!(read(newer), None);
        assert_eq!(read(json!({ "type": RECOVERY_TYPE, "keyslots": ["3"] })), None);
    }

    #[test]
    fn marker_is_a_low_iteration_count_derived_from_the_id() {
        assert_eq!(marker_iterations(name().id), 1001 + 0x1_fffe);
        assert_eq!(
            marker_iterations(ProtectorId::from_bytes([0; 16])),
            1001,
            "systemd-cryptenroll has 1000"
        );
    }

    #[test]
    fn longest_label_fits_into_the_header_and_round_trips() {
        let longest = label(name());
        assert!(longest.len() < 48, "{longest}");
        assert_eq!(read_label(&longest), Some(name()));
        for invalid in ["", "hf:", "hf:1854c11f:1", "x:1854c11f6b4448b091db121a2ffffffe:1"] {
            assert_eq!(read_label(invalid), None, "{invalid}");
        }
    }
}
