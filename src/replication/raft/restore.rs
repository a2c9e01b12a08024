//! A cluster that is made from a backup, and a backup that is made from a disk which is left. No server runs meanwhile.
//!
//! Both run the state machine over entries that no majority has: nothing else keeps membership, audit chain and digest in step. So a restored
//! cluster is one whose log begins behind a snapshot, like any other, and whose only member is the server that it was restored on.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use holdfast_core::domain::{ClusterId, NodeId};
use holdfast_core::fs::{Fs, OpenMode};
use holdfast_state::{
    Command, Entry, Heads, Machine, Position, Rejection, StateVersion, StoreError, codec,
};

use super::adapter::machine::from_log;
use super::adapter::types::{Membership, StoredMembership, log_id};
use super::adapter::wire::encode_stored_membership;
use super::api::Member;
use super::start::bounds_of;
use crate::storage::layout::{DataDir, ExpectedIdentity, LayoutError};
use crate::storage::recovery::{self, LogBounds, RecoveryError};
use crate::storage::snapshot::{SnapshotError, SnapshotFile, Snapshots};
use crate::storage::view::{View, ViewError, ViewOptions};
use crate::storage::wal::{Done, Vote, Wal, WalError, WalOptions};

/// Bytes that are read, copied or applied at once.
const STEP_BYTES: usize = 1024 * 1024;

/// Why nothing is restored, or nothing can be had from a disk.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The data directory can't be used.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// The backup, or a snapshot on the disk, can't be read or is damaged; or there is no room for it.
    #[error("the state can't be read or written")]
    Snapshot(#[from] SnapshotError),
    /// The log on the disk is not usable, or can't be written.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// The disk does not have the whole state.
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    /// The state can't be read.
    #[error(transparent)]
    State(#[from] StoreError),
    /// The state can't be closed.
    #[error(transparent)]
    View(#[from] ViewError),
    /// A file can't be read or written.
    #[error("a file can't be read or written")]
    Io(#[from] io::Error),
    /// What is in the backup is not what its manifest says.
    #[error("the backup is damaged: it has another size than its manifest says")]
    Size,
    /// It can't be read to its end.
    #[error("the backup is damaged or cut off: take another one")]
    Unreadable(#[source] io::Error),
    /// It has less room than it takes.
    #[error(
        "{needed} bytes are needed where it is restored (TMPDIR, if it is only verified), and {free} are free"
    )]
    NoRoom {
        /// For the snapshot, and for the view beside it.
        needed: u64,
        /// What there is.
        free: u64,
    },
    /// The backup is of another cluster.
    #[error("the backup is of cluster {found}, not of cluster {expected}")]
    OtherCluster {
        /// Whose it is.
        found: ClusterId,
        /// The configured one.
        expected: ClusterId,
    },
    /// There is no cluster in it.
    #[error("there is no cluster in it")]
    Empty,
    /// The id belonged to a server of the cluster.
    #[error(
        "node id {id} belonged to a server of this cluster, which may still run, and is never given again: issue a certificate for node {free}, and set \
         node_id = {free}"
    )]
    UsedId {
        /// The configured one.
        id: NodeId,
        /// One that was never used.
        free: NodeId,
    },
    /// The restored state refuses what its first administrator wants.
    #[error("the state in the backup refuses it")]
    Refused(#[from] Rejection),
}

/// The server that a cluster is restored on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Founder {
    /// The cluster.
    pub cluster: ClusterId,
    /// Its node id, which no server of the cluster had before.
    pub id: NodeId,
    /// Its data directory, in which there is no state yet.
    pub data_dir: PathBuf,
    /// `host:port` that other nodes reach it at.
    pub peer_address: String,
    /// `host:port` that clients reach it at.
    pub client_address: String,
}

/// A restore that has begun. Until [`Restoring::finish`] no server starts with the directory.
pub struct Restoring {
    fs: Fs,
    founder: Founder,
    data_dir: DataDir,
    snapshots: Snapshots,
    received: SnapshotFile,
    view: Arc<View>,
}

