//! When a node forgets its opened keys, and when it may unlock the keyring: by the replicated state, which a quorum has to confirm first.

use holdfast_state::query;

use super::{Change, SealMark, Sealing};
use crate::service::{Context, ServiceError};

/// Forgets the opened keys if the state says that the cluster is sealed. It waits for nobody.
///
/// # Errors
/// If the local store fails.
pub fn heed_seal(context: &Context, sealing: &Sealing) -> Result<Change, ServiceError> {
    let change = sealing.heed(SealMark::from(&context.heads()?));
    context.consensus().set_unsealed(sealing.lacks_keys_because().is_none());
    Ok(change)
}

/// Heeds a seal, and unlocks the replicated keyring if it is new and this node has the root key. Before that is read, a quorum has to
/// confirm that no seal was missed; while none answers the node stays as it is, and says why.
///
/// # Errors
/// If the local store fails.
pub async fn refresh_sealing(context: &Context, sealing: &Sealing) -> Result<Change, ServiceError> {
    let heeded = heed_seal(context, sealing)?;
    let keyring = query::keyring(context.consensus().view())?;
    let waits = match &keyring {
        _ if context.heads()?.sealed => return Ok(heeded),
        Some(keyring) if sealing.has_opened(keyring) => {
            sealing.look_at_key_file(keyring, false);
            return Ok(heeded);
        }
        Some(keyring) => sealing.may_unlock(keyring),
        // A member whose state is empty: what its log holds counts only once a quorum has said so.
        None => context.consensus().initialized(),
    };
    if waits {
        sealing.await_quorum();
        if let Err(error) = context.read(false).await {
            tracing::debug!(%error, "no quorum confirms that the cluster is not sealed");
            return Ok(sealing.stay_unconfirmed(keyring.as_ref()));
        }
    }
    unlock_confirmed(context, sealing)
}

/// Looks whether the file of the root key would unseal this node at its next start, if it has one: `Sealing::trouble` says why not.
///
/// # Errors
/// If the local store fails.
pub fn check_key_file(context: &Context, sealing: &Sealing) -> Result<(), ServiceError> {
    let keyring = query::keyring(context.consensus().view())?;
    if let Some(keyring) = keyring.filter(|keyring| sealing.has_opened(keyring)) {
        sealing.look_at_key_file(&keyring, true);
    }
    Ok(())
}

/// Unlocks the keyring by the state as it is now, which may be another one than before the quorum was asked.
fn unlock_confirmed(context: &Context, sealing: &Sealing) -> Result<Change, ServiceError> {
    // In this order: a seal that comes in between is seen the next time, and forgets what this opened.
    let mark = SealMark::from(&context.heads()?);
    let keyring = query::keyring(context.consensus().view())?;
    let change = match (sealing.heed(mark), keyring) {
        (Change::None, Some(keyring)) => sealing.unlock(&keyring, mark),
        (heeded, _) => heeded,
    };
    context.consensus().set_unsealed(sealing.lacks_keys_because().is_none());
    Ok(change)
}
