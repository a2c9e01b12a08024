//! Verification of all records against the state metadata and the section checksums (I4).

use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::Instant;

use holdfast_state::{Digest, StoreError, Table};

use super::checksums::SectionChecksums;
use super::frozen::unpack;
use super::inner::Inner;
use super::record::TABLES_END;
use super::store_dir::StoreDir;
use super::unverified::UnverifiedEngine;
use super::{StateStore, StateStoreError, read_state_meta};
use crate::storage::engine_panic::catch_engine_panic;
use crate::storage::lower_thread_priority;
use crate::storage::watchdog::{Progress, STALL_TIMEOUT, run_with_watchdog};

impl StateStore {
    /// Verifies the checksum of every record, and that the records as a whole match the state
    /// metadata. Reads only the engine, so it must be called before the first commit.
    ///
    /// # Errors
    /// Returns [`StateStoreError::Digest`] if records are missing, modified or surplus, and another
    /// error if a record is damaged or unreadable.
    pub fn verify(&self) -> Result<(), StateStoreError> {
        self.verify_with_progress(&Progress::default())
    }

    /// Like [`StateStore::verify`], but reports progress to the watchdog after each page of
    /// records.
    pub(in crate::storage) fn verify_with_progress(
        &self,
        progress: &Progress,
    ) -> Result<(), StateStoreError> {
        self.inner.verify(progress)
    }

    /// Starts verifying the state store in `dir` on a low-priority thread. Must be called before
    /// the first commit. Until verification ends, reads verify the sections that they need and
    /// commits stay in memory. If damage is found, the state store fails and the next start
    /// discards it.
    pub(in crate::storage) fn verify_in_background(
        &self,
        dir: &Path,
    ) -> Result<(), StateStoreError> {
        let inner = Arc::clone(&self.inner);
        let dir = dir.to_owned();
        let start_error = StateStoreError::io("start the check of", &dir);
        self.mark_unverified(&dir)?;

        let (lock_signal, lock_taken) = mpsc::channel::<()>();
        std::thread::Builder::new()
            .name("state-check".to_owned())
            .spawn(move || {
                let _writer_lock = inner.drain.lock();
                drop(lock_signal);
                lower_thread_priority();
                inner.verify_or_poison(&dir);
            })
            .map_err(start_error)?;

        // Wait until the thread holds the `drain` lock. Nothing is ever sent on the channel: the
        // iteration ends when the thread drops the sender.
        lock_taken.iter().for_each(drop);
        Ok(())
    }

    /// Marks the state store as unverified, so that reads verify the sections that they need.
    pub(super) fn mark_unverified(&self, dir: &Path) -> Result<(), StateStoreError> {
        let mut slot = self.inner.engine.write();
        let sums = SectionChecksums::load(Inner::opened(slot.as_deref())?)?;
        let unverified = Arc::clone(&self.inner.unverified);
        unverified.store(true, Ordering::Release);

        if let Some(engine) = slot.take() {
            *slot = Some(Box::new(UnverifiedEngine::new(engine, sums, unverified, dir.to_owned())));
        }
        Ok(())
    }

    /// Returns true while verification after a crash is still running. A single read may then take
    /// as long as thousands normally do.
    pub fn is_unverified(&self) -> bool {
        self.inner.unverified.load(Ordering::Acquire)
    }
}

impl Inner {
    /// Verifies the state store under the watchdog, and records the outcome in `dir`. The caller
    /// must hold the `drain` lock.
    fn verify_or_poison(self: &Arc<Self>, dir: &Path) {
        let start_time = Instant::now();
        let inner = Arc::clone(self);
        let verdict = run_with_watchdog(STALL_TIMEOUT, move |progress| {
            catch_engine_panic(|| inner.verify(progress)).ok()
        });

        // From the outside in, the layers of `verdict` are: whether the watchdog could run the
        // check, `None` if the engine hung, `None` if the engine panicked, and the result of the
        // verification.
        let problem = match verdict {
            Ok(Some(Some(Ok(())))) => return self.mark_verified(dir, start_time),
            Ok(Some(Some(Err(StateStoreError::Store(StoreError::Closed))))) => {
                return StoreDir::cancel_recovery_attempt(dir);
            }
            Ok(Some(Some(Err(error)))) => {
                StoreDir::mark_corrupt(dir);
                format!("is damaged: {error}")
            }
            Ok(Some(None)) => {
                StoreDir::mark_corrupt(dir);
                "is damaged: its engine panicked".to_owned()
            }
            // A hang may be caused by the disk and not by damage. The state store is therefore
            // marked as hung instead of corrupt, so that it is tried again if it cannot be rebuilt.
            Ok(None) => {
                StoreDir::mark_hung(dir);
                "makes its engine hang".to_owned()
            }
            Err(error) => {
                StoreDir::mark_hung(dir);
                format!("can't be checked: {error}")
            }
        };
        self.poison(&StoreError::Engine(format!("the state store {problem}")));
    }

    /// Marks the state store as verified. Must be called before writes to the engine resume.
    fn mark_verified(&self, dir: &Path, start_time: Instant) {
        self.unverified.store(false, Ordering::Release);
        tracing::info!(seconds = start_time.elapsed().as_secs_f32(), "the state store is intact");
        if let Err(error) = StoreDir::reset_recovery_attempts(dir) {
            tracing::warn!(
                %error,
                event = "state_store.attempts_reset_failed",
                "failed to reset the state store's count of recovery attempts"
            );
        }
    }

    fn verify(&self, progress: &Progress) -> Result<(), StateStoreError> {
        progress.tick();
        let slot = self.engine.read();
        let engine = Self::opened(slot.as_deref())?;

        let mut sum = Digest::ZERO;
        let mut records = 0;
        let mut sums = SectionChecksums::default();
        engine.visit(&[], Some(&TABLES_END), &mut |pairs| {
            progress.tick();
            if self.control.lock().closed {
                return Err(StoreError::Closed);
            }

            for (key, stored) in pairs {
                sums.change(key, None, Some(stored));
                for (table, (key, value)) in unpack(key.clone(), stored)? {
                    sum.add(Digest::of_record(table, &key, &value));
                    records += u64::from(table != Table::Meta);
                }
            }
            Ok(())
        })?;

        let state_meta = read_state_meta(engine)?.unwrap_or_default();
        check_digest(state_meta.sum, state_meta.records, sum, records)?;
        if sums != SectionChecksums::load(engine)? {
            return Err(StateStoreError::SectionChecksums);
        }
        Ok(())
    }
}

/// Compares the digest and record count in the state metadata with the computed values.
pub(super) fn check_digest(
    expected: Digest,
    expected_records: u64,
    found: Digest,
    found_records: u64,
) -> Result<(), StateStoreError> {
    if (expected, expected_records) == (found, found_records) {
        return Ok(());
    }

    Err(StateStoreError::Digest {
        found_records,
        found_digest: hex::encode(found.to_bytes()),
        expected_records,
        expected_digest: hex::encode(expected.to_bytes()),
    })
}