impl Restoring {
    /// Takes the snapshot of a backup into the data directory, and checks all of it.
    ///
    /// # Errors
    /// If the backup is damaged, newer than this program, or of another cluster; or the directory can't be used.
    pub fn begin(
        fs: impl Into<Fs>,
        founder: Founder,
        (size, content): (u64, &mut dyn Read),
    ) -> Result<Self, RestoreError> {
        let fs = fs.into();
        let expected = ExpectedIdentity { cluster: founder.cluster, node: founder.id };
        let data_dir = DataDir::begin_restore(fs.clone(), &founder.data_dir, expected)?;
        let snapshots = Snapshots::open(fs.clone(), &data_dir.snapshots())?;
        let received = receive(&snapshots, size, content)?;
        let meta = received.meta();
        meta.version.check(StateVersion::NEWEST)?;
        let found = meta.cluster.ok_or(RestoreError::Empty)?;
        if found != founder.cluster {
            return Err(RestoreError::OtherCluster { found, expected: founder.cluster });
        }
        let bounds = LogBounds { purged: meta.last, last: meta.last, committed: meta.last };
        let options = ViewOptions::default();
        let view = recovery::open_view(&data_dir.view(), options, bounds, &snapshots)?;
        let view = Arc::new(view);
        let heads = Heads::load(&*view)?;
        let mut known = heads.members.iter().chain(&heads.removed);
        if known.any(|id| *id == founder.id) {
            return Err(RestoreError::UsedId { id: founder.id, free: heads.free_node_id() });
        }
        Ok(Self { fs, founder, data_dir, snapshots, received, view })
    }

    /// The snapshot as it came.
    pub const fn received(&self) -> &SnapshotFile {
        &self.received
    }

    /// The state.
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Makes this server the only member, has the state take these commands, and lets the server start.
    ///
    /// # Errors
    /// If the state refuses one, or the disk fails. The directory stays unusable then.
    pub fn finish(self, commands: &[Command]) -> Result<Heads, RestoreError> {
        let mut machine = Machine::open(Arc::clone(&self.view))?;
        let last = machine.heads().position.ok_or(RestoreError::Empty)?;
        let first = Position { term: last.term, index: last.index.saturating_add(1) };
        let commands = commands.iter().map(|one| Entry::Command(codec::encode_command(one)));
        let entries = std::iter::once(self.membership(first)?).chain(commands);
        let places = (first.index..).map(|index| Position { index, ..first });
        for applied in machine.apply(places.zip(entries))? {
            applied.outcome?;
        }
        let heads = machine.heads().clone();
        self.snapshots.build(&self.view)?;
        self.snapshots.discard(&self.received);
        self.begin_log(heads.position.unwrap_or(last))?;
        self.view.close_clean()?;
        self.data_dir.end_restore()?;
        Ok(heads)
    }

    fn membership(&self, at: Position) -> Result<Entry, RestoreError> {
        let Founder { id, peer_address, client_address, .. } = &self.founder;
        let member = Member {
            id: *id,
            peer_address: peer_address.clone(),
            client_address: client_address.clone(),
            incarnation: self.data_dir.identity().incarnation,
        };
        let members = BTreeMap::from([(id.get(), member)]);
        let membership = Membership::new(vec![BTreeSet::from([id.get()])], members);
        let membership = membership.map_err(io::Error::other)?;
        let stored = StoredMembership::new(Some(log_id(at)), membership);
        Ok(Entry::Membership { bytes: encode_stored_membership(&stored), members: [*id].into() })
    }

    /// A log that begins behind the snapshot, and a vote that no earlier term comes after.
    fn begin_log(&self, last: Position) -> Result<(), RestoreError> {
        let wal = Wal::open(self.fs.clone(), &self.data_dir.wal(), WalOptions::default())?;
        done(|done| wal.purge(last, done))?;
        let vote =
            Vote { term: last.term, voted_for: Some(self.founder.id.get()), committed: false };
        done(|done| wal.save_vote(vote, done))?;
        wal.close();
        Ok(())
    }
}

