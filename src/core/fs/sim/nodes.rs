//! Files and directories of the simulated disk: their visible state, and the part that survives a
//! crash.

use std::collections::BTreeMap;

use rand::RngExt as _;
use rand::rngs::StdRng;

use super::{SECTOR, Survivors};

type Sector = [u8; SECTOR];

/// Resizes `bytes` and pads it with zeros. [`Vec::resize`] is not used, because it writes one byte
/// at a time in an unoptimised build.
fn resize_with_zeros(bytes: &mut Vec<u8>, len: usize) {
    bytes.truncate(len);
    bytes.extend_from_slice(&vec![0; len - bytes.len()]);
}

#[derive(Debug, Clone, Default)]
pub(super) struct FileNode {
    /// The simulated file's current content as readers see it, including unsynced writes.
    pub(super) live: Vec<u8>,
    /// The simulated file's content that is guaranteed to survive a power cut.
    pub(super) durable: Vec<u8>,
    /// Every content that each written sector has had since the last sync, by sector number.
    dirty: BTreeMap<usize, Vec<Sector>>,
    /// Every length that the file has had since the last sync, in bytes.
    lengths: Vec<usize>,
    /// The handle that holds the file's exclusive lock; `None` if the file is unlocked.
    pub(super) locked: Option<u64>,
}

/// One unsynced, atomic change of directory entries.
pub(super) type Change = Vec<EntryEdit>;

/// The change of one directory entry.
#[derive(Debug, Clone)]
pub(super) struct EntryEdit {
    name: String,
    /// The inode that the name then refers to; `None` if the entry is removed.
    node: Option<u64>,
}

impl EntryEdit {
    pub(super) fn link(name: String, node: u64) -> Self {
        Self { name, node: Some(node) }
    }

    pub(super) fn unlink(name: String) -> Self {
        Self { name, node: None }
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct DirNode {
    pub(super) live: BTreeMap<String, u64>,
    pub(super) durable: BTreeMap<String, u64>,
    pub(super) pending: Vec<Change>,
}

#[derive(Debug, Clone)]
pub(super) enum Node {
    File(FileNode),
    Dir(DirNode),
}

impl FileNode {
    fn copy_sector(bytes: &[u8], sector: usize) -> Sector {
        let mut content = [0; SECTOR];
        let start = (sector * SECTOR).min(bytes.len());
        let end = (start + SECTOR).min(bytes.len());
        if let (Some(to), Some(from)) = (content.get_mut(..end - start), bytes.get(start..end)) {
            to.copy_from_slice(from);
        }

        content
    }

    pub(super) fn write(&mut self, buf: &[u8], offset: usize) {
        let end = offset + buf.len();
        if end > self.live.len() {
            self.resize(end);
        }

        if let Some(range) = self.live.get_mut(offset..end) {
            range.copy_from_slice(buf);
        }

        for sector in offset / SECTOR..end.div_ceil(SECTOR) {
            let content = Self::copy_sector(&self.live, sector);
            self.dirty.entry(sector).or_default().push(content);
        }
    }

    pub(super) fn resize(&mut self, len: usize) {
        resize_with_zeros(&mut self.live, len);
        self.lengths.push(len);
    }

    /// Applies a successful sync to the file. Only dirty sectors are persisted, so data lost by a
    /// failed sync stays lost.
    pub(super) fn apply_sync(&mut self) {
        let old_content = std::mem::take(&mut self.durable);
        self.durable =
            Self::apply_writes(old_content, self.lengths.last(), &self.dirty, |versions| {
                versions.last().copied()
            });
        self.clear_dirty();
    }

    pub(super) fn clear_dirty(&mut self) {
        self.dirty.clear();
        self.lengths.clear();
    }

    pub(super) fn after_crash(&self, survivors: Survivors, rng: &mut StdRng) -> Self {
        // Chooses the index of the unsynced version that survives, or `None` to keep the synced
        // state.
        let mut choose_version = |versions: usize| match survivors {
            Survivors::None => None,
            Survivors::All => versions.checked_sub(1),
            Survivors::Random(_) => rng.random_range(0..=versions).checked_sub(1),
        };

        let length = choose_version(self.lengths.len()).and_then(|n| self.lengths.get(n));
        let content = Self::apply_writes(self.durable.clone(), length, &self.dirty, |versions| {
            choose_version(versions.len()).and_then(|n| versions.get(n)).copied()
        });

        Self { live: content.clone(), durable: content, ..Self::default() }
    }

    /// Returns the durable `content` after applying the chosen length and the chosen version of
    /// each dirty sector.
    fn apply_writes(
        mut content: Vec<u8>,
        length: Option<&usize>,
        dirty: &BTreeMap<usize, Vec<Sector>>,
        mut choose: impl FnMut(&Vec<Sector>) -> Option<Sector>,
    ) -> Vec<u8> {
        if let Some(len) = length {
            resize_with_zeros(&mut content, *len);
        }

        for (sector, versions) in dirty {
            let Some(version) = choose(versions) else { continue };

            let start = (sector * SECTOR).min(content.len());
            let end = (start + SECTOR).min(content.len());
            let slices = (content.get_mut(start..end), version.get(..end - start));
            if let (Some(to), Some(from)) = slices {
                to.copy_from_slice(from);
            }
        }

        content
    }
}

impl DirNode {
    pub(super) fn record_change(&mut self, change: Change) {
        Self::apply(&mut self.live, &change);
        self.pending.push(change);
    }

    fn apply(names: &mut BTreeMap<String, u64>, change: &Change) {
        for EntryEdit { name, node } in change {
            match node {
                Some(node) => names.insert(name.clone(), *node),
                None => names.remove(name),
            };
        }
    }

    pub(super) fn after_crash(&self, survivors: Survivors, rng: &mut StdRng) -> Self {
        let mut names = self.durable.clone();
        for change in &self.pending {
            let survives = match survivors {
                Survivors::None => false,
                Survivors::All => true,
                Survivors::Random(_) => rng.random_bool(0.5),
            };
            if survives {
                Self::apply(&mut names, change);
            }
        }

        Self { live: names.clone(), durable: names, pending: Vec::new() }
    }
}
