//! Backups: the state as a single file signed by the originating server, and offline checks of such
//! a file.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_auth::Permit;
use holdfast_core::crypto::{
    BackupFields, CryptoError, NodeSigner, RootKey, UnlockedKeyring, system_rng,
};
use holdfast_core::domain::{
    ClusterId, ErasureVerifier, NodeId, RequestId, Text, limits, verify_chain,
};
use holdfast_replication::raft::{RaftError, Refusal};
use holdfast_replication::storage::snapshot::SnapshotFile;
use holdfast_state::{
    Accepted, AuditPosition, CommandBody, StateMeta, Store, StoredBackup, Table, query,
};
use tokio::sync::watch;

use super::context::new_request_id;
use super::keyring_parts::keyring_parts;
use super::self_test::decrypt_sample;
use super::{Context, ServiceError};

/// A backup: a snapshot of the replicated state, signed by the node that created it.
#[derive(Debug, Clone)]
pub struct SignedBackup {
    /// The snapshot file that holds the backup's data. It stays readable after newer snapshots have
    /// replaced it.
    pub file: SnapshotFile,
    pub cluster: ClusterId,
    /// The fields that the backup's signature covers: the snapshot's SHA-256 and the creation time.
    pub facts: BackupFields,
    /// The node that created and signed the backup.
    pub node: NodeId,
    pub signature: Bytes,
    /// The signing node's certificate chain in DER, leaf first.
    pub signer_chain: Vec<Bytes>,
    /// A node id that no server has ever used.
    pub free_node: NodeId,
    /// The head of the audit log, read after the snapshot: a state that contains this record
    /// contains every record of the snapshot.
    pub audit: AuditPosition,
}

/// The service that audits, creates and signs backups of the replicated state.
pub struct BackupService {
    context: Arc<Context>,
    signer: watch::Receiver<Arc<NodeSigner>>,
}

impl BackupService {
    /// Creates the backup service. `signer` provides the node's current key for signing backups.
    pub fn new(context: Arc<Context>, signer: watch::Receiver<Arc<NodeSigner>>) -> Self {
        Self { context, signer }
    }

    /// Audits the release of a backup, and waits until this node has applied every previously
    /// acknowledged write.
    ///
    /// # Errors
    /// Fails if no quorum commits the record. The backup must not be released in that case.
    pub async fn record(&self, permit: &Permit, id: RequestId) -> Result<(), ServiceError> {
        let detail = Text::free("detail", format!("backup from node {}", self.context.node()))?;
        let body = CommandBody::ClusterChange { detail };
        let answer = self.context.propose(permit, id, body).await?;
        let Accepted::Recorded = answer.accepted else {
            return Err(ServiceError::Unexpected("wrong result type for a backup's audit command"));
        };
        self.context.wait_applied(answer.position).await
    }

    /// Asks the cluster whether this node may create the scheduled backup that is due. If the
    /// result is true, the backup has been audited and this node has applied every previously
    /// acknowledged write.
    ///
    /// # Errors
    /// Fails if no quorum commits the command.
    pub async fn begin_scheduled(&self) -> Result<bool, ServiceError> {
        let (own, id) = (self.context.node_proposer(), new_request_id());
        let answer = self.context.propose_as(own, id, CommandBody::BeginBackup).await?;
        self.context.wait_applied(answer.position).await?;
        Ok(matches!(answer.accepted, Accepted::Done { changed: true }))
    }

    /// Records in the replicated state that the scheduled backup has been stored.
    ///
    /// # Errors
    /// Fails if no quorum commits the command.
    pub async fn finish_scheduled(&self, stored: StoredBackup) -> Result<(), ServiceError> {
        let (own, id) = (self.context.node_proposer(), new_request_id());
        self.context.propose_as(own, id, CommandBody::FinishBackup(stored)).await.map(drop)
    }