/// Waits until the log has done something durably.
fn done(submit: impl FnOnce(Done) -> Result<(), WalError>) -> Result<(), WalError> {
    let (sender, receiver) = mpsc::channel();
    submit(Box::new(move |result| drop(sender.send(result))))?;
    receiver.recv().map_err(|_| WalError::Closed)?.map_err(WalError::Poisoned)
}

fn receive(
    snapshots: &Snapshots,
    size: u64,
    content: &mut dyn Read,
) -> Result<SnapshotFile, RestoreError> {
    // The snapshot, one that is made of it, and the view.
    let (needed, free) = (size.saturating_mul(4), snapshots.free_bytes()?);
    if free < needed {
        return Err(RestoreError::NoRoom { needed, free });
    }
    let mut receiver = snapshots.receiver()?;
    let (mut buffer, mut offset) = (vec![0; STEP_BYTES], 0);
    loop {
        let length = content.read(&mut buffer).map_err(RestoreError::Unreadable)?;
        let Some(piece) = buffer.get(..length).filter(|piece| !piece.is_empty()) else { break };
        receiver.write_chunk(offset, piece)?;
        offset = offset.saturating_add(length as u64);
    }
    if offset != size {
        return Err(RestoreError::Size);
    }
    Ok(receiver.finish()?)
}

/// The state that a server's disk has: all of its log, whether a majority ever had the last entries or not. Only read; what it takes is
/// copied to `work`. Where the log is damaged, what stands before that counts, and the damage is told. With it come its heads.
///
/// # Errors
/// If a server uses the directory, or log and snapshots don't give a whole state.
pub fn salvage(
    fs: impl Into<Fs>,
    from: &Path,
    work: &Path,
) -> Result<(SnapshotFile, Heads, Option<String>), RestoreError> {
    let fs = fs.into();
    if DataDir::is_in_use(&fs, from)? {
        return Err(LayoutError::InUse { path: from.to_owned() }.into());
    }
    if DataDir::is_half_restored(&fs, from)? {
        return Err(LayoutError::Restoring { path: from.to_owned() }.into());
    }
    for part in ["wal", "snapshots"] {
        copy(&fs, &from.join(part), &work.join(part))?;
    }
    let options = WalOptions { must_exist: true, ..WalOptions::default() };
    let (wal, damage) = match Wal::open(fs.clone(), &work.join("wal"), options.clone()) {
        Err(damage @ WalError::Damaged { .. }) => {
            let options = WalOptions { cut_at_damage: true, ..options };
            (Wal::open(fs.clone(), &work.join("wal"), options)?, Some(damage.to_string()))
        }
        opened => (opened?, None),
    };
    let snapshots = Snapshots::open(fs, &work.join("snapshots"))?;
    let (options, bounds) = (ViewOptions::default(), bounds_of(&wal));
    let view = Arc::new(recovery::open_view(&work.join("view"), options, bounds, &snapshots)?);
    let mut machine = Machine::open(Arc::clone(&view))?;
    loop {
        let next = machine.heads().position.map_or(0, |last| last.index.saturating_add(1));
        let entries = wal.read(next, u64::MAX, STEP_BYTES)?;
        if entries.is_empty() {
            break;
        }
        machine.apply(entries.into_iter().map(from_log).collect::<io::Result<Vec<_>>>()?)?;
    }
    machine.heads().cluster.ok_or(RestoreError::Empty)?;
    Ok((snapshots.build(&view)?, machine.heads().clone(), damage))
}

fn copy(fs: &Fs, from: &Path, to: &Path) -> io::Result<()> {
    fs.create_dir_all(to)?;
    for name in fs.read_dir(from)? {
        let source = fs.open(&from.join(&name), OpenMode::Read)?;
        let copy = fs.open(&to.join(&name), OpenMode::CreateNew)?;
        let (length, mut offset) = (source.len()?, 0);
        while offset < length {
            let rest = usize::try_from(length - offset).unwrap_or(STEP_BYTES);
            let mut piece = vec![0; rest.min(STEP_BYTES)];
            source.read_at(&mut piece, offset)?;
            copy.write_at(&piece, offset)?;
            offset += piece.len() as u64;
        }
    }
    Ok(())
}
