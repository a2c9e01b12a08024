//! Request deduplication: remembers requests so that retries are recognised.
//!
//! An accepted request is remembered, separately for each actor. Rejected commands are not
//! remembered, so that rejections cannot evict accepted requests. Only the newest requests are
//! kept, so a late retry counts as a new request. An identical escrow is idempotent even then (see
//! the escrow rule). A late retry of a disclosure is a new disclosure, with its own quota charge
//! and audit record.

use holdfast_core::bug_injection::{self, InjectedBug};

use super::{Batch, Context, RuleResult};
use crate::records::{RememberedResponse, RequestRecord, keys};
use crate::{Digest, Rejection, StoreError, Table, codec};

impl Batch<'_> {
    /// Returns the remembered request that this command repeats, or `None` if the command is new.
    /// Rejects a request id that the actor has used with a different body.
    pub(super) fn earlier_request(
        &mut self,
        context: &Context<'_>,
    ) -> RuleResult<Option<RequestRecord>> {
        let command = context.command;
        if bug_injection::is(InjectedBug::RepeatsForgotten) {
            return Ok(None);
        }

        let Some(sequence) = self.requests.sequence(&command.actor, command.request_id) else {
            return Ok(None);
        };
        let request = self.request(sequence)?;
        if request.body_digest == context.body_digest {
            Ok(Some(request))
        } else {
            Err(Rejection::RequestIdReused.into())
        }
    }

    /// Returns true if the actor's request id is remembered, regardless of the body.
    pub(super) fn is_remembered(&self, context: &Context<'_>) -> bool {
        let command = context.command;
        self.requests.sequence(&command.actor, command.request_id).is_some()
    }

    /// Remembers an accepted request so that a retry is recognised, and evicts the oldest requests
    /// beyond the limit.
    pub(super) fn remember(
        &mut self,
        context: &Context<'_>,
        answer: RememberedResponse,
    ) -> Result<(), StoreError> {
        // A released command was already remembered when it was held. A dry run must not remember
        // anything, because its changes to the in-memory index could not be undone.
        if context.is_released || context.is_dry_run {
            return Ok(());
        }

        let command = context.command;
        let request = RequestRecord {
            actor: command.actor.clone(),
            request_id: command.request_id,
            body_digest: context.body_digest,
            time: self.meta.time,
            answer,
        };

        let sequence = self.meta.requests.end;
        let key = keys::sequence(sequence);
        let value = codec::encode(&request);
        let digest = Digest::of_record(Table::Requests, &key, &value);
        self.txn.insert(Table::Requests, key, value);
        self.requests.push(sequence, request, digest);
        self.meta.requests.end = sequence + 1;

        while self.meta.requests.end - self.meta.requests.start > self.max_remembered_requests {
            self.evict_request(self.meta.requests.start)?;
            self.meta.requests.start += 1;
        }
        Ok(())
    }

    fn evict_request(&mut self, sequence: u64) -> Result<(), StoreError> {
        let digest = self.requests.pop().ok_or_else(|| missing_request_error(sequence))?;
        self.txn.remove_known(Table::Requests, keys::sequence(sequence), digest);
        Ok(())
    }

    /// Returns the remembered request with this sequence number, which the state metadata or the
    /// index lists. A missing record is corruption.
    fn request(&mut self, sequence: u64) -> Result<RequestRecord, StoreError> {
        self.txn
            .record(Table::Requests, &keys::sequence(sequence))?
            .ok_or_else(|| missing_request_error(sequence))
    }
}

fn missing_request_error(sequence: u64) -> StoreError {
    let problem = format!("request {sequence} is missing");
    StoreError::Corrupt { table: Table::Requests, problem }
}
