//! The result of reading import sources.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use holdfast_core::domain::{DeviceId, ProtectorId, RecoveryKey, Timestamp, VolumeKind};
use zeroize::Zeroizing;

use super::unread::HandledKeys;

/// Everything that was read from all sources.
#[derive(Debug, Default)]
pub struct ImportResult {
    pub keys: Vec<FoundKey>,
    /// Every computer that was seen, with or without a key.
    pub computers: BTreeSet<Computer>,
    /// Records that should hold a key but cannot be imported.
    pub refused: Vec<RefusedKey>,
    /// Signs that a source holds more keys than it returned.
    pub incomplete: Vec<IncompleteSource>,
    /// Additional information for the administrator, one sentence each.
    pub notes: Vec<String>,
    /// Keys that a source lists without their secret. [`super::merge`] reports a
    /// [`IncompleteSource`] for those that no source provides.
    pub listed: BTreeMap<ProtectorId, ListedKey>,
    /// Maps a source's alias for a computer, such as an Entra device id, to the computer's name.
    /// [`super::merge`] applies the mapping.
    pub aliases: BTreeMap<Computer, Computer>,
    /// The keys of the current file that were accepted or refused.
    pub(super) handled: HandledKeys,
}

/// A key that a source lists without its secret.
#[derive(Debug)]
pub struct ListedKey {
    pub location: SourceLocation,
    pub computer: Computer,
    pub volume_kind: VolumeKind,
    /// When the key was stored in the source.
    pub created: Option<Timestamp>,
    /// What is needed to obtain the key, such as a permission or a further request.
    pub remedy: &'static str,
}

/// A recovery key that was read from a source.
#[derive(Debug)]
pub struct FoundKey {
    pub location: SourceLocation,
    pub computer: Computer,
    /// The key protector id, or `None` if the source has none.
    pub protector: Option<ProtectorId>,
    /// Defaults to the operating system volume if the source does not specify a kind.
    pub volume_kind: VolumeKind,
    /// When the key was stored in the source.
    pub created: Option<Timestamp>,
    pub key: RecoveryKey,
    /// Describes the damage that was repaired, or `None` if the key was intact.
    pub repaired: Option<&'static str>,
    /// BitLocker's key package.
    pub package: Option<Zeroizing<Vec<u8>>>,
    /// True if the source has disclosed the key and the key has not been replaced since.
    pub disclosed: bool,
}

/// A computer as identified by a source.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Computer {
    /// The domain as the source writes it (`corp.example` or `CORP`); empty if unknown.
    pub domain: String,
    /// The host name without the domain; empty if unknown.
    pub name: String,
    /// The firmware UUID, if the source has it.
    pub device: Option<DeviceId>,
    /// True if the computer was deleted in the source.
    pub deleted: bool,
}

/// The location of a record in a source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceLocation {
    /// The file name or the server address.
    pub source: Arc<str>,
    /// The 1-based line number in a text file, or the record number if the source has no lines.
    pub line: u64,
}

impl fmt::Display for SourceLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, line {}", self.source, self.line)
    }
}

/// A key that cannot be imported.
#[derive(Debug)]
pub struct RefusedKey {
    pub location: SourceLocation,
    /// The computer's name; empty if unknown.
    pub computer: String,
    pub protector: Option<ProtectorId>,
    /// The reason, as a predicate that follows the location and "the key": "is wrong: group 8 has 5
    /// digits, not 6".
    pub reason: String,
}

/// A sign that a source holds more keys than it returned. The import then ends with exit code 7.
#[derive(Debug)]
pub struct IncompleteSource {
    /// The file name or the server address.
    pub source: Arc<str>,
    /// What was observed.
    pub symptom: String,
    /// What is needed for a complete import, such as a permission, an option or another server.
    pub remedy: String,
}
