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
        let failed = StateStoreError::io("start the check of", &dir);
        self.mark_unverified(&dir)?;

        let (lock_signal, lock_taken) = mpsc::channel::<()>();
        let check = move || {
            let _writer_lock = inner.drain.lock();
            drop(lock_signal);
            lower_thread_priority();

            let begun = Instant::now();
            let checked = Arc::clone(&inner);
            let verdict = run_with_watchdog(STALL_TIMEOUT, move |progress| {
                catch_engine_panic(|| checked.verify(progress)).ok()
            });

            let (give_up, problem): (fn(&Path), _) = match verdict {
                Ok(Some(Some(Ok(())))) => return inner.mark_verified(&dir, begun),
                Ok(Some(Some(Err(StateStoreError::Store(StoreError::Closed))))) => {
                    return StoreDir::cancel_recovery_attempt(&dir);
                }
                Ok(Some(Some(Err(error)))) => {
                    (StoreDir::mark_corrupt, format!("is damaged: {error}"))
                }
                Ok(Some(None)) => {
                    (StoreDir::mark_corrupt, "is damaged: its engine panicked".to_owned())
                }
                // The disk may be the cause, so a state store that cannot be rebuilt is tried
                // again.
                Ok(None) => (StoreDir::mark_hung, "makes its engine hang".to_owned()),
                Err(error) => (StoreDir::mark_hung, format!("can't be checked: {error}")),
            };

            give_up(&dir);
            inner.poison(&StoreError::Engine(format!("the state store {problem}")));
        };

        std::thread::Builder::new().name("state-check".to_owned()).spawn(check).map_err(failed)?;
        // Nothing is ever sent: the iteration ends once the thread holds the lock.
        lock_taken.iter().for_each(drop);
        Ok(())
    }

    /// Marks the state store as unverified, so that reads verify the sections that they need.
    pub(super) fn mark_unverified(&self, dir: &Path) -> Result<(), StateStoreError> {
        let mut slot = self.inner.engine.write();
        let sums = SectionChecksums::load(Inner::opened(slot.as_deref())?)?;
        let unverified = Arc::clone(&self.inner.unverified);
        unverified.store(true, Ordering::Release);

        *slot = slot.take().map(|engine| {
            Box::new(UnverifiedEngine::new(engine, sums, unverified, dir.to_owned())) as _
        });
        Ok(())
    }

    /// Returns true while verification after a crash is still running. A single read may then take
    /// as long as thousands normally do.
    pub fn is_unverified(&self) -> bool {
        self.inner.unverified.load(Ordering::Acquire)
    }
}

impl Inner {
    /// Marks the state store as verified. Must be called before writes to the engine resume.
    fn mark_verified(&self, dir: &Path, begun: Instant) {
        self.unverified.store(false, Ordering::Release);
        tracing::info!(seconds = begun.elapsed().as_secs_f32(), "the state store is intact");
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
