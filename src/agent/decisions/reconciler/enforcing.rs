//! Enforces the policy on volumes that the operating system encrypts, once their key is escrowed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_client::console::time;
use holdfast_core::crypto::Secret;
use holdfast_core::domain::{RecoveryKey, Requirement, Timestamp, VolumeId, VolumeKind};

use super::encrypting::has_elapsed;
use super::{ReconcileError, Reconciler, UnlockProvider, VolumeReport, WaitReason};
use crate::VolumeError;
use crate::servers::uploader::Servers;
use crate::state::spool::EscrowedKey;
use crate::state::unlock_changes::Author;
use crate::volume::store::{RotationCause, VolumeRecord};
use crate::volume::{Demands, Enforcement, Volume, VolumeProvider, VolumeState};

/// Time for which no user is asked for a PIN after Windows has refused to add one.
const PIN_RETRY_DELAY: Duration = Duration::from_secs(24 * 3600);

/// A refusal by Windows to add a PIN.
pub(super) struct PinRefusal {
    reason: WaitReason,
    at: Timestamp,
}

/// The reconciler's memory between attempts to enforce the policy.
#[derive(Default)]
pub(super) struct EnforcementState {
    /// The volumes that no administrator of the machine has named.
    unrequested: Vec<PathBuf>,
    /// The last refusal by Windows for each volume. It is kept because a report is sent before the
    /// next attempt, and that report must still contain the refusal.
    refusals: BTreeMap<VolumeId, WaitReason>,
    /// Windows' refusals to add a PIN, with their time.
    pub(super) pin_refusals: BTreeMap<VolumeId, PinRefusal>,
}

const fn is_protected(volume: &Volume) -> bool {
    matches!(volume.state, VolumeState::Protected | VolumeState::Locked)
}

