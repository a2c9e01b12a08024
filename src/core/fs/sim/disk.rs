//! The state of the simulated disk, its operations and its injected faults.

use std::collections::BTreeMap;
use std::io;
use std::path::{Component, Path};

use rand::SeedableRng;
use rand::rngs::StdRng;
use rustix::io::Errno;

use super::Survivors;
use super::nodes::{DirNode, EntryEdit, FileNode, Node};
use crate::fs::OpenMode;

const ROOT: u64 = 0;

pub(super) fn errno(errno: Errno) -> io::Error {
    errno.into()
}

/// Pending injected faults.
#[derive(Debug, Clone, Default)]
pub(super) struct Faults {
    pub(super) power_cut_at: Option<u64>,
    pub(super) capacity: Option<u64>,
    pub(super) fail_sync: Option<u64>,
    pub(super) fail_write: Option<u64>,
    pub(super) tear_write: Option<TornWrite>,
    pub(super) lying_sync: bool,
}

/// A pending write that stores only its first bytes, and then cuts the power.
#[derive(Debug, Clone, Copy)]
pub(super) struct TornWrite {
    /// Which write from now is torn; 1 is the next.
    pub(super) countdown: u64,
    pub(super) kept_bytes: usize,
}

/// The inode of an opened file, and the number of the handle that refers to it.
pub(super) struct OpenFile {
    pub(super) node: u64,
    pub(super) handle: u64,
}

/// The kind of inode that a removal expects.
#[derive(Clone, Copy)]
pub(super) enum NodeKind {
    File,
    Dir,
}

/// What the injected faults do to one sync.
struct SyncOutcome {
    /// Whether a successful sync persists the data.
    honest: bool,
    fails: bool,
}

/// Decrements a fault's countdown and returns true when the fault fires.
fn count_down(countdown: &mut Option<u64>) -> bool {
    match countdown {
        Some(0 | 1) => {
            *countdown = None;
            true
        }
        Some(n) => {
            *n -= 1;
            false
        }
        None => false,
    }
}

/// The state behind a [`super::SimFs`]: its inodes, injected faults and operation counters.
#[derive(Debug, Clone)]
pub(super) struct Disk {
    nodes: BTreeMap<u64, Node>,
    next_node: u64,
    next_handle: u64,
    pub(super) faults: Faults,
    pub(super) operations: u64,
    pub(super) syncs: u64,
    pub(super) failed_syncs: u64,
    pub(super) torn: bool,
    pub(super) dead: bool,
}

impl Default for Disk {
    fn default() -> Self {
        Self {
            nodes: BTreeMap::from([(ROOT, Node::Dir(DirNode::default()))]),
            next_node: 1,
            next_handle: 0,
            faults: Faults::default(),
            operations: 0,
            syncs: 0,
            failed_syncs: 0,
            torn: false,
            dead: false,
        }
    }
}

impl Disk {
    pub(super) fn crash(&self, survivors: Survivors) -> Self {
        let seed = if let Survivors::Random(seed) = survivors { seed } else { 0 };
        let mut rng = StdRng::seed_from_u64(seed);
        let mut nodes = BTreeMap::new();
        for (id, node) in &self.nodes {
            let recovered_node = match node {
                Node::File(file) => Node::File(file.after_crash(survivors, &mut rng)),
                Node::Dir(dir) => Node::Dir(dir.after_crash(survivors, &mut rng)),
            };
            nodes.insert(*id, recovered_node);
        }

        let mut disk = Self {
            nodes,
            next_node: self.next_node,
            faults: Faults { capacity: self.faults.capacity, ..Faults::default() },
            ..Self::default()
        };
        disk.drop_unreachable();
        disk
    }

    pub(super) fn restart(&self) -> Self {
        let mut disk = Self {
            nodes: self.nodes.clone(),
            next_node: self.next_node,
            faults: Faults { capacity: self.faults.capacity, ..Faults::default() },
            ..Self::default()
        };

        for node in disk.nodes.values_mut() {
            if let Node::File(file) = node {
                file.locked = None;
            }
        }

        disk
    }

    /// Frees inodes that no directory entry references. Called only after a crash: until then, a
    /// removed file may still be open and in use.
    fn drop_unreachable(&mut self) {
        let mut reachable_nodes = BTreeMap::new();
        let mut todo = vec![ROOT];
        while let Some(id) = todo.pop() {
            let Some(node) = self.nodes.remove(&id) else { continue };
            if let Node::Dir(dir) = &node {
                todo.extend(dir.live.values());
            }
            reachable_nodes.insert(id, node);
        }

        self.nodes = reachable_nodes;
    }

    pub(super) fn used(&self) -> u64 {
        let mut todo = vec![ROOT];
        let mut used = 0;
        while let Some(id) = todo.pop() {
            match self.nodes.get(&id) {
                Some(Node::File(file)) => used += file.live.len() as u64,
                Some(Node::Dir(dir)) => todo.extend(dir.live.values()),
                None => {}
            }
        }

        used
    }

    pub(super) fn available(&self) -> io::Result<u64> {
        self.check_power()?;
        Ok(self.faults.capacity.map_or(u64::MAX, |capacity| capacity.saturating_sub(self.used())))
    }

