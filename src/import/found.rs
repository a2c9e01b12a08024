//! The result of reading import sources.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use holdfast_core::domain::{
    ProtectorId, ProtectorKind, RecoveryKey, Timestamp, VolumeId, VolumeKind,
};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::codec::{self, VolumeKindCodec};
use super::dates::{AmbiguousDate, DateColumn};
use super::envelope::EnvelopeKeys;
use super::spill::{SortKey, SpillList};
use super::unread::HandledKeys;

/// Everything that was read from the import sources, before [`super::merge`] combines it.
#[derive(Debug)]
pub struct ImportResult {
    /// The private keys that open the envelopes in the sources.
    pub envelope_keys: EnvelopeKeys,
    /// The keys, sorted by host name.
    pub(super) keys: SpillList<FoundKey>,
    /// The FileVault keys. They are kept apart, because a Mac's name says nothing about any other
    /// computer.
    pub(super) mac_keys: SpillList<FoundKey>,
    /// The Macs that a table of FileVault keys lists without a key.
    pub(super) keyless_macs: SpillList<Computer>,
    /// Every computer found in the import sources, sorted by host name. It may be repeated.
    pub(super) computers: SpillList<Computer>,
    /// Source records that should hold a recovery key but cannot be imported.
    pub(super) refused: SpillList<RefusedKey>,
    /// Signs that an import source holds more keys than it returned.
    pub incomplete: SpillList<IncompleteSource>,
    /// Informational notes about the import for the administrator.
    pub notes: SpillList<String>,
    /// The proposed columns. If several sources lead to the same proposal, only the first is kept.
    pub(super) proposals: Vec<Proposal>,
    /// The topics for which [`Self::note_once`] has added a note.
    noted: BTreeSet<String>,
    /// Keys that an import source lists without their secret, sorted by id.
    pub listed: SpillList<ListedKey>,
    /// The number of recovery objects whose creation time differs from their key's time by more
    /// than a day.
    pub(super) redated: u64,
    /// The time columns of the tables, which decide the order of their ambiguous dates.
    pub(super) date_columns: Vec<DateColumn>,
    /// Pairs of a source's alias for a computer, such as an Entra device id, and the computer's
    /// name, sorted by alias.
    pub(super) aliases: SpillList<(Computer, Computer)>,
    /// The keys of the current import file that were accepted or refused, used to detect keys that
    /// its reader missed.
    pub(super) handled: HandledKeys,
}

impl Default for ImportResult {
    fn default() -> Self {
        Self {
            keys: SpillList::<FoundKey>::sorted(|found, key| {
                found.computer.add_name_to_sort_key(key)
            }),
            computers: SpillList::sorted(Computer::add_name_to_sort_key),
            envelope_keys: EnvelopeKeys::default(),
            mac_keys: SpillList::default(),
            keyless_macs: SpillList::default(),
            refused: SpillList::default(),
            incomplete: SpillList::default(),
            notes: SpillList::default(),
            proposals: Vec::new(),
            noted: BTreeSet::new(),
            listed: SpillList::<ListedKey>::sorted(|listed, key| {
                _ = key.id(Some(listed.protector))
            }),
            redated: 0,
            date_columns: Vec::new(),
            aliases: SpillList::<(Computer, Computer)>::sorted(|(alias, _), key| {
                alias.add_to_sort_key(key)
            }),
            handled: HandledKeys::default(),
        }
    }
}

/// A column whose content suggests that it holds a field. The column is not used until it is
/// confirmed.
#[derive(Debug, Serialize)]
pub struct Proposal {
    pub source: String,
    pub field: &'static str,
    /// The column's name, path or number.
    pub column: String,
    /// The column's first value; empty if it must not be shown.
    pub example: String,
    /// The number of distinct values in the examined rows.
    pub distinct: usize,
    /// The number of rows that were examined.
    pub rows: usize,
    /// Other columns that fit, best first.
    pub alternatives: Vec<String>,
    /// Whether the column may well hold something else.
    pub is_doubtful: bool,
    /// Whether searches depend on the field. If so, no key is stored until the proposal is decided.
    pub is_required: bool,
}

