//! Readiness checks: whether this node could serve a disclosure now, without performing one.

use std::time::Duration;

use holdfast_replication::raft::RaftError;

use crate::{Context, Sealing, ServiceError};

/// How long a readiness probe waits for the quorum and for the local apply. It outlasts a normal
/// election.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

impl Context {
    /// Checks that a quorum responds and that this node has applied what the quorum has committed.
    ///
    /// A follower with a hung disk still receives heartbeats, so only a linearizable read shows
    /// that it has stopped applying entries.
    ///
    /// # Errors
    /// Fails if the read fails or takes longer than one second, plus the allowance for distance.
    pub async fn check_caught_up(&self) -> Result<(), ServiceError> {
        self.check_fresh()?;

        let timeout = self.consensus().extend_for_distance(PROBE_TIMEOUT);
        tokio::time::timeout(timeout, self.read_barrier())
            .await
            .map_err(|_| RaftError::NoLeader)??;
        Ok(())
    }

    /// Checks that this node can commit the audit record of a disclosure and decrypt the key.
    pub async fn check_can_disclose(&self, sealing: &Sealing) -> Result<(), ServiceError> {
        self.check_local_disclosure(sealing)?;
        self.check_caught_up().await?;
        self.refuse_sealed()
    }

    /// Checks the conditions of a disclosure that need neither a quorum nor the disk.
    pub fn check_local_disclosure(&self, sealing: &Sealing) -> Result<(), ServiceError> {
        self.consensus().check_running()?;
        if let Some(reason) = sealing.lacks_keys_because() {
            return Err(ServiceError::Sealed(reason));
        }
        self.check_chain()?;

        match self.consensus().write_refusal() {
            Some(refusal) => Err(RaftError::Refused(refusal).into()),
            None => Ok(()),
        }
    }
}