    fn check_power(&self) -> io::Result<()> {
        if self.dead { Err(io::Error::other("the power is off")) } else { Ok(()) }
    }

    fn begin_mutation(&mut self) -> io::Result<()> {
        if self.faults.power_cut_at.is_some_and(|n| self.operations >= n) {
            self.dead = true;
        }
        self.check_power()?;

        self.operations += 1;
        Ok(())
    }

    fn path_names(path: &Path) -> impl Iterator<Item = String> + '_ {
        path.components().filter_map(|component| match component {
            Component::Normal(name) => Some(name.to_string_lossy().into_owned()),
            _ => None,
        })
    }

    fn find(&self, path: &Path) -> Option<u64> {
        Self::path_names(path).try_fold(ROOT, |id, name| match self.nodes.get(&id) {
            Some(Node::Dir(dir)) => dir.live.get(&name).copied(),
            _ => None,
        })
    }

    fn find_or_err(&self, path: &Path) -> io::Result<u64> {
        self.find(path).ok_or_else(|| errno(Errno::NOENT))
    }

    fn dir_mut(&mut self, path: &Path) -> io::Result<&mut DirNode> {
        let id = self.find_or_err(path)?;
        match self.nodes.get_mut(&id) {
            Some(Node::Dir(dir)) => Ok(dir),
            _ => Err(errno(Errno::NOTDIR)),
        }
    }

    fn file(&self, id: u64) -> io::Result<&FileNode> {
        match self.nodes.get(&id) {
            Some(Node::File(file)) => Ok(file),
            _ => Err(errno(Errno::ISDIR)),
        }
    }

    fn file_mut(&mut self, id: u64) -> io::Result<&mut FileNode> {
        match self.nodes.get_mut(&id) {
            Some(Node::File(file)) => Ok(file),
            _ => Err(errno(Errno::ISDIR)),
        }
    }

    fn split_parent_and_name(path: &Path) -> io::Result<(&Path, String)> {
        let name = Self::path_names(path).last().ok_or_else(|| errno(Errno::INVAL))?;
        Ok((path.parent().unwrap_or(Path::new("")), name))
    }

    fn add_node(&mut self, path: &Path, node: Node) -> io::Result<u64> {
        let (parent, name) = Self::split_parent_and_name(path)?;
        let id = self.next_node;
        self.dir_mut(parent)?.record_change(vec![EntryEdit::link(name, id)]);

        self.nodes.insert(id, node);
        self.next_node += 1;
        Ok(id)
    }

    pub(super) fn open(&mut self, path: &Path, mode: OpenMode) -> io::Result<OpenFile> {
        self.check_power()?;

        let node = match (self.find(path), mode) {
            (Some(_), OpenMode::CreateNew | OpenMode::CreatePrivate) => {
                return Err(errno(Errno::EXIST));
            }
            (Some(node), _) => node,
            (None, OpenMode::CreateNew | OpenMode::CreatePrivate) => {
                self.begin_mutation()?;
                self.add_node(path, Node::File(FileNode::default()))?
            }
            (None, _) => return Err(errno(Errno::NOENT)),
        };

        // Fails if the path names a directory.
        self.file(node)?;

        self.next_handle += 1;
        Ok(OpenFile { node, handle: self.next_handle })
    }

    pub(super) fn create_dir_all(&mut self, path: &Path) -> io::Result<()> {
        self.check_power()?;

        for part in path.ancestors().collect::<Vec<_>>().into_iter().rev() {
            if self.find(part).is_none() {
                self.begin_mutation()?;
                self.add_node(part, Node::Dir(DirNode::default()))?;
            }
        }

        Ok(())
    }

    pub(super) fn remove(&mut self, path: &Path, kind: NodeKind) -> io::Result<()> {
        self.begin_mutation()?;

        let id = self.find_or_err(path)?;
        match (self.nodes.get(&id), kind) {
            (Some(Node::Dir(_)), NodeKind::File) => return Err(errno(Errno::ISDIR)),
            (Some(Node::File(_)), NodeKind::Dir) => return Err(errno(Errno::NOTDIR)),
            _ => {}
        }

        let (parent, name) = Self::split_parent_and_name(path)?;
        self.dir_mut(parent)?.record_change(vec![EntryEdit::unlink(name)]);
        Ok(())
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        self.begin_mutation()?;

        let id = self.find_or_err(from)?;
        let (old_parent, old) = Self::split_parent_and_name(from)?;
        let (new_parent, new) = Self::split_parent_and_name(to)?;

        // A rename within one directory is a single change, so it survives a power cut entirely or
        // not at all. Across directories it is two changes, which survive independently.
        if self.find_or_err(old_parent)? == self.find_or_err(new_parent)? {
            self.dir_mut(old_parent)?
                .record_change(vec![EntryEdit::unlink(old), EntryEdit::link(new, id)]);
        } else {
            self.dir_mut(new_parent)?.record_change(vec![EntryEdit::link(new, id)]);
            self.dir_mut(old_parent)?.record_change(vec![EntryEdit::unlink(old)]);
        }

        Ok(())
    }

    /// Counts a sync, and returns what the injected faults do to it.
    fn begin_sync(&mut self) -> io::Result<SyncOutcome> {
        self.begin_mutation()?;

        self.syncs += 1;
        let fails = count_down(&mut self.faults.fail_sync);
        self.failed_syncs += u64::from(fails);

        Ok(SyncOutcome { honest: !self.faults.lying_sync, fails })
    }

    pub(super) fn sync_dir(&mut self, path: &Path) -> io::Result<()> {
        let SyncOutcome { honest, fails } = self.begin_sync()?;
        let dir = self.dir_mut(path)?;

        if fails {
            dir.pending.clear();
            return Err(errno(Errno::IO));
        }

        if honest {
            dir.durable.clone_from(&dir.live);
            dir.pending.clear();
        }

        Ok(())
    }

    pub(super) fn sync_file(&mut self, id: u64) -> io::Result<()> {
        let SyncOutcome { honest, fails } = self.begin_sync()?;
        let file = self.file_mut(id)?;

        if fails {
            file.clear_dirty();
            return Err(errno(Errno::IO));
        }

        if honest {
            file.apply_sync();
        }

        Ok(())
    }

    pub(super) fn read_dir(&mut self, path: &Path) -> io::Result<Vec<String>> {
        self.check_power()?;
        Ok(self.dir_mut(path)?.live.keys().cloned().collect())
    }

    pub(super) fn exists(&self, path: &Path) -> io::Result<bool> {
        self.check_power()?;
        Ok(self.find(path).is_some())
    }

    pub(super) fn file_len(&self, path: &Path) -> io::Result<u64> {
        self.len_of(self.find_or_err(path)?)
    }

    pub(super) fn len_of(&self, id: u64) -> io::Result<u64> {
        self.check_power()?;
        Ok(self.file(id)?.live.len() as u64)
    }

    pub(super) fn read(&self, id: u64, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.check_power()?;

        let live = &self.file(id)?.live;
        let start = usize::try_from(offset).unwrap_or(usize::MAX);
        let end = start.saturating_add(buf.len());
        let bytes = live.get(start..end).ok_or(io::ErrorKind::UnexpectedEof)?;

        buf.copy_from_slice(bytes);
        Ok(())
    }

    /// Fails with ENOSPC if the file cannot grow to `len`.
    fn check_capacity(&self, id: u64, len: u64) -> io::Result<usize> {
        let growth = len.saturating_sub(self.file(id)?.live.len() as u64);
        if growth > 0 && growth > self.available()? {
            return Err(errno(Errno::NOSPC));
        }

        usize::try_from(len).map_err(|_| errno(Errno::FBIG))
    }

    pub(super) fn write(&mut self, id: u64, buf: &[u8], offset: u64) -> io::Result<()> {
        self.begin_mutation()?;
        if count_down(&mut self.faults.fail_write) {
            return Err(errno(Errno::IO));
        }

        let end = self.check_capacity(id, offset.saturating_add(buf.len() as u64))?;
        let start = end - buf.len();

        let mut countdown = self.faults.tear_write.map(|tear| tear.countdown);
        if count_down(&mut countdown) {
            let kept_bytes = self.faults.tear_write.take().map_or(0, |tear| tear.kept_bytes);
            self.file_mut(id)?.write(buf.get(..kept_bytes).unwrap_or(buf), start);
            self.torn = true;
            self.dead = true;
            return self.check_power();
        }
        if let (Some(tear), Some(countdown)) = (&mut self.faults.tear_write, countdown) {
            tear.countdown = countdown;
        }

        self.file_mut(id)?.write(buf, start);
        Ok(())
    }

    pub(super) fn set_len(&mut self, id: u64, len: u64) -> io::Result<()> {
        self.begin_mutation()?;
        let len = self.check_capacity(id, len)?;
        self.file_mut(id)?.resize(len);
        Ok(())
    }

    pub(super) fn allocate(&mut self, id: u64, len: u64) -> io::Result<()> {
        if self.len_of(id)? < len { self.set_len(id, len) } else { self.begin_mutation() }
    }

    pub(super) fn lock(&mut self, id: u64, handle: u64) -> io::Result<bool> {
        self.check_power()?;
        let file = self.file_mut(id)?;

        // The handle takes the lock if it is free. The result is true if this handle now holds it.
        Ok(*file.locked.get_or_insert(handle) == handle)
    }

    pub(super) fn unlock(&mut self, id: u64, handle: u64) {
        if let Ok(file) = self.file_mut(id)
            && file.locked == Some(handle)
        {
            file.locked = None;
        }
    }

    pub(super) fn flip_bit(&mut self, path: &Path, offset: u64, bit: u8) -> io::Result<()> {
        let id = self.find_or_err(path)?;
        let index = usize::try_from(offset).unwrap_or(usize::MAX);
        let file = self.file_mut(id)?;

        let copies = [file.live.get_mut(index), file.durable.get_mut(index)];
        for byte in copies.into_iter().flatten() {
            *byte ^= 1 << (bit % 8);
        }

        if index < file.live.len() { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }
}