impl ImportResult {
    /// Adds a proposal unless an earlier source has the same one.
    pub(super) fn propose(&mut self, proposal: Proposal) {
        let topic = format!("--column {}={}", proposal.field, proposal.column);
        if self.noted.insert(topic) {
            self.proposals.push(proposal);
        }
    }

    /// Adds a note unless there is already one about the topic.
    pub(super) fn note_once(&mut self, topic: &str, note: &str) {
        if self.noted.insert(topic.to_owned()) {
            self.notes.push(note.to_owned());
        }
    }
}

/// A recovery key whose id an import source lists without its secret.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListedKey {
    pub protector: ProtectorId,
    pub location: SourceLocation,
    pub computer: Computer,
    #[serde(with = "VolumeKindCodec")]
    pub volume_kind: VolumeKind,
    /// The source's name for the listed key's volume; `None` if it has none.
    pub volume: Option<VolumeName>,
    /// When the listed key was stored in the import source; `None` if unknown.
    pub created: Option<Timestamp>,
    /// Advice on what is needed to obtain the listed key's secret, such as a permission or a
    /// further request.
    pub remedy: String,
}

/// A recovery key that was read from an import source, with its metadata and location.
#[derive(Debug, Serialize, Deserialize)]
pub struct FoundKey {
    pub location: SourceLocation,
    pub computer: Computer,
    /// The other computers under which the sources list the key, each with the key's time there.
    /// The key's own computer is among them for each further date that it has.
    pub other_computers: Vec<(Computer, Option<Timestamp>)>,
    /// The key protector id, or `None` if the source has none.
    pub protector: Option<ProtectorId>,
    /// The kind of volume that the found key unlocks. Defaults to the operating system volume if
    /// the source does not specify a kind.
    #[serde(with = "VolumeKindCodec")]
    pub volume_kind: VolumeKind,
    /// The source's name for the found key's volume; `None` if it has none.
    pub volume: Option<VolumeName>,
    /// True if the key or its computer was deleted in the source.
    pub deleted: bool,
    /// When the found key was made, or else stored in the import source; `None` if unknown.
    pub created: Option<Timestamp>,
    /// Both meanings of the key's date, until the merge has chosen one for `created`.
    pub(super) ambiguous_date: Option<AmbiguousDate>,
    #[serde(with = "codec::key")]
    pub key: RecoveryKey,
    /// Describes the damage to the key's text that the importer repaired; `None` if the key was
    /// intact.
    pub repaired: Option<String>,
    /// The found key's BitLocker key package; `None` if the source has none.
    #[serde(with = "codec::package")]
    pub package: Option<Zeroizing<Vec<u8>>>,
    /// True if the source has disclosed the key and the key has not been replaced since.
    pub disclosed: bool,
    /// The computer's user as the source writes it; `None` if unknown.
    pub user: Option<String>,
    /// True if the key came in an envelope, which anybody can create or copy.
    pub is_from_envelope: bool,
}

impl FoundKey {
    pub fn is_of_mac(&self) -> bool {
        self.key.kind() == ProtectorKind::FileVaultRecoveryKey
    }
}

/// How an import source identifies a volume.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum VolumeName {
    /// A name that is unique only within a computer, such as a row number or a drive letter.
    Label(String),
    /// The volume's GUID, such as Active Directory's `msFVE-VolumeGuid`.
    Guid(VolumeId),
}

/// A recovery password that the sources have below two computers, for example after a machine was
/// joined to the domain again or cloned.
#[derive(Debug, Serialize, Deserialize)]
pub struct SharedKey {
    /// The location of the record that names `other`.
    pub location: SourceLocation,
    pub protector: Option<ProtectorId>,
    /// The computer under which the key is imported.
    pub kept: Computer,
    pub other: Computer,
}

