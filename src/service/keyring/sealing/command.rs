//! Decides when a node runs `auto_unseal_command`, and what it does with the result.
//!
//! The command may take many seconds, so a background task runs it and no request waits for it. The
//! root key then stays in memory until the cluster is sealed, as if it had come from key shares.

use std::sync::Arc;

use holdfast_core::crypto::{RootKey, UnlockedKeyring, system_rng};
use holdfast_state::{Keyring, query};
use parking_lot::Mutex;

use super::{SealMark, Sealing, apply_seal};
use crate::keyring::parts::keyring_parts;
use crate::{Context, ServiceError, UnsealCommand};

/// The configured command, and the result of its last run.
pub(super) struct CommandSource {
    pub(super) command: UnsealCommand,
    /// The check value of the root key that the last run provided, or the reason why the run
    /// failed. `None` if the command has not been run yet.
    pub(super) last_run: Mutex<Option<Result<[u8; 32], String>>>,
}

impl CommandSource {
    /// Returns the reason why the last run failed, or `None` if it did not.
    pub(super) fn problem(&self) -> Option<String> {
        self.last_run.lock().clone()?.err()
    }
}

/// The outcome of [`run_unseal_command`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The command was not run, or the cluster was sealed while it ran.
    NotNeeded,
    /// The command provided the current root key, and the keyring is unlocked.
    Provided,
    /// The command failed or printed another key. Holds the reason.
    Failed(String),
}

/// Runs `auto_unseal_command` and unlocks the keyring, if this node lacks the current root key.
///
/// The command also runs if it has not provided the current root key yet, or if `recheck` is set,
/// so that a fault is reported before the next start depends on the command. It never runs before a
/// quorum has confirmed that the cluster is not sealed.
pub async fn run_unseal_command(
    context: &Context,
    sealing: &Sealing,
    recheck: bool,
) -> Result<CommandOutcome, ServiceError> {
    let Some(source) = &sealing.command else { return Ok(CommandOutcome::NotNeeded) };
    let is_needed = |(keyring, _): &(Keyring, SealMark)| {
        let provided = *source.last_run.lock() == Some(Ok(keyring.root_check));
        recheck || !provided || sealing.sealed_because().is_some()
    };
    if unsealable(context)?.filter(is_needed).is_none() || context.read(false).await.is_err() {
        return Ok(CommandOutcome::NotNeeded);
    }

    let Some((_, before)) = unsealable(context)? else { return Ok(CommandOutcome::NotNeeded) };
    let printed = source.command.run().await;
    let Some((keyring, mark)) = unsealable(context)?.filter(|(_, mark)| *mark == before) else {
        return Ok(CommandOutcome::NotNeeded);
    };

    let result = printed
        .map_err(|error| error.to_string())
        .and_then(|root| sealing.accept_from_command(root, &keyring, mark));
    *source.last_run.lock() = Some(result.clone().map(|()| keyring.root_check));

    // If the cluster has been sealed since, this discards the root key again.
    apply_seal(context, sealing)?;
    Ok(result.map_or_else(CommandOutcome::Failed, |()| CommandOutcome::Provided))
}

/// Returns the keyring and the seal state, unless the cluster is not initialised, is sealed, or
/// needs key shares.
fn unsealable(context: &Context) -> Result<Option<(Keyring, SealMark)>, ServiceError> {
    let mark = SealMark::from(&context.state_meta()?);
    let keyring = query::keyring(context.consensus().state_store())?;
    let keyring = keyring.filter(|keyring| !mark.sealed && keyring.shares.is_none());
    Ok(keyring.map(|keyring| (keyring, mark)))
}

impl Sealing {
    /// Checks the root key that the command has printed, and unlocks `keyring` with it if needed.
    fn accept_from_command(
        &self,
        root: RootKey,
        keyring: &Keyring,
        mark: SealMark,
    ) -> Result<(), String> {
        let unusable = |error| format!("the output of auto_unseal_command is unusable: {error}");
        root.check(self.cluster, &keyring.root_check).map_err(unusable)?;

        if !self.has_unlocked(keyring) {
            let parts = keyring_parts(keyring);
            let unlocked = UnlockedKeyring::unlock(&root, self.cluster, &parts, &mut system_rng());
            self.install(unlocked.map_err(unusable)?, parts, Some(Arc::new(root)), mark.seals);
        }
        Ok(())
    }

    /// Runs `auto_unseal_command` for the initialisation of a cluster. Returns `None` if no command
    /// is configured.
    pub(crate) async fn initial_root_key(&self) -> Result<Option<Arc<RootKey>>, ServiceError> {
        let Some(source) = &self.command else { return Ok(None) };
        let root = source.command.run().await;
        root.map(|root| Some(Arc::new(root)))
            .map_err(|error| ServiceError::Sealed(error.to_string()))
    }
}
