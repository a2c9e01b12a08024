//! What a device says of its volumes. Whether that is enough is the policy's affair.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{KeyVersion, ProtectorId, Text, Timestamp, VolumeId, VolumeKind};

/// How much of a volume is encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EncryptionState {
    /// Nothing.
    NotEncrypted,
    /// Encryption goes on.
    Encrypting,
    /// All of it.
    Encrypted,
    /// Decryption goes on.
    Decrypting,
    /// It could not be found out.
    Unknown,
}

/// Cipher and key length, by the names that MBAM and Windows have for them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum CipherStrength {
    /// AES-CBC with 128 bits.
    #[serde(rename = "aes-128")]
    Aes128,
    /// AES-CBC with 256 bits.
    #[serde(rename = "aes-256")]
    Aes256,
    /// XTS-AES with 128 bits.
    #[serde(rename = "xts-aes-128")]
    XtsAes128,
    /// XTS-AES with 256 bits.
    #[serde(rename = "xts-aes-256")]
    XtsAes256,
    /// None of these. No policy asks for it.
    #[serde(skip)]
    Other,
}

impl CipherStrength {
    const fn bits(self) -> u16 {
        match self {
            Self::Aes128 | Self::XtsAes128 => 128,
            Self::Aes256 | Self::XtsAes256 => 256,
            Self::Other => 0,
        }
    }

    const fn is_xts(self) -> bool {
        matches!(self, Self::XtsAes128 | Self::XtsAes256)
    }

    /// Whether it is at least as good as what is wanted: as many bits, and XTS where that is wanted.
    pub const fn meets(self, wanted: Self) -> bool {
        self.bits() >= wanted.bits() && (self.is_xts() || !wanted.is_xts())
    }

    /// The weakest that meets both.
    #[must_use]
    pub const fn and(self, other: Self) -> Self {
        match (self.bits() == 256 || other.bits() == 256, self.is_xts() || other.is_xts()) {
            (false, false) => Self::Aes128,
            (true, false) => Self::Aes256,
            (false, true) => Self::XtsAes128,
            (true, true) => Self::XtsAes256,
        }
    }

    /// Its name for people.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Aes128 => "AES 128",
            Self::Aes256 => "AES 256",
            Self::XtsAes128 => "XTS-AES 128",
            Self::XtsAes256 => "XTS-AES 256",
            Self::Other => "other",
        }
    }
}

/// One way to unlock a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum UnlockMethod {
    /// A recovery password or key.
    RecoveryKey,
    /// The machine's TPM alone.
    Tpm,
    /// TPM and PIN.
    TpmPin,
    /// TPM and startup key.
    TpmStartupKey,
    /// TPM, PIN and startup key.
    TpmPinStartupKey,
    /// A password, or a key file that nothing tells from one.
    Password,
    /// A key in a file, also that by which a data volume unlocks automatically.
    ExternalKey,
    /// A smart card.
    SmartCard,
    /// A FIDO2 security key.
    Fido2,
    /// A server in the network.
    Network,
    /// Something else.
    Other,
}

impl UnlockMethod {
    /// All of them.
    pub const ALL: [Self; 11] = [
        Self::RecoveryKey,
        Self::Tpm,
        Self::TpmPin,
        Self::TpmStartupKey,
        Self::TpmPinStartupKey,
        Self::Password,
        Self::ExternalKey,
        Self::SmartCard,
        Self::Fido2,
        Self::Network,
        Self::Other,
    ];

    /// Its name for people.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::RecoveryKey => "recovery key",
            Self::Tpm => "TPM",
            Self::TpmPin => "TPM and PIN",
            Self::TpmStartupKey => "TPM and startup key",
            Self::TpmPinStartupKey => "TPM, PIN and startup key",
            Self::Password => "password",
            Self::ExternalKey => "external key",
            Self::SmartCard => "smart card",
            Self::Fido2 => "FIDO2",
            Self::Network => "network",
            Self::Other => "other",
        }
    }
}

/// Whether a device that calls itself `host_name` is meant by `wanted`: case doesn't count, and the domain may be left out.
pub fn is_called(host_name: &str, wanted: &str) -> bool {
    let (host_name, wanted) = (host_name.to_lowercase(), wanted.to_lowercase());
    host_name == wanted || host_name.split_once('.').is_some_and(|(first, _)| first == wanted)
}

/// An escrowed key that was seen to open its volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProvenKey {
    /// Its id.
    pub protector: ProtectorId,
    /// Its version.
    pub version: KeyVersion,
    /// When it was last proven, by the device's clock.
    pub at: Timestamp,
}

/// What a device reports about one volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeCompliance {
    /// The volume.
    pub volume: VolumeId,
    /// What it is used for.
    pub kind: VolumeKind,
    /// Drive letter or mount point.
    pub mount_point: Text,
    /// How much of it is encrypted.
    pub encryption: EncryptionState,
    /// Whether protection is on (not suspended).
    pub protection_on: bool,
    /// Cipher and key length, as the volume names them.
    pub cipher: Text,
    /// The same by name; `None` if it is not known or not encrypted.
    pub strength: Option<CipherStrength>,
    /// How it can be unlocked.
    pub unlocks: BTreeSet<UnlockMethod>,
    /// Ids of all recovery passwords that open it, as far as they have any.
    pub recovery_keys: BTreeSet<ProtectorId>,
    /// The escrowed key that is proven to open it.
    pub proven: Option<ProvenKey>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cipher_meets_what_has_no_more_bits_and_no_better_mode() {
        use CipherStrength::{Aes128, Aes256, Other, XtsAes128, XtsAes256};
        for (has, meets) in [
            (Other, &[][..]),
            (Aes128, &[Aes128]),
            (Aes256, &[Aes128, Aes256]),
            (XtsAes128, &[Aes128, XtsAes128]),
            (XtsAes256, &[Aes128, Aes256, XtsAes128, XtsAes256]),
        ] {
            for wanted in [Aes128, Aes256, XtsAes128, XtsAes256] {
                assert_eq!(has.meets(wanted), meets.contains(&wanted), "{has:?}, {wanted:?}");
            }
        }
        assert_eq!(Aes256.and(XtsAes128), XtsAes256);
    }
}
