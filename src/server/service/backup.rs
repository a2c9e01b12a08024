//! Backups: the state as one file, signed by the server that it comes from, and what can be seen of one without a server.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_auth::Permit;
use holdfast_core::crypto::{
    BackupFacts, CryptoError, NodeSigner, RootKey, UnlockedKeyring, system_rng,
};
use holdfast_core::domain::{ClusterId, NodeId, RequestId, Text, limits, verify_chain};
use holdfast_replication::raft::{RaftError, Refusal};
use holdfast_replication::storage::snapshot::SnapshotFile;
use holdfast_state::{
    Accepted, AuditPosition, CommandBody, Heads, Store, StoredBackup, Table, query,
};
use tokio::sync::watch;

use super::context::new_request_id;
use super::keyring_parts::keyring_parts;
use super::self_test::open_sample;
use super::{Context, ServiceError};

/// A snapshot, and who vouches for it.
#[derive(Debug, Clone)]
pub struct SignedBackup {
    /// The snapshot. It stays readable when newer ones have replaced it.
    pub file: SnapshotFile,
    /// The cluster.
    pub cluster: ClusterId,
    /// What is signed.
    pub facts: BackupFacts,
    /// This node.
    pub node: NodeId,
    /// Its signature.
    pub signature: Bytes,
    /// Its certificate and its issuers, DER, the node first.
    pub signer_chain: Vec<Bytes>,
    /// A node id that no server has had.
    pub free_node: NodeId,
    /// The head of the audit chain, read after the snapshot: a state with this record has every
    /// record of the snapshot.
    pub audit: AuditPosition,
}

/// Makes backups.
pub struct BackupService {
    context: Arc<Context>,
    signer: watch::Receiver<Arc<NodeSigner>>,
}

impl BackupService {
    /// With the node's own key, the newest one.
    pub fn new(context: Arc<Context>, signer: watch::Receiver<Arc<NodeSigner>>) -> Self {
        Self { context, signer }
    }

    /// Records that the state is given out, and waits until this node has all that was acknowledged before.
    ///
    /// # Errors
    /// If no majority records it: nothing may be given out then.
    pub async fn record(&self, permit: &Permit, id: RequestId) -> Result<(), ServiceError> {
        let detail = Text::free("detail", format!("backup from node {}", self.context.node()))?;
        let body = CommandBody::ClusterChange { detail };
        let answer = self.context.propose(permit, id, body).await?;
        let Accepted::Recorded = answer.accepted else {
            return Err(ServiceError::Unexpected("a record of a backup has another answer"));
        };
        self.context.wait_applied(answer.position).await
    }

    /// Asks the cluster whether this node may make the backup that is due. If so, that is on record, and this node has all that was acknowledged
    /// before.
    ///
    /// # Errors
    /// If no majority records it.
    pub async fn begin_scheduled(&self) -> Result<bool, ServiceError> {
        let (own, id) = (self.context.own(), new_request_id());
        let answer = self.context.propose_as(own, id, CommandBody::BeginBackup).await?;
        self.context.wait_applied(answer.position).await?;
        Ok(matches!(answer.accepted, Accepted::Done { changed: true }))
    }

    /// Tells the cluster that the backup is stored.
    ///
    /// # Errors
    /// If no majority records it.
    pub async fn finish_scheduled(&self, stored: StoredBackup) -> Result<(), ServiceError> {
        let (own, id) = (self.context.own(), new_request_id());
        self.context.propose_as(own, id, CommandBody::FinishBackup(stored)).await.map(drop)
    }

    /// The state as it is now.
    ///
    /// # Errors
    /// If no snapshot can be taken.
    pub async fn take(&self) -> Result<SignedBackup, ServiceError> {
        // What else fails stops the server.
        let full = RaftError::Refused(Refusal::DiskLow);
        let file = self.context.consensus().take_snapshot().await.ok_or(full)?;
        let unread = |_| ServiceError::Unexpected("a snapshot can't be read back");
        let facts =
            BackupFacts { sha256: file.sha256().map_err(unread)?, created_at: self.context.now() };
        let signer = Arc::clone(&self.signer.borrow());
        let signature = signer.sign_backup(&facts);
        let heads = self.context.heads()?;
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

/// What can't be right in a state, although its bytes are whole.
#[derive(Debug, thiserror::Error)]
pub enum Unsound {
    /// A record can't be read.
    #[error(transparent)]
    Store(#[from] holdfast_state::StoreError),
    /// Its audit chain is broken.
    #[error(transparent)]
    Chain(#[from] holdfast_core::domain::ChainError),
    /// Its audit chain ends elsewhere than its heads say.
    #[error("its audit chain does not end where it should")]
    ChainEnd,
    /// The root key does not open it.
    #[error("its keys don't open")]
    Keys(#[from] CryptoError),
    /// There is no cluster in it.
    #[error("there is no cluster in it")]
    Empty,
}

/// Checks the audit chain of a state that no server has, from its first record to its last.
///
/// # Errors
/// Says what is wrong.
pub fn check_chain(store: &impl Store) -> Result<AuditPosition, Unsound> {
    let end = Heads::load(store)?.audit;
    let mut head = AuditPosition::default();
    while head.sequence < end.sequence {
        let next = head.sequence.saturating_add(1);
        let page = query::audit_records(store, next, end.sequence, limits::PAGE_ITEMS)?;
        if page.is_empty() {
            return Err(Unsound::ChainEnd);
        }
        head = verify_chain(head, &page)?;
    }
    if head == end { Ok(head) } else { Err(Unsound::ChainEnd) }
}

/// Opens some keys of a state that no server has: how many, and the first digits of those that don't open.
///
/// # Errors
/// If the root key is another one.
pub fn check_keys(store: &impl Store, root: &RootKey) -> Result<(u64, Vec<String>), Unsound> {
    let keyring = query::keyring(store)?.ok_or(Unsound::Empty)?;
    let parts = keyring_parts(&keyring);
    let opener = UnlockedKeyring::unlock(root, keyring.cluster, &parts, &mut system_rng())?;
    Ok(open_sample(store, &opener, keyring.cluster)?)
}

/// Devices and key versions of a state that no server has.
///
/// # Errors
/// If it can't be read.
pub fn count_keys(store: &impl Store) -> Result<(u64, u64), Unsound> {
    Ok((count(store, Table::Devices)?, count(store, Table::Keys)?))
}

fn count(store: &impl Store, table: Table) -> Result<u64, Unsound> {
    let (mut counted, mut next) = (0, Vec::new());
    loop {
        let page = store.scan(table, &[], &next, limits::PAGE_ITEMS)?;
        let Some((last, _)) = page.last() else { return Ok(counted) };
        // The key that comes next in any case.
        next = [&last[..], &[0]].concat();
        counted += page.len() as u64;
    }
}
