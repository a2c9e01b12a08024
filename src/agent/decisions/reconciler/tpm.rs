//! Replaces stale TPM enrolments, and only on request: a changed PCR can be an attack.
//!
//! A request contains a digest of the stale slots and of the boot state. Any later change,
//! including the repair itself, alters that digest, so a request applies only once and only to the
//! state for which it was made.

use holdfast_core::crypto::Secret;
use holdfast_core::domain::VolumeId;

use super::{ReconcileError, Reconciler, UnlockProvider, WaitReason};
use crate::servers::uploader::Servers;
use crate::state::unlock_changes::Author;
use crate::volume::{Change, ProtectorType, Volume, VolumeProvider};

/// The digests for which a new TPM enrolment is requested.
#[derive(Debug, Default)]
pub(super) struct TpmRequests {
    /// The orders in the response to the last report.
    pub(super) ordered: Vec<u64>,
    /// The requests of `protect --tpm2`.
    local: Vec<u64>,
}

fn needs_pin(volume: &Volume) -> bool {
    volume
        .protectors
        .iter()
        .filter_map(|protector| protector.kind.tpm_repair())
        .any(|repair| repair.needs_pin)
}

impl<P, S, U> Reconciler<P, S, U>
where
    P: VolumeProvider + 'static,
    S: Servers + Sync,
    U: UnlockProvider,
{
    /// Makes the next round replace the TPM enrolments of a volume that are stale now.
    pub fn request_tpm_repair(&mut self, volume: &Volume) {
        if let Some(digest) = volume.stale_tpm_digest() {
            self.tpm_requests.local.push(digest);
        }
    }

    /// Returns the digest for which a repair is requested, or the reason to refuse that request;
    /// `None` if there is no request.
    fn tpm_request(&self, volume: &Volume, id: VolumeId) -> Option<Result<u64, &'static str>> {
        let digest = volume.stale_tpm_digest()?;
        let is_local = self.tpm_requests.local.contains(&digest);
        if !is_local && !self.tpm_requests.ordered.contains(&digest) {
            return None;
        }

        let history = self.record(id, None).tpm;
        match history.find_objection(volume, self.options.has_secure_boot, is_local) {
            Some(objection) => Some(Err(objection)),
            None => Some(Ok(digest)),
        }
    }

    /// Returns true if a requested repair can be made without the user.
    pub(super) fn is_tpm_repair_due(&self, volume: &Volume, id: VolumeId) -> bool {
        matches!(self.tpm_request(volume, id), Some(Ok(_))) && !needs_pin(volume)
    }

    /// Returns what a volume without other work is waiting for because of its TPM enrolments.
    pub(super) fn tpm_wait_reason(&self, volume: &Volume, id: VolumeId) -> WaitReason {
        let has_stale_enrolment = volume
            .protectors
            .iter()
            .any(|protector| matches!(protector.kind, ProtectorType::StaleTpm(_)));
        match self.tpm_request(volume, id) {
            Some(Ok(_)) if self.parts.unlocks.availability(volume, id).can_unlock => {
                WaitReason::Pin
            }
            Some(Ok(_)) => WaitReason::after(&ReconcileError::NoSecret),
            Some(Err(objection)) => WaitReason::Tpm(objection.to_owned()),
            // The servers decide whether an enrolment that cannot be tested needs attention.
            None if !has_stale_enrolment => WaitReason::Nothing,
            None => volume.tpm_finding().map_or(WaitReason::Nothing, WaitReason::Tpm),
        }
    }

    /// Makes a requested repair that needs no PIN.
    pub(super) async fn repair_tpm(
        &mut self,
        volume: &Volume,
        id: VolumeId,
    ) -> Result<(), ReconcileError> {
        let is_local = volume
            .stale_tpm_digest()
            .is_some_and(|digest| self.tpm_requests.local.contains(&digest));
        let author = if is_local { Author::administrator() } else { Author::Agent };

        self.begin_unlock_change(volume, Change::RequestedUnlockMethod, author).await?;
        let result = self.replace_stale_tpm(volume, id, None).await;
        self.finish_unlock_change(&volume.path).await;
        result
    }

    /// Replaces the stale enrolments for which a repair is requested, and consumes the request.
    pub(super) async fn replace_stale_tpm(
        &mut self,
        volume: &Volume,
        id: VolumeId,
        pin: Option<&Secret>,
    ) -> Result<(), ReconcileError> {
        let Some(Ok(digest)) = self.tpm_request(volume, id) else {
            let path = volume.path.clone();
            let state = "not waiting for a new TPM enrolment";
            return Err(crate::VolumeError::WrongState { path, is: state }.into());
        };

        let unlock = self.unlock_secret(volume, id).await?;
        self.parts.provider.repair_tpm(&volume.path, &unlock, digest, pin).await?;

        self.tpm_requests.local.retain(|requested| *requested != digest);
        self.tpm_requests.ordered.retain(|requested| *requested != digest);
        tracing::info!(path = %volume.path.display(), "replaced a stale TPM enrolment");
        Ok(())
    }
}
