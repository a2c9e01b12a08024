//! Applies what a repeated import states about keys that are already stored.

use std::collections::BTreeSet;

use holdfast_auth::Permit;
use holdfast_state::query::{self, ImportDifference};
use holdfast_state::{CommandBody, ImportAmendment};

use crate::context::new_request_id;
use crate::{EscrowService, ServiceError};

/// Maximum number of amendments in one log entry, each of which rewrites two records and their
/// search index. Other clients wait while an entry is applied.
const MAX_ENTRY_AMENDMENTS: usize = 50;

/// What an import may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImportMode {
    /// Nothing is changed.
    DryRun,
    /// Only the keys that need no comparison are stored, which a sealed server can do.
    NewOnly,
    /// New keys are stored, and stored keys get the values that they lack.
    Fill,
    /// As with `Fill`, and the import's values also replace stored ones.
    Correct,
}

/// What has become of a value of an import that was not stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resolution {
    /// The value was missing and is now stored, or would be in a dry run.
    Filled,
    /// The stored value is kept.
    Kept,
    /// The stored value is replaced.
    Corrected,
    /// The correction is the pending change with this number.
    Pending(u64),
}

/// The amendment of one stored key, and its progress.
pub(super) struct Amendment {
    /// The key's position in the request.
    pub(super) index: usize,
    pub(super) values: ImportAmendment,
    /// The differences that remain in the state.
    open: Vec<ImportDifference>,
    /// The differences that this call has dealt with.
    pub(super) resolved: Vec<(ImportDifference, Resolution)>,
    pending_change: Option<u64>,
}

impl Amendment {
    pub(super) const fn new(index: usize, values: ImportAmendment) -> Self {
        Self { index, values, open: Vec::new(), resolved: Vec::new(), pending_change: None }
    }
}

impl EscrowService {
    /// Applies amendments as far as `mode` allows. The resolutions are read back from the state,
    /// because a concurrent change can make an amendment void.
    pub(super) async fn amend(
        &self,
        permit: &Permit,
        amendments: &mut [Amendment],
        mode: ImportMode,
    ) -> Result<(), ServiceError> {
        for part in amendments.chunks_mut(MAX_ENTRY_AMENDMENTS) {
            self.read_differences(part, Resolution::Kept).await?;

            let fillable = part
                .iter()
                .filter(|amendment| amendment.open.iter().any(|difference| difference.is_fillable));
            let keys: Vec<_> = fillable.map(|amendment| amendment.values.clone()).collect();
            if mode != ImportMode::DryRun && !keys.is_empty() {
                self.propose_amendments(permit, keys, false).await?;
                self.read_differences(part, Resolution::Filled).await?;
            }

            if mode == ImportMode::Correct {
                self.correct(permit, part).await?;
                self.read_differences(part, Resolution::Corrected).await?;
            }
        }

        for amendment in amendments {
            for difference in amendment.open.drain(..) {
                let resolution = match mode == ImportMode::DryRun && difference.is_fillable {
                    true => Resolution::Filled,
                    false => amendment.pending_change.map_or(Resolution::Kept, Resolution::Pending),
                };
                amendment.resolved.push((difference, resolution));
            }
        }

        Ok(())
    }

    /// Proposes the corrections of restricted devices apart from the others, so that only they wait
    /// for a second administrator.
    async fn correct(
        &self,
        permit: &Permit,
        amendments: &mut [Amendment],
    ) -> Result<(), ServiceError> {
        let open: Vec<_> =
            amendments.iter_mut().filter(|amendment| !amendment.open.is_empty()).collect();
        let devices = |amendment: &Amendment| [amendment.values.holder, amendment.values.device];
        let concerned: BTreeSet<_> = open.iter().flat_map(|amendment| devices(amendment)).collect();
        let restricted = self.context.scan(move |view| {
            let mut restricted = BTreeSet::new();
            for id in concerned {
                if query::is_device_restricted(view, id)? {
                    restricted.insert(id);
                }
            }
            Ok(restricted)
        });
        let restricted = restricted.await?;

        let (guarded, free): (Vec<_>, Vec<_>) = open
            .into_iter()
            .partition(|amendment| devices(amendment).iter().any(|id| restricted.contains(id)));
        for group in [free, guarded] {
            if group.is_empty() {
                continue;
            }

            // A ciphertext in a pending change would miss the re-encryption of the stored keys.
            let keys: Vec<_> = group
                .iter()
                .map(|amendment| ImportAmendment { package: None, ..amendment.values.clone() })
                .collect();
            match self.propose_amendments(permit, keys, true).await {
                Err(ServiceError::ChangePending(held)) => {
                    group
                        .into_iter()
                        .for_each(|amendment| amendment.pending_change = Some(held.id));
                }
                result => result?,
            }
        }

        Ok(())
    }

    async fn propose_amendments(
        &self,
        permit: &Permit,
        keys: Vec<ImportAmendment>,
        correct: bool,
    ) -> Result<(), ServiceError> {
        // Like the entries with new keys, only one at a time may delay other clients.
        let _turn = self.import_throttle.lock().await;
        let body = CommandBody::AmendImports { keys, correct };
        let done = self.context.change(permit, new_request_id(), body).await?;
        self.context.wait_applied(done.position).await
    }

    /// Reads the remaining differences. Those that have disappeared get the resolution `gone`.
    async fn read_differences(
        &self,
        amendments: &mut [Amendment],
        gone: Resolution,
    ) -> Result<(), ServiceError> {
        let values: Vec<_> = amendments.iter().map(|amendment| amendment.values.clone()).collect();
        let read = self.context.scan(move |view| {
            values.iter().map(|amendment| query::import_differences(view, amendment)).collect()
        });
        let read: Vec<_> = read.await?;

        for (amendment, (holder, open)) in amendments.iter_mut().zip(read) {
            amendment.open.retain(|before| open.iter().all(|now| now.field != before.field));
            let before = std::mem::replace(&mut amendment.open, open);
            amendment.resolved.extend(before.into_iter().map(|difference| (difference, gone)));
            amendment.values.holder = holder;
        }

        Ok(())
    }
}
