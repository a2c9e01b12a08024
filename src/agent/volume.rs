//! Volumes in the terms of whoever protects them: what LUKS2 and BitLocker have in common.
//!
//! The order of things is in the types. [`VolumeProvider::remove_protector`] wants a [`Proof`], and only
//! [`VolumeProvider::prove`] (or an encryption that was begun with a key, which proves it) makes one.

mod provider;
mod secret;

use std::fmt;
use std::path::PathBuf;

use holdfast_core::crypto::{Secret, system_rng};
use holdfast_core::domain::{
    KeyVersion, ProtectorId, ProtectorKind, RecoveryKey, VolumeId, VolumeKind,
};

pub use provider::VolumeProvider;
pub(crate) use secret::without_line_end;
pub use secret::{UNLOCK_SECRET_BYTES, UnlockOrigin, UnlockSecret};

/// Which recovery key of a volume: what was escrowed under this id and version. The key that the agent keeps for itself is never
/// escrowed, and its version is [`KeyVersion::NONE`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyName {
    /// Its id.
    pub id: ProtectorId,
    /// Its version.
    pub version: KeyVersion,
}

impl KeyName {
    /// Whether it is the key that the agent keeps for itself.
    pub const fn is_admin(self) -> bool {
        self.version.get() == 0
    }
}

/// A recovery key that nobody has escrowed yet.
#[derive(Debug)]
pub struct NewKey {
    /// What it is to be escrowed as.
    pub name: KeyName,
    /// The key.
    pub key: RecoveryKey,
    /// BitLocker's key package, if there is one: it is escrowed with the key.
    pub package: Option<Secret>,
}

impl NewKey {
    /// A key of random bytes, with a random id.
    pub fn generate(kind: ProtectorKind, version: KeyVersion) -> Self {
        let name = KeyName { id: ProtectorId::new(uuid::Uuid::new_v4()), version };
        Self { name, key: RecoveryKey::generate(kind, &mut system_rng()), package: None }
    }
}

/// What a protector of ours has come to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// It is there as the agent made it.
    Present,
    /// It was not added in full, or its slot was removed or is not tried first any more; [`VolumeProvider::settle`] puts that right.
    Unsettled,
    /// Somebody changed its slot: it may still open the volume, and nothing but the key itself could tell. A new key has to be escrowed.
    Changed,
}

/// How a volume can be unlocked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProtectorType {
    /// A recovery key.
    RecoveryKey,
    /// The key that the agent keeps for itself.
    AdminKey,
    /// A passphrase or a key file: nothing tells them apart.
    Passphrase,
    /// A recovery password that somebody else has added.
    RecoveryPassword(ProtectorId),
    /// The machine's TPM alone.
    Tpm,
    /// The TPM and a PIN.
    TpmPin,
    /// The TPM and a startup key.
    TpmStartupKey,
    /// The TPM, a PIN and a startup key.
    TpmPinStartupKey,
    /// A key in a file, also that by which a data volume unlocks automatically.
    ExternalKey,
    /// A FIDO2 security key.
    Fido2,
    /// A smart card.
    SmartCard,
    /// A server in the network.
    Network,
    /// Something that goes by this name.
    Other(String),
}

impl fmt::Display for ProtectorType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::RecoveryPassword(id) => return write!(f, "recovery password {}", id.prefix()),
            Self::TpmPin => "TPM and PIN",
            Self::TpmStartupKey => "TPM and startup key",
            Self::TpmPinStartupKey => "TPM, PIN and startup key",
            Self::ExternalKey => "external key",
            Self::RecoveryKey => "recovery key",
            Self::AdminKey => "the agent's own key",
            Self::Passphrase => "passphrase",
            Self::Tpm => "TPM",
            Self::Fido2 => "FIDO2",
            Self::SmartCard => "smart card",
            Self::Network => "network",
            Self::Other(name) => name,
        })
    }
}

