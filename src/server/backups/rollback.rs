//! Adds the epoch that a rollback needs, and finds backups that are newer than the cluster.

use std::sync::Arc;
use std::time::Duration;

use holdfast_core::crypto::RootKeyId;
use holdfast_service::{BackupService, Context, Sealing, ServiceError, rotate_after_rollback};
use holdfast_state::StateMeta;

use super::inventory::InventoryError;
use super::location::backups_in;
use super::name::{BackupName, is_in_future};
use crate::background_tasks::StatePoller;
use crate::config::backup::BackupConfig;

/// Minimum interval between checks for a rollback.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Delay before another attempt to add the epoch.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Adds the epoch of each rollback as soon as this server has the root key. Runs until the state
/// store fails.
pub(crate) async fn complete_rollbacks(context: Arc<Context>, sealing: Arc<Sealing>) {
    let mut poller = StatePoller::new(&context, POLL_INTERVAL);
    loop {
        poller.next().await;
        match rotate_after_rollback(&context, &sealing).await {
            // A sealed server is reported as a separate fault, so it needs no warning here.
            Ok(()) | Err(ServiceError::Sealed(_)) => {}
            Err(ServiceError::Store(fault)) => return context.report_fault(&fault),
            Err(error) => {
                tracing::warn!(
                    %error,
                    event = "backup.rollback_epoch_failed",
                    "failed to rotate the escrow key after a rollback; retrying"
                );
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Returns the newest backup at the location that has changes which the cluster lacks. This also
/// reveals a rollback that the servers could not notice.
pub(super) async fn find_newer_backup(
    context: &Context,
    service: &BackupService,
    config: &BackupConfig,
) -> Result<Option<BackupName>, InventoryError> {
    let location = config.open().await?;
    let names = backups_in(&location.list_files().await?);

    // Pass the read barrier after listing the files. The local state then includes every listed
    // backup of its own history, so none of them is mistaken for a newer backup.
    context.consensus().read_barrier().await.map_err(ServiceError::from)?;
    for name in names.into_iter().rev() {
        if !is_newer_than_cluster(context, config, &name)? {
            continue;
        }

        // Skip a file only if it is proven to be forged. A file whose authenticity cannot be
        // checked still counts as newer, because the lost changes may include a new root key.
        if let Ok(key) = service.key().await
            && name.root_key == RootKeyId::of(key.authority().root_check())
            && let Ok(header) = location.read_header(&name).await
            && header.and_then(|header| header.verify(key.authority())).is_err()
        {
            continue;
        }

        return Ok(Some(name));
    }

    Ok(None)
}

/// Returns whether a backup of this cluster holds changes that the cluster lacks, and whose loss
/// has not been accepted.
fn is_newer_than_cluster(
    context: &Context,
    config: &BackupConfig,
    name: &BackupName,
) -> Result<bool, ServiceError> {
    let state = context.consensus().state_store();
    let now = context.now();
    let meta = StateMeta::load(state)?;

    Ok(name.cluster == context.cluster()
        && !is_in_future(name.taken_at, now)
        && !config.accepts_loss(name.taken_at, now)
        && meta.restored.is_none_or(|restored| name.taken_at > restored.backup_time)
        && !name.is_before_log(&meta)
        && name.record_in(state)?.is_none())
}