/// A computer as identified by an import source: its domain and host name, and its serial number
/// and the source's ids for it if the source has them.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Computer {
    /// The computer's domain as the import source writes it (`corp.example` or `CORP`); empty if
    /// unknown.
    pub domain: String,
    /// The computer's host name without the domain; empty if unknown.
    pub name: String,
    /// The computer's serial number in upper case; empty if unknown.
    pub serial_number: String,
    /// The GUID that the source has given the computer, such as Entra's `deviceId`, in lower case
    /// with dashes; empty if unknown.
    pub source_guid: String,
    /// The source's id for the computer if that id is not a GUID, such as Fleet's host number, in
    /// lower case; empty if unknown. It is kept apart from `source_guid` because the two kinds of
    /// id come from different systems, so a computer can have both.
    pub source_id: String,
    /// True if the computer was deleted in the source.
    pub deleted: bool,
}

impl Computer {
    /// Adds the host name in lower case to a sort key.
    pub(super) fn add_name_to_sort_key(&self, key: &mut SortKey<'_>) {
        key.text(&self.name.to_lowercase());
    }

    /// Adds all fields to a sort key, which then agrees with the computer's [`Ord`].
    pub(super) fn add_to_sort_key(&self, key: &mut SortKey<'_>) {
        let Self { domain, name, serial_number, source_guid, source_id, deleted } = self;
        key.text(domain).text(name).text(serial_number).text(source_guid).text(source_id);
        key.flag(*deleted);
    }

    /// Returns the values that distinguish machines with one name: the serial number and the
    /// source's ids. An unknown value is empty.
    pub(super) fn identifiers(&self) -> [&String; 3] {
        [&self.serial_number, &self.source_guid, &self.source_id]
    }

    /// Returns the computer's host name as agents report it, with the domain appended.
    pub fn qualified_name(&self) -> String {
        if self.name.is_empty() {
            String::new()
        } else if self.domain.is_empty() {
            self.name.clone()
        } else {
            format!("{}.{}", self.name, self.domain)
        }
    }
}

/// The location of a record in an import source: the file or server, and the line or record number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceLocation {
    /// The import source's file name or server address.
    #[serde(with = "codec::source")]
    pub source: Arc<str>,
    /// The 1-based line number in a text file, or the record number if the source has no lines.
    pub line: u64,
    /// Whether `line` is a record number.
    pub is_record: bool,
}

impl SourceLocation {
    /// Returns the location of a line in a text file, counted from 1.
    pub fn of_line(source: &Arc<str>, line: u64) -> Self {
        Self { source: Arc::clone(source), line, is_record: false }
    }

    /// Returns the location of a JSON object or of a server's result, counted from 1.
    pub fn of_record(source: &Arc<str>, number: u64) -> Self {
        Self { source: Arc::clone(source), line: number, is_record: true }
    }

    /// Returns the position within the source, such as `line 3` or `record 3`.
    pub(super) fn position(&self) -> String {
        format!("{} {}", if self.is_record { "record" } else { "line" }, self.line)
    }
}

impl fmt::Display for SourceLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {}", self.source, self.position())
    }
}

/// A source record whose recovery key cannot be imported, with its location and the reason.
#[derive(Debug, Serialize, Deserialize)]
pub struct RefusedKey {
    pub location: SourceLocation,
    /// The name of the computer that the refused key belongs to; empty if unknown.
    pub computer: String,
    pub protector: Option<ProtectorId>,
    /// Why the key cannot be imported, as a predicate that follows the location and "the key": "is
    /// wrong: group 8 has 5 digits, not 6".
    pub reason: String,
}

/// A sign that an import source holds more keys than it returned. The import then ends with exit
/// code 7.
#[derive(Debug, Serialize, Deserialize)]
pub struct IncompleteSource {
    /// The file name or server address of the incomplete import source.
    #[serde(with = "codec::source")]
    pub source: Arc<str>,
    /// The observation that suggests that the import source is incomplete, such as a link to a
    /// further page.
    pub symptom: String,
    /// What is needed for a complete import, such as a permission, an option or another server.
    pub remedy: String,
}