/// One way to unlock a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Protector {
    /// How.
    pub kind: ProtectorType,
    /// If the agent made it: which key it is, and what has become of it.
    pub own: Option<(KeyName, Standing)>,
    /// Its key slot, where it has one.
    pub slot: Option<u8>,
}

/// How far an encryption has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// Bytes that are encrypted; 0 only while every one is plain.
    pub done: u64,
    /// All bytes.
    pub total: u64,
}

/// Why a volume can't be protected at all.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unsupported {
    /// LUKS1 has no tokens.
    #[error(
        "it is LUKS1, which has no room for the id of a recovery key: convert it (cryptsetup convert --type luks2)"
    )]
    Luks1,
    /// Another system's encryption.
    #[error("it is a BitLocker volume: protect it from Windows")]
    BitLocker,
    /// Its LUKS UUID is none.
    #[error("its LUKS UUID is not a UUID: give it one (cryptsetup luksUUID --uuid)")]
    Uuid,
    /// Another conversion than an encryption is under way.
    #[error(
        "it is being decrypted or re-encrypted: let that finish first (cryptsetup reencrypt --resume-only)"
    )]
    Conversion,
    /// Its header wants what the agent does not know.
    #[error("its header requires {0}, which this agent does not know")]
    Requirement(String),
    /// Windows decrypts it.
    #[error("Windows is decrypting it: let that finish, or turn it on again (manage-bde -on)")]
    Decrypting,
    /// Its key lies on it in the clear, so that anybody can read it, and nobody needs a recovery key.
    #[error(
        "its protection is suspended, and its key is on it unencrypted: resume protection (manage-bde -protectors -enable)"
    )]
    Suspended,
}

/// Why a plain volume can't be encrypted in place as it is.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// Something uses it.
    #[error("it is in use ({0}): unmount or detach it first")]
    InUse(String),
    /// It can't be written.
    #[error("it is read-only")]
    ReadOnly,
    /// Only ext2, ext3 and ext4 say reliably where they end.
    #[error(
        "it has no ext2, ext3 or ext4 file system, and the agent can't tell the size of others"
    )]
    FileSystem,
    /// The file system was not unmounted.
    #[error("its file system was not unmounted cleanly: check it first (e2fsck -f)")]
    NotClean,
    /// The file system reaches into the room that the header needs.
    #[error(
        "its file system has {has} bytes and may have {may} at most, to leave room for the header: shrink it (resize2fs)"
    )]
    NoRoom {
        /// Bytes of the file system.
        has: u64,
        /// Most bytes that it may have.
        may: u64,
    },
    /// Whoever uses a removable drive decides what opens it elsewhere.
    #[error("it is removable: whoever uses it has to encrypt it (BitLocker To Go)")]
    Removable,
    /// Windows keeps such volumes for itself: to start from, or for recovery.
    #[error(
        "it has no drive letter: Windows starts or recovers from such volumes, which are not encrypted"
    )]
    NoDriveLetter,
    /// What unlocks a data volume is kept on that of Windows.
    #[error(
        "the Windows volume has to be encrypted first, since the key that unlocks this one is saved there"
    )]
    SystemFirst,
    /// It was protected once, and somebody may just be replacing its PIN: the TPM alone would be a way in without that.
    #[error(
        "its protection is off, and nothing unlocks it day to day any more: add the TPM, a PIN or a password (manage-bde -protectors -add), then resume protection (manage-bde -protectors -enable)"
    )]
    UnlockRemoved,
}

/// What state a volume is in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeState {
    /// Not encrypted.
    Plain {
        /// What keeps it from being encrypted in place.
        obstacle: Option<Obstacle>,
    },
    /// Being encrypted, or to be: an encryption that waits counts as well.
    Encrypting(Progress),
    /// Encrypted, and unlocked.
    Protected,
    /// Encrypted, and not unlocked.
    Locked,
    /// Of a kind that can't be protected.
    Unsupported(Unsupported),
    /// Encrypted once, but its header is damaged.
    Damaged,
    /// It could not be found out.
    Unknown(String),
}

/// Key slots, and room for them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Slots {
    /// Used.
    pub used: u8,
    /// Free, as far as there is room for them.
    pub free: u8,
}

