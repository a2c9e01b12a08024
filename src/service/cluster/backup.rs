//! Backups: the state as a single encrypted and signed file, and offline checks of its content.

use std::sync::Arc;

use holdfast_auth::Permit;
use holdfast_core::crypto::{BackupKey, CryptoError, RootKey, UnlockedKeyring, system_rng};
use holdfast_core::domain::{
    AuditCode, AuditDetails, Detail, DeviceId, ErasureVerifier, RequestId, Text, limits,
    verify_chain,
};
use holdfast_replication::raft::{PendingRestore, RaftError, Refusal};
use holdfast_replication::storage::backup::BackupStream;
use holdfast_state::{
    Accepted, AuditPosition, CommandBody, Keyring, Rejection, StateMeta, Store, StoredFile, Table,
    query,
};

use crate::context::new_request_id;
use crate::keyring::parts::keyring_parts;
use crate::keyring::self_test::{KeyCheck, decrypt_all};
use crate::{Context, Sealing, ServiceError};

/// The service that audits, encrypts and signs backups of the replicated state.
pub struct BackupService {
    context: Arc<Context>,
    sealing: Arc<Sealing>,
}

impl BackupService {
    /// Creates the backup service.
    pub const fn new(context: Arc<Context>, sealing: Arc<Sealing>) -> Self {
        Self { context, sealing }
    }

    /// Returns the key check value of the current root key if this node has unlocked the keyring
    /// with it, so that [`BackupService::key`] can certify a key.
    pub fn unlocked_root_check(&self) -> Result<Option<[u8; 32]>, ServiceError> {
        let Some(keyring) = query::keyring(self.context.consensus().state_store())? else {
            return Ok(None);
        };
        Ok(self.sealing.has_unlocked(&keyring).then_some(keyring.root_check))
    }

    /// Returns this node's backup key for the current root key. If there is none yet, it is
    /// generated and stored first.
    ///
    /// # Errors
    /// Returns [`ServiceError::Sealed`] if this node has never had the current root key, or cannot
    /// access the key's file. Another node may be able to write the backup.
    pub async fn key(&self) -> Result<BackupKey, ServiceError> {
        let keyring = self.keyring()?;
        let task_aborted_error = |_| ServiceError::Unexpected("a read task was aborted");

        let context = Arc::clone(&self.context);
        let root_check = keyring.root_check;
        let stored = holdfast_core::runtime::blocking(move || stored_key(&context, root_check))
            .await
            .map_err(task_aborted_error)??;
        if let Some(key) = stored {
            return Ok(key);
        }

        let root = self.sealing.root_key_of(&keyring).await.map_err(|error| match error {
            ServiceError::Sealed(reason) => ServiceError::Sealed(format!(
                "it can write backups only after it has been unsealed once with the current root \
                 key: {reason}"
            )),
            other => other,
        })?;

        let context = Arc::clone(&self.context);
        holdfast_core::runtime::blocking(move || {
            let _one_at_a_time = context.backup_key_lock.lock();
            load_or_issue(&context, &root, &keyring)
        })
        .await
        .map_err(task_aborted_error)?
    }

    fn keyring(&self) -> Result<Keyring, ServiceError> {
        query::keyring(self.context.consensus().state_store())?.ok_or(ServiceError::NotInitialised)
    }

    /// Audits the release of a backup, and waits until this node has applied every previously
    /// acknowledged write.
    ///
    /// # Errors
    /// Fails if no quorum commits the record. The backup must not be released in that case.
    pub async fn audit_release(&self, permit: &Permit, id: RequestId) -> Result<(), ServiceError> {
        let details = AuditDetails::of(Detail::Event, AuditCode::Backup)
            .with(Detail::Node, self.context.node());
        let body = CommandBody::ClusterChange { details };
        let answer = self.context.propose(permit, id, body).await?;
        let Accepted::Recorded = answer.accepted else {
            return Err(ServiceError::Unexpected("wrong result type for a backup's audit command"));
        };

        self.context.wait_applied(answer.position).await
    }

    /// Asks the cluster whether this node may create the scheduled backup that is due. If the
    /// result is true, the backup has been audited and this node has applied every previously
    /// acknowledged write. `newest` is the audit sequence number of the newest known backup.
    pub async fn begin_scheduled(&self, newest: u64) -> Result<bool, ServiceError> {
        let proposer = self.context.node_proposer();
        let id = new_request_id();
        let answer =
            self.context.propose_as(proposer, id, CommandBody::BeginBackup(newest)).await?;
        self.context.wait_applied(answer.position).await?;
        Ok(matches!(answer.accepted, Accepted::Done { changed: true }))
    }

    /// Records in the replicated state that the scheduled backup has been stored.
    pub async fn finish_scheduled(&self, stored: StoredFile) -> Result<(), ServiceError> {
        self.apply(CommandBody::FinishBackup(stored)).await
    }

    /// Records in the replicated state that the scheduled backup has failed. The error is truncated
    /// to 1,024 bytes.
    pub async fn fail_scheduled(&self, error: &str) -> Result<(), ServiceError> {
        let mut error = error.replace(char::is_control, " ");
        error.truncate(error.floor_char_boundary(limits::MAX_TEXT_BYTES));
        self.apply(CommandBody::FailBackup(Text::free("error", error)?)).await
    }

