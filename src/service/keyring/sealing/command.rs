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

/// A keyring that the command's root key may unlock, and the seal state that was read with it.
struct UnsealTarget {
    keyring: Keyring,
    mark: SealMark,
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
    let Some(target) = unseal_target(context)? else { return Ok(CommandOutcome::NotNeeded) };
    let has_provided = *source.last_run.lock() == Some(Ok(target.keyring.root_check));
    let is_needed = recheck || !has_provided || sealing.sealed_because().is_some();
    if !is_needed {
        return Ok(CommandOutcome::NotNeeded);
    }

    let confirmation = context.read_barrier().await;
    if confirmation.is_err() {
        return Ok(CommandOutcome::NotNeeded);
    }

    // Read the seal state before and after the command. If it changes while the command runs, the
    // root key is discarded, and a failure of the command is ignored.
    let Some(confirmed_target) = unseal_target(context)? else {
        return Ok(CommandOutcome::NotNeeded);
    };
    let output = source.command.run().await;
    let Some(UnsealTarget { keyring, mark }) = unseal_target(context)? else {
        return Ok(CommandOutcome::NotNeeded);
    };
    if mark != confirmed_target.mark {
        return Ok(CommandOutcome::NotNeeded);
    }

    let result = match output {
        Ok(root) => sealing.accept_from_command(root, &keyring, mark),
        Err(error) => Err(error.to_string()),
    };
    let (last_run, outcome) = match result {
        Ok(()) => (Ok(keyring.root_check), CommandOutcome::Provided),
        Err(reason) => (Err(reason.clone()), CommandOutcome::Failed(reason)),
    };
    *source.last_run.lock() = Some(last_run);

    // If the cluster has been sealed since, this discards the root key again.
    apply_seal(context, sealing)?;
    Ok(outcome)
}

/// Returns the keyring and the seal state, unless the cluster is not initialised, is sealed, or
/// needs key shares.
fn unseal_target(context: &Context) -> Result<Option<UnsealTarget>, ServiceError> {
    let mark = SealMark::from(&context.state_meta()?);
    let Some(keyring) = query::keyring(context.consensus().state_store())? else { return Ok(None) };
    if mark.sealed || keyring.shares.is_some() {
        return Ok(None);
    }
    Ok(Some(UnsealTarget { keyring, mark }))
}

impl Sealing {
    /// Checks the root key that the command has printed, and unlocks `keyring` with it if needed.
    fn accept_from_command(
        &self,
        root: RootKey,
        keyring: &Keyring,
        mark: SealMark,
    ) -> Result<(), String> {
        let unusable_output_message =
            |error| format!("the output of auto_unseal_command is unusable: {error}");
        root.check(self.cluster, &keyring.root_check).map_err(unusable_output_message)?;

        if !self.has_unlocked(keyring) {
            let parts = keyring_parts(keyring);
            let unlocked = UnlockedKeyring::unlock(&root, self.cluster, &parts, &mut system_rng())
                .map_err(unusable_output_message)?;
            self.install(unlocked, parts, Some(Arc::new(root)), mark.seals);
        }
        Ok(())
    }

    /// Runs `auto_unseal_command` for the initialisation of a cluster. Returns `None` if no command
    /// is configured.
    pub(crate) async fn initial_root_key(&self) -> Result<Option<Arc<RootKey>>, ServiceError> {
        let Some(source) = &self.command else { return Ok(None) };
        let root =
            source.command.run().await.map_err(|error| ServiceError::Sealed(error.to_string()))?;
        Ok(Some(Arc::new(root)))
    }
}
