//! Compares the backup location with the recorded files, and applies retention.
//!
//! Each server checks the files that it has written. The server that wrote the newest backup checks
//! all files and deletes the expired backups. Both roles follow from the replicated state, so a
//! fault that a check has found is found again after a restart.

use std::collections::BTreeMap;

use holdfast_core::causes::with_causes;
use holdfast_core::crypto::RootKeyId;
use holdfast_core::domain::Text;
use holdfast_core::faults::FaultKind;
use holdfast_service::{BackupService, Context, ServiceError};
use holdfast_state::{StateMeta, StoredFile, query};

use super::location::{BackupLocation, backups_in};
use super::name::BackupName;
use super::retention::RetentionPolicy;
use super::storage::{BackupLocationError, Checksum, Listing};
use crate::config::backup::BackupConfig;

/// Maximum number of files that a fault names.
const MAX_NAMED_FILES: usize = 3;

/// A fault of the stored files, or the reason why they cannot be checked.
#[derive(Debug, thiserror::Error)]
pub(super) enum InventoryError {
    #[error("failed to access the cluster state")]
    Service(#[from] ServiceError),
    #[error("the stored backups and audit archives can't be read")]
    Unreadable(#[from] BackupLocationError),
    #[error(
        "{count} of the stored backups and audit archives are missing or altered, and retention \
         is suspended. A bucket with Object Lock still has the locked versions: see \"Protect \
         backups in a bucket\" in the manual. The oldest: {oldest}"
    )]
    Lost { count: usize, oldest: String },
    #[error(
        "backups are stored, but the expired backup {0} can't be deleted. Allow the deletion, or \
         set backup.deleted_by to `store` and add a lifecycle rule"
    )]
    NotDeleted(BackupName, #[source] BackupLocationError),
}

/// The result of reading one revision of a file.
struct CheckedFile {
    revision: String,
    is_intact: bool,
}

/// One server's checks of one backup location.
pub(super) struct Inventory<'a> {
    context: &'a Context,
    service: &'a BackupService,
    config: &'a BackupConfig,
    /// The revision of each file that was read, and whether its checksum was right. A file is read
    /// again only if its revision changes, because downloads are slow and may cost money.
    checked: BTreeMap<String, CheckedFile>,
    /// The newest backup after which retention has been applied.
    retained_after: Option<Text>,
}

impl<'a> Inventory<'a> {
    pub(super) const fn new(
        context: &'a Context,
        service: &'a BackupService,
        config: &'a BackupConfig,
    ) -> Self {
        Self { context, service, config, checked: BTreeMap::new(), retained_after: None }
    }

    /// Returns the recorded audit archives and then the recorded backups of this location, each
    /// oldest first, and the newest backup if this server wrote it.
    fn recorded(&self) -> Result<(Vec<StoredFile>, Option<Text>), ServiceError> {
        let state = self.context.consensus().state_store();
        let is_here = |file: &StoredFile| file.location == self.config.location_id;
        let backups = query::backups(state)?.map(|record| record.stored).unwrap_or_default();

        let newest =
            backups.last().filter(|file| is_here(file) && file.node == self.context.node());
        let newest = newest.map(|file| file.name.clone());

        let files = query::archive_files(state)?.into_iter().chain(backups).filter(is_here);
        Ok((files.collect(), newest))
    }

    /// Checks the files for which this server is responsible. If they are intact and this server
    /// wrote the newest backup, applies retention.
    pub(super) async fn check(&mut self) -> Result<(), InventoryError> {
        let (mut expected, newest) = self.recorded()?;
        let this_node = self.context.node();
        expected.retain(|file| newest.is_some() || file.node == this_node);
        if expected.is_empty() {
            return Ok(());
        }

        let location = self.config.open().await?;
        let files = location.files().await?;

        // Each server may have a directory of its own, in which the others' files never appear.
        let is_foreign =
            |file: &StoredFile| file.node != this_node && files.contains_key(file.name.as_str());
        if !location.is_bucket() && !expected.iter().any(is_foreign) {
            let members = self.meta()?.members;
            expected.retain(|file| file.node == this_node || !members.contains(&file.node));
        }

        self.checked.retain(|name, _| files.contains_key(name));
        let mut lost = Vec::new();
        let mut unreadable = None;
        for file in expected {
            let Some(info) = files.get(file.name.as_str()) else {
                lost.push((file, "missing"));
                continue;
            };
            if info.bytes != file.size_bytes {
                lost.push((file, "altered"));
            } else if unreadable.is_none() {
                match self.has_checksum(&location, &file, &info.revision).await {
                    Ok(true) => {}
                    Ok(false) => lost.push((file, "altered")),
                    Err(error) => unreadable = Some(error),
                }
            }
        }

        self.report_losses(lost).await?;
        if let Some(error) = unreadable {
            return Err(error.into());
        }

        let is_clock_in_doubt = self.context.consensus().faults().is_failing(FaultKind::Clock);
        if newest.is_some() && newest != self.retained_after && !is_clock_in_doubt {
            self.apply_retention(&location, &files).await?;
            self.retained_after = newest;
        }

        Ok(())
    }

    fn meta(&self) -> Result<StateMeta, ServiceError> {
        Ok(StateMeta::load(self.context.consensus().state_store())?)
    }

    async fn has_checksum(
        &mut self,
        location: &BackupLocation,
        file: &StoredFile,
        revision: &str,
    ) -> Result<bool, BackupLocationError> {
        let name = file.name.as_str();
        if let Some(checked) = self.checked.get(name)
            && checked.revision == revision
        {
            return Ok(checked.is_intact);
        }

        let read = location.read(name, file.size_bytes, Checksum::default()).await?;
        let is_intact = read.finish() == (file.size_bytes, file.sha256);

        let checked = CheckedFile { revision: revision.to_owned(), is_intact };
        self.checked.insert(name.to_owned(), checked);
        Ok(is_intact)
    }