    /// Removes a backup or an audit archive from the inventory, so that it may be deleted.
    pub async fn forget(&self, name: Text) -> Result<(), ServiceError> {
        self.apply(CommandBody::ForgetFile(name)).await
    }

    /// Proposes a command in this node's name, and waits until this node has applied it.
    async fn apply(&self, body: CommandBody) -> Result<(), ServiceError> {
        let proposer = self.context.node_proposer();
        let id = new_request_id();
        let answer = self.context.propose_as(proposer, id, body).await?;
        self.context.wait_applied(answer.position).await
    }

    /// Takes a snapshot of the current state, and returns it as a backup that `key` encrypts and
    /// signs.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be taken, or if the root key was replaced since `key` was
    /// loaded.
    pub async fn take_backup(&self, key: &BackupKey) -> Result<BackupStream, ServiceError> {
        // A missing snapshot means low disk space, because any other failure stops the server.
        let full = RaftError::Refused(Refusal::DiskLow);
        let file = self.context.consensus().take_snapshot().await.ok_or(full)?;

        // Fail if the root key has been replaced since `key` was loaded. The backup would be
        // encrypted for the old root key while its keyring needs the new root key, so it could not
        // be restored.
        if self.keyring()?.root_check != *key.authority().root_check() {
            return Err(Rejection::KeyringChanged.into());
        }

        // Read the audit head after taking the snapshot, so that the head is at least as new as the
        // snapshot. Any state that contains the head then contains every record of the snapshot.
        let audit = self.context.state_meta()?.audit;
        BackupStream::new(key, file, audit, self.context.now())
            .map_err(|_| ServiceError::Unexpected("a backup can't be signed"))
    }
}

fn unusable_key_error(error: impl std::fmt::Display) -> ServiceError {
    ServiceError::Sealed(format!("the backup key can't be used: {error}"))
}

/// Returns the stored backup key, unless it belongs to an earlier root key, which may be
/// compromised.
fn stored_key(context: &Context, root_check: [u8; 32]) -> Result<Option<BackupKey>, ServiceError> {
    let stored = context.consensus().data_dir().backup_key().map_err(unusable_key_error)?;
    Ok(stored.filter(|key| *key.authority().root_check() == root_check))
}

fn load_or_issue(
    context: &Context,
    root: &holdfast_core::crypto::RootKey,
    keyring: &Keyring,
) -> Result<BackupKey, ServiceError> {
    if let Some(key) = stored_key(context, keyring.root_check)? {
        return Ok(key);
    }

    let key = BackupKey::issue(root, keyring.cluster, context.node(), &mut system_rng())
        .map_err(|_| ServiceError::Unexpected("a backup key can't be generated"))?;
    context.consensus().data_dir().store_backup_key(&key).map_err(unusable_key_error)?;
    Ok(key)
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
/// last, and returns its head. `progress` receives the numbers of verified and of all records.
pub fn check_chain(
    backup: &PendingRestore,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<AuditPosition, BackupCheckError> {
    let store = backup.state_store();
    let meta = StateMeta::load(store)?;
    let mut head = meta.audit_start();
    let end = meta.audit;
    let mut erasures = ErasureVerifier::default();

    while head.sequence < end.sequence {
        let next = head.sequence.saturating_add(1);
        let page = query::audit_records(store, next, end.sequence, limits::MAX_PAGE_ITEMS)?;
        if page.is_empty() {
            return Err(BackupCheckError::ChainEnd);
        }

        head = verify_chain(head, &page)?;
        for record in &page {
            erasures.verify_next(record)?;
        }
        progress(head.sequence - meta.audit_start().sequence, backup.record_count(Table::Audit));
    }

    let is_complete = head == end && erasures.awaited().is_none();
    if is_complete { Ok(head) } else { Err(BackupCheckError::ChainEnd) }
}

/// Decrypts every key in an offline state. All keys are tested, because a sample would make the
/// result a matter of chance. `progress` receives the number of tested keys and the total number.
pub fn check_keys(
    backup: &PendingRestore,
    root: &RootKey,
    progress: &mut (dyn FnMut(u64, u64) + Send),
) -> Result<KeyCheck, BackupCheckError> {
    let store = backup.state_store();
    let total = backup.record_count(Table::Keys);
    let keyring = query::keyring(store)?.ok_or(BackupCheckError::Empty)?;

    let parts = keyring_parts(&keyring);
    let opener = UnlockedKeyring::unlock(root, keyring.cluster, &parts, &mut system_rng())?;
    Ok(decrypt_all(store, &opener, keyring.cluster, |done| progress(done, total))?)
}

/// Returns how many of the `records` in a state's device table are real devices. The test device of
/// `setup check` is not one.
pub fn count_devices(store: &impl Store, records: u64) -> Result<u64, BackupCheckError> {
    let has_test_device = store.get(Table::Devices, DeviceId::SETUP_CHECK.as_bytes())?.is_some();
    Ok(records.saturating_sub(u64::from(has_test_device)))
}
