//! Receives a snapshot from the leader in chunks, and installs it.

use std::sync::Arc;

use holdfast_core::causes::with_causes;
use holdfast_core::domain::NodeId;
use holdfast_core::runtime::blocking;
use holdfast_proto::peer::v1 as pb;
use holdfast_state::StateVersion;
use tonic::{Status, Streaming};

use super::adapter::types::{SnapshotMeta, Vote, position};
use super::adapter::wire::{check_sender_vote, snapshot_header_from_wire, vote_to_wire};
use super::api::Refusal;
use super::guard::snapshots::is_fault;
use super::transport::peer::{PeerHandle, check_leader};
use crate::storage::snapshot::{SnapshotError, SnapshotFile};

/// Disk space needed to install a snapshot, as a multiple of its size. It covers the file and the
/// new state store, which is built next to the old one.
const INSTALL_AMPLIFICATION: u64 = 5;

impl PeerHandle {
    pub(super) async fn receive_and_install(
        &self,
        sender: NodeId,
        mut chunks: Streaming<pb::SnapshotChunk>,
    ) -> Result<pb::InstallSnapshotResponse, Status> {
        let first = chunks.message().await?.ok_or_else(|| malformed("the snapshot is empty"))?;
        let header =
            first.header.clone().ok_or_else(|| malformed("the first chunk has no header"))?;

        // I9: openraft treats a failed snapshot installation as fatal.
        let needed = header.size_bytes.saturating_mul(INSTALL_AMPLIFICATION);
        let free = self.0.0.snapshots.free_bytes().map_err(|error| unavailable(&error))?;
        if self.0.0.link.disk_low() || free < needed {
            return Err(Status::resource_exhausted(Refusal::DiskLow.to_string()));
        }

        let version = StateVersion::new(header.state_version);
        let (vote, meta) = snapshot_header_from_wire(header, self.0.0.link.time.now())
            .map_err(|error| malformed(error.0))?;
        check_sender_vote(&vote, sender, true).map_err(|error| malformed(error.0))?;
        check_leader(&self.0, vote.leader_id.term, meta.last_log_id.iter().map(position))?;

        // The snapshot may contain records that this binary cannot even validate. The node keeps
        // running, because the sender's claim to be the leader is unverified.
        version.check(self.0.0.applied.supported_version).map_err(|newer| {
            tracing::error!(
                %newer,
                event = "snapshot.version_unsupported",
                "a snapshot was refused: this server falls behind the others"
            );
            Status::failed_precondition(newer.to_string())
        })?;

        // A separate task runs to completion even if this call is cancelled.
        let peer = self.clone();
        let task = tokio::spawn(async move {
            let file = peer.receive(first, chunks).await?;
            let installed = peer.install(vote, meta, version, file.clone()).await;

            // Raft ignores an outdated snapshot, whose staged state would then occupy the disk.
            let deleted = blocking(move || drop(peer.0.0.snapshots.take_staged(&file))).await;
            deleted.map_err(|error| unavailable(&error)).and(installed)
        });
        task.await.map_err(|error| unavailable(&error))?
    }

    /// Passes a verified snapshot to Raft, with the fields of its header.
    async fn install(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        version: StateVersion,
        file: SnapshotFile,
    ) -> Result<pb::InstallSnapshotResponse, Status> {
        // Openraft trusts the header, so it must match the contents of the file.
        let membership = super::adapter::wire::decode_stored_membership(&file.meta().membership);
        let matches_header = membership.is_ok_and(|stored| stored == meta.last_membership)
            && file.meta().last == meta.last_log_id.as_ref().map(position)
            && file.meta().version == version;
        if !matches_header {
            let node = self.0.clone();
            let discarded = blocking(move || node.0.snapshots.discard(&file)).await;
            discarded.map_err(|error| unavailable(&error))?;
            return Err(malformed("the header of the snapshot does not describe its file"));
        }

        let installed = self.0.0.link.raft.install(vote, meta, file).await;
        let vote = installed.map_err(|error| unavailable(&error))?;
        Ok(pb::InstallSnapshotResponse { vote: Some(vote_to_wire(&vote)) })
    }

    /// Writes the chunks of an incoming snapshot to a file and verifies it. The file is never
    /// accessed on this thread, not even to remove it: file operations block during a freeze, and
    /// the call that ends the freeze is served by this thread too.
    async fn receive(
        &self,
        mut chunk: pb::SnapshotChunk,
        mut chunks: Streaming<pb::SnapshotChunk>,
    ) -> Result<SnapshotFile, Status> {
        let size_bytes = chunk.header.as_ref().map_or(0, |header| header.size_bytes);
        let node = self.0.clone();
        let store = Arc::clone(&node.0.applied.state_store);
        let begun = blocking(move || node.0.snapshots.receiver(size_bytes, store)).await;
        let mut receiver =
            begun.map_err(|error| unavailable(&error))?.map_err(|error| unavailable(&error))?;

        loop {
            let done = chunk.done;
            let write = move || receiver.write_chunk(chunk.offset, &chunk.data).map(|()| receiver);
            let written = blocking(write).await.map_err(|error| unavailable(&error))?;
            receiver = written.map_err(|error| self.on_receive_error(&error))?;

            if done {
                let file = blocking(move || receiver.finish()).await;
                let file = file.map_err(|error| unavailable(&error))?;
                return file.map_err(|error| self.on_receive_error(&error));
            }

            let next = chunks.message().await;
            chunk = match next.and_then(|next| next.ok_or(malformed("the snapshot ends early"))) {
                Ok(next) => next,
                Err(status) => {
                    blocking(move || drop(receiver)).await.map_err(|error| unavailable(&error))?;
                    return Err(status);
                }
            };
        }
    }

    /// Converts an error in receiving a snapshot to the status for the sender, and stops the node
    /// on an I/O fault. After a failed fsync the contents of the disk are unknown, and the next
    /// fsync may still report success.
    fn on_receive_error(&self, error: &SnapshotError) -> Status {
        match error {
            SnapshotError::Damaged { .. } => return Status::data_loss(error.to_string()),
            SnapshotError::Io(_) if is_fault(error) => self.0.fail(&with_causes(error)),
            _ => {}
        }

        Status::unavailable(with_causes(error))
    }
}

fn unavailable(error: &dyn std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

fn malformed(problem: &str) -> Status {
    Status::invalid_argument(problem.to_owned())
}
