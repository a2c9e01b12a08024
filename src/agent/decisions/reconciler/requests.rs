//! Requests that the reconciler receives between rounds.

use holdfast_core::domain::VolumeId;
use holdfast_proto::v1;

use super::encrypting::has_elapsed;
use super::{ReconcileError, Reconciler, UnlockProvider};
use crate::servers::uploader::{DeliveryError, Servers};
use crate::state::spool::SpoolError;
use crate::volume::VolumeProvider;
use crate::volume::store::{RotationCause, VolumeRecord};

impl<P, S, U> Reconciler<P, S, U>
where
    P: VolumeProvider + 'static,
    S: Servers + Sync,
    U: UnlockProvider,
{
    /// Returns the delivery error of the last round; `None` if nothing is pending.
    pub const fn delivery_error(&self) -> Option<&DeliveryError> {
        self.delivery_error.as_ref()
    }

    /// Returns the outcome of the last report that the servers responded to; `None` if there has
    /// been none since startup.
    pub fn last_report_outcome(&self) -> Option<Result<(), &str>> {
        self.report.as_ref().map(|outcome| outcome.as_ref().copied().map_err(String::as_str))
    }

    /// Returns the time until which a volume's disclosed key is kept so that the user can set a new
    /// passphrase, in milliseconds since the Unix epoch. Returns `None` if no rotation is deferred,
    /// or if a rotation is already due for another reason.
    pub fn deferred_until(&self, record: &VolumeRecord) -> Option<u64> {
        if record.is_rotation_due() {
            return None;
        }

        let key = record.verification.as_ref()?.protector;
        self.parts.servers.deferrals().until_ms(record.volume, key)
    }

    /// Requests a rotation if the volume's key has reached its maximum age. Call this only while
    /// handling the response to a report: without that response, the agent does not know whether
    /// the key was disclosed to a user who still depends on it.
    pub(super) fn request_rotation_by_age(
        &mut self,
        volume: VolumeId,
    ) -> Result<(), ReconcileError> {
        let Some(mut record) = self.parts.volume_store.get(volume).cloned() else { return Ok(()) };

        let now = self.parts.clock.now();
        if let Some(max_age) = self.options.rotate_after
            && let Some(escrowed_at_ms) = record.escrowed_at_ms
            && has_elapsed(escrowed_at_ms, max_age, now)
            && self.deferred_until(&record).is_none()
        {
            record.request_rotation(RotationCause::Age, now);
            self.parts.volume_store.put(record)?;
        }

        Ok(())
    }

    /// Spools a compliance report, replacing any pending one. The next round delivers it.
    pub fn put_report(&mut self, report: v1::ReportComplianceRequest) -> Result<(), SpoolError> {
        self.parts.spool.put_report(report, self.parts.clock.now())?;
        Ok(())
    }

    /// Requests a rotation of the volume's key in the next round. Returns false if the volume is
    /// unknown.
    pub fn request_rotation(&mut self, volume: VolumeId) -> Result<bool, ReconcileError> {
        let Some(mut record) = self.parts.volume_store.get(volume).cloned() else {
            return Ok(false);
        };

        record.request_rotation(RotationCause::Person, self.parts.clock.now());
        self.parts.volume_store.put(record)?;

        self.try_again();
        Ok(true)
    }

    /// Makes the next round verify the keys of all volumes, however recent the last verification
    /// is.
    pub fn request_verification(&mut self) {
        self.verification_due =
            self.parts.volume_store.records().map(|record| record.volume).collect();
        self.try_again();
    }

    /// Makes the next round retry failed encryptions immediately, because a user has intervened.
    pub fn try_again(&mut self) {
        self.wrong_secret.clear();
        self.encryptions.try_again();
        self.enforcement.pin_refusals.clear();
    }
}
