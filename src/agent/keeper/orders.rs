//! Orders that the keeper gets between its rounds.

use holdfast_core::domain::VolumeId;
use holdfast_proto::v1;

use super::{Keeper, KeeperError, Unlocks};
use crate::courier::{Obstacle, Servers};
use crate::ledger::Cause;
use crate::spool::SpoolError;
use crate::volume::VolumeProvider;

impl<P, S, U> Keeper<P, S, U>
where
    P: VolumeProvider + 'static,
    S: Servers + Sync,
    U: Unlocks,
{
    /// What was in the way when the last round delivered; `None` if nothing waits for a server.
    pub const fn obstacle(&self) -> Option<&Obstacle> {
        self.obstacle.as_ref()
    }

    /// Whether the servers took the last report that they have answered, and why not; `None` if there was none since the start.
    pub fn report_taken(&self) -> Option<Result<(), &str>> {
        self.report.as_ref().map(|taken| taken.as_ref().copied().map_err(String::as_str))
    }

    /// Spools a compliance report, in the place of one that waits. The next round delivers it.
    ///
    /// # Errors
    /// If the disk doesn't take it.
    pub fn put_report(&mut self, report: v1::ReportComplianceRequest) -> Result<(), SpoolError> {
        self.parts.spool.put_report(report, self.parts.clock.now()).map(drop)
    }

    /// Has the key of a volume replaced by a new one in the next round. Says whether anything is known of the volume.
    ///
    /// # Errors
    /// If the disk doesn't take the order.
    pub fn order_rotation(&mut self, volume: VolumeId) -> Result<bool, KeeperError> {
        let Some(mut record) = self.parts.ledger.get(volume).cloned() else { return Ok(false) };
        record.order_rotation(Cause::Person, self.parts.clock.now());
        self.parts.ledger.put(record)?;
        self.try_again();
        Ok(true)
    }

    /// Has the next round prove the keys of all volumes, however short ago that was done.
    pub fn order_proof(&mut self) {
        self.proof_due = self.parts.ledger.records().map(|record| record.volume).collect();
        self.try_again();
    }

    /// Has the next round go on with encryptions that have failed, however short ago: a person has done something about it.
    pub fn try_again(&mut self) {
        self.not_opened.clear();
        self.encryptions.try_again();
    }
}