impl<P, S, U> Reconciler<P, S, U>
where
    P: VolumeProvider + 'static,
    S: Servers + Sync,
    U: UnlockProvider,
{
    /// Sets the volumes that are encrypted only if and when the policy requires it.
    pub fn set_unrequested(&mut self, paths: Vec<PathBuf>) {
        self.enforcement.unrequested = paths;
    }

    /// Returns the end of the device's grace period by the local clock; `None` if it has ended.
    pub fn grace_ends(&self) -> Option<Timestamp> {
        let ends = self.parts.servers.policy()?.grace_ends;
        (ends > self.parts.clock.now()).then_some(ends)
    }

    pub(super) fn demands(&self, volume: &Volume, id: VolumeId) -> Demands {
        let record = self.record(id, None);
        let rules = self.parts.servers.policy().map(|policy| policy.rules);
        let is_reporting = self.postpones_encryption || self.parts.spool.report().is_some();
        let is_exempt =
            self.parts.servers.exemptions().exempt_id(self.device.id, volume, id).is_some();

        Demands {
            is_current: rules.is_some() && !is_reporting,
            rules: rules.unwrap_or_default(),
            grace_ends: self.grace_ends(),
            // A provider that enforces no policy manages an unencrypted volume only on request.
            is_requested: !P::ENFORCES_POLICY
                || !self.enforcement.unrequested.contains(&volume.path),
            other_owner: self.other_owner(volume),
            is_removable: volume.kind == VolumeKind::RemovableData,
            is_exempt,
            is_key_disclosed: self.deferred_until(&record).is_some(),
            history: record.protection,
            now: self.parts.clock.now(),
        }
    }

    /// Returns true if the volume needs a new key in order to escrow a key package. The current key
    /// was escrowed before the encryption, when no key package existed.
    pub(super) fn needs_key_package(&self, volume: &Volume, record: &VolumeRecord) -> bool {
        if !matches!(volume.state, VolumeState::Protected | VolumeState::Suspended)
            || record.version_without_package != Some(record.known)
        {
            return false;
        }

        let Demands { rules, is_current, is_key_disclosed, .. } =
            self.demands(volume, record.volume);
        is_current && !is_key_disclosed && rules.escrow_key_packages != Some(false)
    }

    fn grace_period(&self) -> WaitReason {
        let ends = time(self.grace_ends().unwrap_or_default().as_millis());
        WaitReason::Policy(format!("its encryption starts when the grace period ends at {ends}"))
    }

    /// Returns why a volume that has never been protected gets no key and stays as it is.
    pub(super) fn reason_to_leave(&self, volume: &Volume, id: VolumeId) -> Option<WaitReason> {
        let demands = self.demands(volume, id);
        let is_blocked = match &volume.state {
            VolumeState::Plain { blocker } => blocker.is_some(),
            VolumeState::Suspended if !demands.history.was_protected() => false,
            _ => return None,
        };

        if demands.is_exempt {
            return Some(WaitReason::ExemptionEnd);
        }

        let policy_wait_reason = |reason: &str| Some(WaitReason::Policy(reason.to_owned()));
        match demands.rules.encryption(volume.kind) {
            Some(Requirement::Forbidden) => {
                return policy_wait_reason("the policy forbids its encryption");
            }
            None if !demands.is_requested => {
                return policy_wait_reason("the policy does not require its encryption");
            }
            _ => {}
        }

        if is_blocked && demands.may_postpone() {
            return Some(self.grace_period());
        }
        None
    }

    /// Returns the volume's key if it is verified, is the servers' newest, and has a receipt.
    pub(super) fn escrowed_key(&self, id: VolumeId) -> Result<Option<EscrowedKey>, ReconcileError> {
        let record = self.record(id, None);
        let Some(key) = self.parts.spool.escrowed_key(id, record.known())? else { return Ok(None) };
        let Some(verification) = &record.verification else { return Ok(None) };

        let is_verified = verification.protector == key.protector();
        let is_newest = record.receipt == Some(key.protector());
        Ok((is_verified && is_newest).then_some(key))
    }

    /// Enforces the policy on a volume whose key needs no further step, and returns its report.
    pub(super) async fn enforce(
        &mut self,
        volume: &Volume,
        id: VolumeId,
    ) -> Result<VolumeReport, ReconcileError> {
        self.wipe_secrets(volume, id);

        let waiting = match self.handle_foreign_keys_and_enforce(volume, id).await {
            Ok(waiting) => waiting,
            Err(error) if error.is_volume_specific() => WaitReason::after(&error),
            Err(error) => return Err(error),
        };

        if matches!(waiting, WaitReason::Refused { .. }) {
            self.enforcement.refusals.insert(id, waiting.clone());
        } else {
            self.enforcement.refusals.remove(&id);
        }

        // The agent can only just have changed the unlock methods of a volume that was unprotected
        // or lacked a regular unlock method. Any other change has an unknown author.
        let may_have_changed = !is_protected(volume) || volume.lacks_regular_unlock();
        let volume_after = match self.parts.provider.inspect(&volume.path).await {
            Ok(volume_after) => volume_after,
            Err(error) => return Ok(self.last_known_report(&volume.path, &error)),
        };

        let mut record = self.record(id, None);
        record.protection.observe(&volume_after, self.parts.clock.now());
        let author = if may_have_changed { Author::Agent } else { Author::Unknown };
        record.observe_unlock_methods(&volume_after, author, self.parts.clock.now());
        self.parts.volume_store.put(record)?;

        Ok(match (&volume.state, waiting) {
            // Report the state from before this step, even if the encryption has just ended. The
            // next poll then adds the key package before the volume is reported as protected.
            (
                VolumeState::Encrypting(progress),
                WaitReason::Nothing | WaitReason::Encryption { .. },
            ) => self.report(volume, id, (*progress).into()),
            (_, waiting) => self.report(&volume_after, id, waiting),
        })
    }

    /// Escrows and removes foreign keys, then enforces the policy even if that has failed. The
    /// outcome for the foreign keys is returned only if the enforcement has nothing to report.
    async fn handle_foreign_keys_and_enforce(
        &mut self,
        volume: &Volume,
        id: VolumeId,
    ) -> Result<WaitReason, ReconcileError> {
        let foreign_outcome = match self.escrow_foreign_keys(volume, id).await {
            Ok(()) => self.remove_foreign_keys(volume, id).await,
            Err(error) => Err(error),
        };

        match self.enforce_once(volume, id).await? {
            WaitReason::Nothing => foreign_outcome,
            more_urgent => Ok(more_urgent),
        }
    }

    async fn enforce_once(
        &mut self,
        volume: &Volume,
        id: VolumeId,
    ) -> Result<WaitReason, ReconcileError> {
        let demands = self.demands(volume, id);
        let now = demands.now;

        let Some(key) = self.escrowed_key(id)? else {
            let mut record = self.record(id, None);
            record.request_rotation(RotationCause::Person, now);
            self.parts.volume_store.put(record)?;
            let reason = "the receipt for its key is missing or damaged, so it gets a new key";
            return Ok(WaitReason::Retry(reason.to_owned()));
        };

        let enforcement = self.parts.provider.enforce(&volume.path, key, demands).await?;
        Ok(match enforcement {
            Enforcement::Done => WaitReason::Nothing,
            Enforcement::Encrypting(progress) => progress.into(),
            Enforcement::Pin => match self.enforcement.pin_refusals.get(&id) {
                Some(refusal) if !has_elapsed(refusal.at.as_millis(), PIN_RETRY_DELAY, now) => {
                    refusal.reason.clone()
                }
                _ => WaitReason::Pin,
            },
            Enforcement::GracePeriod => self.grace_period(),
            Enforcement::Report => {
                self.enforcement.refusals.get(&id).cloned().unwrap_or(WaitReason::Report)
            }
            Enforcement::Blocked(reason) => WaitReason::Volume(reason),
        })
    }

    /// Adds the startup PIN that a user has chosen. The next round turns protection on, and
    /// replaces a disclosed key whose rotation was waiting for the PIN. Changing an existing PIN
    /// requires a recovery key of the volume in `typed_key`.
    ///
    /// # Errors
    /// Fails if the volume is not waiting for a PIN, the PIN is invalid, or Windows refuses it.
    pub async fn set_pin(
        &mut self,
        path: &Path,
        pin: Secret,
        typed_key: Option<RecoveryKey>,
    ) -> Result<(), ReconcileError> {
        let volume = self.parts.provider.inspect(path).await?;
        let id = self.id_of(&volume);
        if !P::ENFORCES_POLICY {
            return self.replace_stale_tpm(&volume, id, Some(&pin)).await;
        }

        let Some(key) = self.escrowed_key(id)? else {
            let state = "waiting for the escrow of its recovery key";
            return Err(VolumeError::WrongState { path: path.to_owned(), is: state }.into());
        };

        let demands = self.demands(&volume, id);
        if let Err(error) = self.parts.provider.set_pin(path, key, demands, pin, typed_key).await {
            let error = error.into();
            if let reason @ WaitReason::Refused { .. } = WaitReason::after(&error) {
                let refusal = PinRefusal { reason, at: self.parts.clock.now() };
                self.enforcement.pin_refusals.insert(id, refusal);
            }
            return Err(error);
        }

        tracing::info!(path = %path.display(), "a user has set the startup PIN");

        let mut record = self.record(id, None);
        if volume.asks_for_pin() && self.deferred_until(&record).is_some() {
            record.unlock_methods.note_changed_pin();
            record.request_rotation(RotationCause::Servers, self.parts.clock.now());
        } else {
            record.protection.end_suspension();
        }

        self.parts.volume_store.put(record)?;
        Ok(())
    }
}
