//! What a source had.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use holdfast_core::domain::{DeviceId, ProtectorId, RecoveryKey, Timestamp, VolumeKind};
use zeroize::Zeroizing;

use super::unread::Handled;

/// All that was read from all sources.
#[derive(Debug, Default)]
pub struct Harvest {
    /// Recovery keys.
    pub keys: Vec<Found>,
    /// Every computer that was seen, with a key or without one.
    pub computers: BTreeSet<Computer>,
    /// What should have been a key and can't be taken.
    pub refused: Vec<Refused>,
    /// Signs that a source has more than it gave.
    pub short: Vec<Shortfall>,
    /// What an administrator should know besides, a sentence each.
    pub notes: Vec<String>,
    /// Keys that a source names without giving them. [`super::merge`] makes a [`Shortfall`] of those that no source has.
    pub listed: BTreeMap<ProtectorId, Listed>,
    /// The names of computers that a source calls otherwise, such as by Entra's device id. [`super::merge`] puts them in.
    pub known_as: BTreeMap<Computer, Computer>,
    /// The keys of the current file that were taken or refused.
    pub(super) handled: Handled,
}

/// A key that a source names without giving it.
#[derive(Debug)]
pub struct Listed {
    /// Where it stands.
    pub place: Place,
    /// Whose it is.
    pub computer: Computer,
    /// What kind of volume it opens.
    pub volume_kind: VolumeKind,
    /// When it was stored there.
    pub created: Option<Timestamp>,
    /// What is wanted to get the key: a right, a request.
    pub wanted: &'static str,
}

/// A recovery key.
#[derive(Debug)]
pub struct Found {
    /// Where it stands.
    pub place: Place,
    /// Whose it is.
    pub computer: Computer,
    /// Its id; `None` if the source has none.
    pub protector: Option<ProtectorId>,
    /// What kind of volume it opens; operating system where the source doesn't say.
    pub volume_kind: VolumeKind,
    /// When it was stored there.
    pub created: Option<Timestamp>,
    /// The key.
    pub key: RecoveryKey,
    /// What was lost of it and has been put back, in words; `None` if it was whole.
    pub repaired: Option<&'static str>,
    /// BitLocker's key package.
    pub package: Option<Zeroizing<Vec<u8>>>,
    /// Whether somebody has got it there and no newer one was made since.
    pub disclosed: bool,
}

/// A computer, as a source names it.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Computer {
    /// Its domain as the source has it: `corp.example` or `CORP`; empty if unknown.
    pub domain: String,
    /// Its name without the domain; empty if unknown.
    pub name: String,
    /// Its firmware's UUID, if the source has that.
    pub device: Option<DeviceId>,
    /// Whether it was deleted there.
    pub deleted: bool,
}

/// Where something stands in a source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    /// Name of the file, or address of the server.
    pub source: Arc<str>,
    /// Line in a text file from 1, or number of the record where there are no lines.
    pub line: u64,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, line {}", self.source, self.line)
    }
}

/// A key that can't be taken.
#[derive(Debug)]
pub struct Refused {
    /// Where it stands.
    pub place: Place,
    /// Name of its computer, if known.
    pub computer: String,
    /// Its id, if known.
    pub protector: Option<ProtectorId>,
    /// Why, in words that follow the place: "group 8 has 5 digits: the line was folded by ldapsearch".
    pub why: String,
}

/// A sign that a source has more than it gave: the import ends with exit code 7.
#[derive(Debug)]
pub struct Shortfall {
    /// Name of the file, or address of the server.
    pub source: Arc<str>,
    /// What was seen.
    pub what: String,
    /// What is wanted instead: a right, an option, another server.
    pub wanted: String,
}
