//! The task that provides this server's backup key before a backup needs it.

use std::sync::Arc;
use std::time::Duration;

use holdfast_service::{BackupService, Context, ServiceError};

use crate::background_tasks::StatePoller;

/// Minimum interval between checks for a new root key.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Delay before another attempt to store the backup key.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Stores a backup key whenever this server is unsealed with a new root key. The key is stored in
/// advance, because the server may be sealed again when the next backup is due. Runs until the
/// state store fails.
pub(crate) async fn keep_backup_key(context: Arc<Context>, service: BackupService) {
    let mut poller = StatePoller::new(&context, POLL_INTERVAL);
    let mut stored_for = None;
    loop {
        poller.next().await;

        let key = match service.unlocked_root_check() {
            // There is nothing to do while the server is sealed, or if the backup key for this root
            // key is already stored.
            Ok(check) if check.is_none() || check == stored_for => continue,
            Ok(_) => service.key().await,
            Err(error) => Err(error),
        };

        match key {
            Ok(key) => stored_for = Some(*key.authority().root_check()),
            Err(ServiceError::Store(fault)) => return context.report_fault(&fault),
            // The server was sealed in the meantime. Skip the retry delay, so that it tries again
            // as soon as it is unsealed.
            Err(_) if matches!(service.unlocked_root_check(), Ok(None)) => {}
            Err(error) => {
                tracing::warn!(
                    %error,
                    event = "backup.key_not_stored",
                    "the backup key can't be stored, so this server can't write backups; retrying"
                );
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}