    /// Creates a backup by taking and signing a snapshot of the current state.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be taken, read back or signed.
    pub async fn take(&self) -> Result<SignedBackup, ServiceError> {
        // Any failure other than low disk space stops the server.
        let full = RaftError::Refused(Refusal::DiskLow);
        let file = self.context.consensus().take_snapshot().await.ok_or(full)?;
        let read_failed = |_| ServiceError::Unexpected("a snapshot can't be read back");
        let facts = BackupFields {
            sha256: file.sha256().map_err(read_failed)?,
            created_at: self.context.now(),
        };
        let signer = Arc::clone(&self.signer.borrow());
        let signature = signer.sign_backup(&facts);
        let heads = self.context.state_meta()?;
        Ok(SignedBackup {
            file,
            cluster: signer.cluster(),
            facts,
            node: signer.node(),
            signature: signature
                .map_err(|_| ServiceError::Unexpected("a backup can't be signed"))?,
            signer_chain: signer.chain().to_vec(),
            free_node: heads.free_node_id(),
            audit: heads.audit,
        })
    }
}

/// An error from checking the contents of a backup: its state is unreadable or inconsistent, or the
/// root key does not unlock it.
#[derive(Debug, thiserror::Error)]
pub enum BackupCheckError {
    /// A record of the backup's state cannot be read.
    #[error(transparent)]
    Store(#[from] holdfast_state::StoreError),
    /// The audit log's hash chain is broken.
    #[error(transparent)]
    Chain(#[from] holdfast_core::domain::ChainError),
    /// The audit log does not end at the head recorded in the state metadata.
    #[error("its audit log does not end at the expected record")]
    ChainEnd,
    /// The given root key does not unlock the backup's keyring.
    #[error("its keys can't be decrypted")]
    Keys(#[from] CryptoError),
    /// The backup's state has no keyring, so it contains no initialised cluster.
    #[error("there is no cluster in it")]
    Empty,
}

/// Verifies the hash chain of an offline state's audit log from the first stored record to the
/// last, and returns its head.
///
/// # Errors
/// Returns the inconsistency that was found.
pub fn check_chain(store: &impl Store) -> Result<AuditPosition, BackupCheckError> {
    let meta = StateMeta::load(store)?;
    let (mut head, end) = (meta.audit_start(), meta.audit);
    let mut erasures = ErasureVerifier::default();
    while head.sequence < end.sequence {
        let next = head.sequence.saturating_add(1);
        let page = query::audit_records(store, next, end.sequence, limits::MAX_PAGE_ITEMS)?;
        if page.is_empty() {
            return Err(BackupCheckError::ChainEnd);
        }
        head = verify_chain(head, &page)?;
        page.iter().try_for_each(|record| erasures.verify_next(record))?;
    }
    let is_complete = head == end && erasures.awaited().is_none();
    if is_complete { Ok(head) } else { Err(BackupCheckError::ChainEnd) }
}

/// Decrypts a sample of the keys in an offline state. Returns the number of keys tested and the id
/// prefixes of those that failed.
///
/// # Errors
/// Fails if `root` is not the root key of this state.
pub fn check_keys(
    store: &impl Store,
    root: &RootKey,
) -> Result<(u64, Vec<String>), BackupCheckError> {
    let keyring = query::keyring(store)?.ok_or(BackupCheckError::Empty)?;
    let parts = keyring_parts(&keyring);
    let opener = UnlockedKeyring::unlock(root, keyring.cluster, &parts, &mut system_rng())?;
    Ok(decrypt_sample(store, &opener, keyring.cluster)?)
}

/// Returns the numbers of devices and key versions in an offline state.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn count_keys(store: &impl Store) -> Result<(u64, u64), BackupCheckError> {
    Ok((count(store, Table::Devices)?, count(store, Table::Keys)?))
}

fn count(store: &impl Store, table: Table) -> Result<u64, BackupCheckError> {
    let (mut counted, mut next) = (0, Vec::new());
    loop {
        let page = store.scan(table, &[], &next, limits::MAX_PAGE_ITEMS)?;
        let Some((last, _)) = page.last() else { return Ok(counted) };
        // Appending a zero byte gives the smallest key greater than `last`.
        next = [&last[..], &[0]].concat();
        counted += page.len() as u64;
    }
}
