//! Check-ins: reports that nothing has changed. No user waits for one, so a server collects them
//! and proposes them together, which saves a Raft round and an fsync for each.

use std::sync::{Arc, Weak};
use std::time::Duration;

use holdfast_auth::Permit;
use holdfast_core::domain::{DeviceId, limits};
use holdfast_replication::raft::RaftError;
use holdfast_state::{Accepted, CheckIn, CommandBody, query};
use tokio::sync::oneshot;

use super::may_start_encryption;
use crate::context::{CheckInResult, StoredCheckIn, WaitingCheckIn, new_request_id};
use crate::proposing::ProposalResult;
use crate::proposing::rate_limit::RateLimitKey;
use crate::{Context, ReportResponse, ServiceError};

/// Time for which the first check-in of a batch waits for further ones.
pub(crate) const CHECK_IN_DELAY: Duration = Duration::from_millis(300);

impl Context {
    /// Stores that the last report of `device` is still accurate, and returns what the agent should
    /// do next. `digest` is the digest from the device's last response. Returns `None` if the
    /// device has to send a full report instead. If the check-in was refused, the response to that
    /// report gives the reason.
    pub async fn check_in(
        self: &Arc<Self>,
        permit: &Permit,
        device: DeviceId,
        digest: u64,
    ) -> Result<Option<ReportResponse>, ServiceError> {
        // The state machine checks the digest again and has the last word. Checking here lets a
        // device with an outdated digest skip the wait for the batch, so that a rotation after a
        // disclosure is not delayed.
        let record = query::device(self.consensus().state_store(), device)?;
        let Some(record) = record.filter(|record| record.digest() == digest) else {
            return Ok(None);
        };

        let Ok(reservation) = self.report_limiter.reserve_uncounted(RateLimitKey::Device(device))
        else {
            return Ok(None);
        };

        let may_encrypt = record
            .volumes
            .iter()
            .filter(|volume| !volume.gone)
            .filter_map(|volume| volume.compliance.as_ref())
            .any(|(volume, _)| may_start_encryption(volume));

        let certificate = permit.caller().certificate();
        let address = permit.caller().address();
        let check_in = CheckIn { device, digest, certificate, address };
        let result =
            self.enqueue_check_in(check_in).await.unwrap_or(Err(RaftError::OutcomeUnknown));

        let StoredCheckIn { accepted, position } = match result {
            Ok(Some(stored)) => stored,
            Ok(None) => return Ok(None),
            // The check-in may have been stored, so the rate limit is not refunded.
            Err(error @ RaftError::OutcomeUnknown) => return Err(error.into()),
            Err(error) => {
                reservation.refund();
                return Err(error.into());
            }
        };

        let response =
            self.report_response(permit, device, may_encrypt, accepted, position).await?;
        Ok(Some(response))
    }

    /// Adds a check-in to the next batch, and returns the channel for its result.
    fn enqueue_check_in(self: &Arc<Self>, check_in: CheckIn) -> oneshot::Receiver<CheckInResult> {
        let (sender, result) = oneshot::channel();
        let mut waiting = self.check_ins.lock();
        if waiting.is_empty() {
            // A separate task, so that the batch does not depend on a call that may be cancelled.
            tokio::spawn(propose_after_delay(Arc::downgrade(self)));
        }
        waiting.push(WaitingCheckIn { check_in, sender });

        result
    }

    /// Proposes one log entry with these check-ins, and sends each of them its result.
    async fn propose_check_ins(&self, batch: Vec<WaitingCheckIn>) {
        let (check_ins, senders): (Vec<_>, Vec<_>) =
            batch.into_iter().map(|waiting| (waiting.check_in, waiting.sender)).unzip();
        let body = CommandBody::CheckIns(check_ins);
        let answer = self.propose_as(self.node_proposer(), new_request_id(), body).await;

        let results: Vec<CheckInResult> = match answer {
            Ok(ProposalResult { accepted: Accepted::CheckedIn(results), position, .. }) => results
                .into_iter()
                .map(|accepted| match accepted {
                    Accepted::Nothing => Ok(None),
                    accepted => Ok(Some(StoredCheckIn { accepted, position })),
                })
                .collect(),
            Err(ServiceError::Raft(error)) => senders.iter().map(|_| Err(error.clone())).collect(),
            // The state machine has already audited its rejection of this node's command, so no
            // error is passed on.
            Ok(_) | Err(_) => Vec::new(),
        };

        let mut results = results.into_iter();
        for sender in senders {
            // A device without a result has to send a full report.
            let result = results.next().unwrap_or(Ok(None));
            // Sending fails only if the call was cancelled, and then nobody needs the result.
            drop(sender.send(result));
        }
    }
}

/// Waits for [`CHECK_IN_DELAY`], and then proposes all check-ins that have arrived.
async fn propose_after_delay(context: Weak<Context>) {
    tokio::time::sleep(CHECK_IN_DELAY).await;
    let Some(context) = context.upgrade() else { return };

    let mut waiting = std::mem::take(&mut *context.check_ins.lock());
    let mut proposals = Vec::new();
    while !waiting.is_empty() {
        let batch = waiting.split_off(waiting.len().saturating_sub(limits::MAX_CHECK_INS));
        proposals.push(context.propose_check_ins(batch));
    }

    futures::future::join_all(proposals).await;
}