    /// Forgets the lost files whose loss the settings allow, and fails if others remain.
    async fn report_losses(
        &self,
        lost: Vec<(StoredFile, &'static str)>,
    ) -> Result<(), InventoryError> {
        // Another server may have applied retention during the check.
        let (recorded, _) = self.recorded()?;
        // A clock that is ahead must not make a loss look expected, because forgetting is final.
        let now = self.context.now().min(self.context.consensus().current_meta().accepted_time());

        let mut unexpected = Vec::new();
        for (file, condition) in lost {
            if !recorded.contains(&file) {
                continue;
            }

            let is_backup = file.name.as_str().parse::<BackupName>().is_ok();
            let age_ms = now.as_millis().saturating_sub(file.taken_at.as_millis());
            // After days without backups, retention covers older ones than a lifecycle rule keeps.
            let has_expired =
                is_backup && self.config.store_deletes && age_ms > self.policy().span_ms();
            if has_expired || self.config.accepts_loss(file.taken_at, now) {
                self.service.forget(file.name).await?;
            } else {
                unexpected.push(format!("{} is {condition}", file.name));
            }
        }

        let count = unexpected.len();
        unexpected.truncate(MAX_NAMED_FILES);
        if count == 0 {
            return Ok(());
        }
        Err(InventoryError::Lost { count, oldest: unexpected.join(", ") })
    }

    const fn policy(&self) -> RetentionPolicy {
        let config = self.config;
        RetentionPolicy {
            days: config.keep_days,
            weeks: config.keep_weeks,
            months: config.keep_months,
        }
    }

    /// Forgets the backups that the retention policy no longer covers, and deletes them unless the
    /// store does.
    async fn apply_retention(
        &self,
        location: &BackupLocation,
        files: &Listing,
    ) -> Result<(), InventoryError> {
        let expired = self.expired(location, files).await?;

        for file in self.recorded()?.0 {
            if file.name.as_str().parse().is_ok_and(|name| expired.contains(&name)) {
                self.service.forget(file.name).await?;
            }
        }

        if self.config.store_deletes {
            return Ok(());
        }

        let mut result = Ok(());
        for name in expired {
            match location.remove(&name, files).await {
                Ok(()) => tracing::info!(%name, "an old backup was removed"),
                // One locked backup must not keep the others.
                Err(error) => result = result.and(Err(InventoryError::NotDeleted(name, error))),
            }
        }

        result
    }

    /// Returns the backups that the retention policy no longer covers. Backups of another history
    /// of this cluster, such as those from before a restore, never expire.
    ///
    /// A file that an attacker has added must not take the place of a backup. Files that name the
    /// current root key therefore count only if they are authentic. Those that name another root
    /// key cannot be checked, and never cause the removal of a backup with the current one.
    async fn expired(
        &self,
        location: &BackupLocation,
        files: &Listing,
    ) -> Result<Vec<BackupName>, InventoryError> {
        let key = self.service.key().await?;
        let root_key = RootKeyId::of(key.authority().root_check());

        let mut own_history = Vec::new();
        let mut current = Vec::new();
        let mut others = 0_u64;
        for name in backups_in(files) {
            if name.cluster != self.context.cluster() {
                continue;
            }
            if !self.is_own(&name)? {
                others += 1;
                continue;
            }

            if name.root_key == root_key {
                let reason = match location.header(&name).await {
                    Ok(header) => {
                        let verified = header.and_then(|header| header.verify(key.authority()));
                        verified.err().map(|error| with_causes(&error))
                    }
                    // Another user has written the file, for example with `backup create`.
                    Err(BackupLocationError::Io { source, .. })
                        if source.kind() == std::io::ErrorKind::PermissionDenied =>
                    {
                        Some(source.to_string())
                    }
                    Err(error) => return Err(error.into()),
                };
                if let Some(reason) = reason {
                    tracing::warn!(
                        %name,
                        why = reason,
                        event = "backup.not_authentic",
                        "a file is named like a backup but cannot be authenticated; retention \
                         ignores it"
                    );
                    continue;
                }
                current.push(name);
            }
            own_history.push(name);
        }

        if others > 0 {
            tracing::info!(
                count = others,
                to = self.config.to,
                "backups of another history of this cluster are exempt from retention"
            );
        }

        let policy = self.policy();
        let now = self.context.now();
        let mut expired = policy.expired(own_history, now);
        expired.retain(|name| name.root_key != root_key);
        expired.extend(policy.expired(current, now));

        // A file outside the inventory may be damaged after its header, so a backup that has been
        // read back expires only in favour of others that have been.
        let intact = self.checked.iter().filter(|(_, checked)| checked.is_intact);
        let intact: Vec<BackupName> = intact.filter_map(|(name, _)| name.parse().ok()).collect();
        let superseded = policy.expired(intact.clone(), now);
        expired.retain(|name| !intact.contains(name) || superseded.contains(name));

        Ok(expired)
    }

    /// Returns whether a backup was taken from this state since its last restore. Backups from
    /// before the restore belong to the original cluster, which still runs during a rehearsal.
    fn is_own(&self, name: &BackupName) -> Result<bool, ServiceError> {
        let meta = self.meta()?;
        // A restore replaces all members, so the server tells the history once the record is gone.
        if name.is_before_log(&meta) {
            return Ok(meta.members.contains(&name.node));
        }

        let since = meta.restored.map_or(0, |restored| restored.index);
        let record = name.record_in(self.context.consensus().state_store())?;
        Ok(record.is_some_and(|record| record.log_index >= since))
    }
}
