//! Identifiers. All that are UUIDs are parsed strictly and printed in lower case with dashes.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use uuid::Uuid;

use super::FieldError;

macro_rules! uuid_id {
    ($(#[$doc:meta])* $name:ident, $field:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(Uuid);

        impl $name {
            /// From a UUID.
            pub const fn new(uuid: Uuid) -> Self {
                Self(uuid)
            }

            /// From its 16 bytes in printed order.
            pub const fn from_bytes(bytes: [u8; 16]) -> Self {
                Self(Uuid::from_bytes(bytes))
            }

            /// From a slice that must hold 16 bytes.
            ///
            /// # Errors
            /// If the length is another.
            pub fn from_slice(bytes: &[u8]) -> Result<Self, FieldError> {
                Uuid::from_slice(bytes).map(Self).map_err(|_| FieldError::new($field, "must have 16 bytes"))
            }

            /// Its 16 bytes in printed order.
            pub const fn as_bytes(&self) -> &[u8; 16] {
                self.0.as_bytes()
            }

            /// The UUID.
            pub const fn uuid(&self) -> Uuid {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.as_hyphenated().fmt(f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl FromStr for $name {
            type Err = FieldError;

            /// 32 hexadecimal digits of either case, bare or with dashes in the usual places; nothing else.
            fn from_str(text: &str) -> Result<Self, FieldError> {
                let shape = matches!(text.len(), 32 | 36)
                    && text.bytes().all(|b| b.is_ascii_hexdigit() || b == b'-');
                let uuid = shape.then(|| Uuid::try_parse(text).ok()).flatten();
                uuid.map(Self).ok_or_else(|| FieldError::new($field, "must be a UUID of 32 hexadecimal digits"))
            }
        }
    };
}

uuid_id!(
    /// A cluster. Minted by `holdfast pki init`; the trust domain of every certificate.
    ClusterId, "cluster_id"
);
uuid_id!(
    /// An enrolment token, without its secret.
    TokenId, "token_id"
);
uuid_id!(
    /// A client machine: its own UUID, never its host name.
    DeviceId, "device_id"
);
uuid_id!(
    /// A volume: BitLocker's volume GUID or the LUKS UUID.
    VolumeId, "volume_id"
);
uuid_id!(
    /// A recovery key's id: BitLocker's key protector GUID, or the UUID that the agent put into the LUKS2 token. In
    /// printed order, so that the eight digits a user reads off the screen are its first four bytes.
    ProtectorId, "protector_id"
);
uuid_id!(
    /// Made by the client for each write; a retry repeats it.
    RequestId, "request_id"
);
uuid_id!(
    /// One life of a node's data directory. A node that lost its directory comes back as another incarnation.
    Incarnation, "incarnation"
);

/// The last four bytes of every device id that is derived from a host name.
const NAME_DERIVED_SUFFIX: [u8; 4] = *b"name";

impl DeviceId {
    /// Returns the id of a machine that an import knows only by its host name (with its domain,
    /// if there is one). ASCII case is ignored, so every import of the machine gives the same id.
    ///
    /// The id is a version 8 UUID with a fixed suffix. Anybody can compute it, so the suffix
    /// reserves it: no agent can use such an id, either before or after the import.
    pub fn of_name(host_name: &str) -> Self {
        let mut hash = Sha256::new();
        hash.update("holdfast imported device v1\0");
        hash.update(host_name.to_ascii_lowercase());
        let mut bytes = [0; 16];
        let source = hash.finalize().into_iter().take(12).chain(NAME_DERIVED_SUFFIX);
        bytes.iter_mut().zip(source).for_each(|(byte, from)| *byte = from);
        Self(uuid::Builder::from_custom_bytes(bytes).into_uuid())
    }

    /// Returns true if the id is in the range that is reserved for [`DeviceId::of_name`].
    pub fn is_name_derived(&self) -> bool {
        self.0.get_version_num() == 8 && self.as_bytes().ends_with(&NAME_DERIVED_SUFFIX)
    }
}

impl ProtectorId {
    /// Its first eight digits, which are all that logs may show.
    pub fn prefix(&self) -> KeyIdPrefix {
        let [a, b, c, d, ..] = *self.as_bytes();
        KeyIdPrefix([a, b, c, d])
    }
}

/// Hexadecimal digits that are taken for one another on the phone, or on a screen.
const SOUND_ALIKE: [&str; 4] = ["bcde3", "a8", "59", "b8"];

/// The first eight hexadecimal digits of a key id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyIdPrefix([u8; 4]);

impl KeyIdPrefix {
    /// Its four bytes.
    pub const fn as_bytes(&self) -> &[u8; 4] {
        &self.0
    }

    /// From four bytes.
    pub const fn from_bytes(bytes: [u8; 4]) -> Self {
        Self(bytes)
    }

    /// Those that somebody may have read out whose voice was taken for this one: another digit that sounds alike in one place.
    pub fn misheard(self) -> Vec<Self> {
        let digits = self.to_string();
        let others = digits.char_indices().flat_map(|(place, digit)| {
            let alike = SOUND_ALIKE.into_iter().filter(move |alike| alike.contains(digit));
            let others = alike.flat_map(str::chars).filter(move |other| *other != digit);
            others.map(move |other| (place, other))
        });
        let replaced = others.filter_map(|(place, other)| {
            let (before, rest) = digits.split_at_checked(place)?;
            format!("{before}{other}{}", rest.get(1..)?).parse().ok()
        });
        replaced.collect()
    }
}

impl fmt::Display for KeyIdPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for KeyIdPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for KeyIdPrefix {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        let mut bytes = [0; 4];
        hex::decode_to_slice(text, &mut bytes).map_err(|_| {
            FieldError::new("key_id_prefix", "must be exactly 8 hexadecimal digits")
        })?;
        Ok(Self(bytes))
    }
}

macro_rules! number_id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name($inner);

        impl $name {
            /// From a number.
            pub const fn new(value: $inner) -> Self {
                Self(value)
            }

            /// The number.
            pub const fn get(self) -> $inner {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

/// A day in milliseconds.
pub const DAY_MS: u64 = 24 * 3_600_000;

number_id!(
    /// A node, counted from 1. Never used again after the node was removed.
    NodeId(u64)
);
number_id!(
    /// An epoch of the escrow key, counted from 1.
    Epoch(u32)
);
number_id!(
    /// Version of a volume's key, counted from 1; 0 stands for "none yet".
    KeyVersion(u32)
);
number_id!(
    /// Milliseconds since the Unix epoch.
    Timestamp(u64)
);

impl Timestamp {
    /// From milliseconds since the Unix epoch.
    pub const fn from_millis(ms: u64) -> Self {
        Self(ms)
    }

    /// Milliseconds since the Unix epoch.
    pub const fn as_millis(self) -> u64 {
        self.0
    }

    /// Two thirds of the way to `end`: when a certificate that begins now is due to be renewed.
    pub const fn two_thirds_to(self, end: Self) -> Self {
        Self(self.0.saturating_add(end.0.saturating_sub(self.0) / 3 * 2))
    }
}

impl KeyVersion {
    /// No key was escrowed yet.
    pub const NONE: Self = Self(0);
    /// A key from another system: it has no place in the order of those that its device escrows, and is older than they are.
    pub const IMPORTED: Self = Self(u32::MAX);

    /// The version after this one; `None` after 4,294,967,294.
    pub fn next(self) -> Option<Self> {
        self.0.checked_add(1).map(Self).filter(|next| *next != Self::IMPORTED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uuids_are_parsed_strictly_and_printed_in_lower_case() {
        let id: DeviceId = "8C9D0E1F-2A3B-4C5D-6E7F-8091A2B3C4D5".parse().unwrap();
        assert_eq!(id.to_string(), "8c9d0e1f-2a3b-4c5d-6e7f-8091a2b3c4d5");
        assert_eq!("8c9d0e1f2a3b4c5d6e7f8091a2b3c4d5".parse::<DeviceId>().unwrap(), id);
        for bad in [
            "",
            "8c9d",
            "{8c9d0e1f-2a3b-4c5d-6e7f-8091a2b3c4d5}",
            "urn:uuid:8c9d0e1f-2a3b-4c5d-6e7f-8091a2b3c4d5",
            "8c9d0e1f-2a3b-4c5d-6e7f-8091a2b3c4d",
            "8c9d0e1f-2a3b-4c5d-6e7f-8091a2b3c4dg",
        ] {
            let error = bad.parse::<DeviceId>().unwrap_err();
            assert_eq!(error.field, "device_id", "{bad}");
        }
    }

    #[test]
    fn a_device_that_only_its_name_is_known_of_has_the_id_that_the_formats_say() {
        let id = DeviceId::of_name("PC-0042.corp.example");
        assert_eq!(id.to_string(), "a1e53441-aaac-8b25-8335-37306e616d65");
    }

    #[test]
    fn a_key_id_prefix_is_exactly_eight_hexadecimal_digits() {
        let id: ProtectorId = "1854c11f-6b44-08b0-91db-121a2fbf9ac0".parse().unwrap();
        assert_eq!(id.prefix().to_string(), "1854c11f");
        assert_eq!("1854C11F".parse::<KeyIdPrefix>().unwrap(), id.prefix());
        for bad in ["", "1854c11", "1854c11f6", "1854c11g", "1854-c11", "１854c11f"] {
            assert!(bad.parse::<KeyIdPrefix>().is_err(), "{bad}");
        }
    }
}