/// A volume as it was found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// Its device or file.
    pub path: PathBuf,
    /// Its id; a plain volume has none yet.
    pub id: Option<VolumeId>,
    /// What it is used for.
    pub kind: VolumeKind,
    /// Its size.
    pub bytes: u64,
    /// Where it is mounted, itself or unlocked.
    pub mount_points: Vec<PathBuf>,
    /// What state it is in.
    pub state: VolumeState,
    /// Cipher and mode, as the volume names them.
    pub cipher: Option<String>,
    /// Bits of the volume key.
    pub key_bits: Option<u32>,
    /// How it can be unlocked.
    pub protectors: Vec<Protector>,
    /// Its key slots.
    pub slots: Slots,
}

impl Volume {
    /// What has become of a key of ours on it; `None` if it never stood there.
    pub(crate) fn standing(&self, key: ProtectorId) -> Option<Standing> {
        let mut own = self.protectors.iter().filter_map(|protector| protector.own);
        own.find(|(name, _)| name.id == key).map(|(_, standing)| standing)
    }

    /// Recovery keys that are only in slots that somebody has changed: they may still open it.
    pub(crate) fn changed_keys(&self) -> impl Iterator<Item = (KeyName, Option<u8>)> {
        let present = |key: KeyName| {
            self.protectors.iter().any(|one| one.own == Some((key, Standing::Present)))
        };
        let recovery = self.protectors.iter().filter(|one| one.kind == ProtectorType::RecoveryKey);
        recovery.filter_map(move |protector| match protector.own {
            Some((name, Standing::Changed)) if !present(name) => Some((name, protector.slot)),
            _ => None,
        })
    }
}

#[cfg(test)]
impl Volume {
    /// A volume for data of which nothing more is known.
    pub(crate) fn bare(path: &std::path::Path, id: Option<VolumeId>, state: VolumeState) -> Self {
        Self {
            path: path.to_owned(),
            id,
            kind: VolumeKind::FixedData,
            bytes: 1 << 30,
            mount_points: Vec::new(),
            state,
            cipher: None,
            key_bits: None,
            protectors: Vec::new(),
            slots: Slots::default(),
        }
    }
}

/// Everything that a slot holds, in 32 bytes: other keys, tokens and labels may come and go without changing it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint([u8; 32]);

impl Fingerprint {
    pub const fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Its bytes.
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// A recovery key was seen to open a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Proof {
    volume: VolumeId,
    key: KeyName,
    fingerprint: Fingerprint,
}

impl Proof {
    /// Only a provider that has just seen it.
    pub const fn new(volume: VolumeId, key: KeyName, fingerprint: Fingerprint) -> Self {
        Self { volume, key, fingerprint }
    }

    /// The volume.
    pub const fn volume(&self) -> VolumeId {
        self.volume
    }

    /// The key.
    pub const fn key(&self) -> KeyName {
        self.key
    }

    /// What the slot looked like when the key opened it.
    pub const fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }
}

/// What an encryption in place begins with: both ids are minted by the agent, since a key is escrowed before there is a header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EncryptionPlan {
    /// The id that the volume gets.
    pub volume: VolumeId,
    /// The key that it gets.
    pub key: KeyName,
}

/// What was left half-done by an agent that ended, and what was made of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Settled {
    /// A key was in no slot, since it was never added or somebody has removed its slot: nothing is left of it.
    NoSlot(KeyName),
    /// A key had been added: it is a protector of ours now, which nobody has proven.
    Added(KeyName),
    /// The slot of a key was not tried before others, as it has to be.
    Preferred(KeyName),
    /// An encryption was about to begin: the volume is plain, as it was.
    NeverBegun(EncryptionPlan),
    /// An encryption had begun: its header is whole again.
    Begun(EncryptionPlan),
    /// An encryption is complete: its key has its tokens now.
    Encrypted(KeyName),
    /// A suspension that had no end was ended: the volume is protected again.
    Resumed,
}
