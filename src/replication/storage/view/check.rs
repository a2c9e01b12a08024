//! The check of all records against the heads and the sums (I4).

use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::Instant;

use holdfast_state::{Digest, StoreError, Table};

use super::doubted::Doubted;
use super::frozen::unpack;
use super::home::Home;
use super::inner::Inner;
use super::record::TABLES_END;
use super::sums::Sums;
use super::{View, ViewError, heads_in};
use crate::storage::caught::caught;
use crate::storage::patience::{Pulse, STALL, watched};
use crate::storage::yield_to_requests;

impl View {
    /// Checks every record's checksum, and that all of them together are what the heads describe. Reads the engine only,
    /// so call it before the first commit.
    ///
    /// # Errors
    /// [`ViewError::Digest`] if records are missing, changed or too many; any other if one is damaged or can't be read.
    pub fn verify(&self) -> Result<(), ViewError> {
        self.verify_watched(&Pulse::default())
    }

    /// Like [`View::verify`]; the pulse beats with each page of records.
    pub(in crate::storage) fn verify_watched(&self, pulse: &Pulse) -> Result<(), ViewError> {
        self.inner.verify(pulse)
    }

    /// Checks the view in `dir` on a thread of low priority, before the first commit. Meanwhile reads check what they need, and commits stay in
    /// memory. If damage shows the view fails, and the next start throws it away.
    pub(in crate::storage) fn verify_meanwhile(&self, dir: &Path) -> Result<(), ViewError> {
        let (inner, dir) = (Arc::clone(&self.inner), dir.to_owned());
        let failed = ViewError::io("start the check of", &dir);
        self.doubt(&dir)?;
        let (held, is_held) = mpsc::channel::<()>();
        let check = move || {
            let _nobody_writes = inner.drain.lock();
            drop(held);
            yield_to_requests();
            let (begun, checked) = (Instant::now(), Arc::clone(&inner));
            let verdict = watched(STALL, move |pulse| caught(|| checked.verify(pulse)).ok());
            let (give_up, why): (fn(&Path), _) = match verdict {
                Ok(Some(Some(Ok(())))) => return inner.trust(&dir, begun),
                Ok(Some(Some(Err(ViewError::Store(StoreError::Closed))))) => {
                    return Home::forgive(&dir);
                }
                Ok(Some(Some(Err(error)))) => (Home::condemn, format!("is damaged: {error}")),
                Ok(Some(None)) => (Home::condemn, "is damaged: its engine panicked".to_owned()),
                // That may be the disk, so that a view which nothing can be made of anew is tried again.
                Ok(None) => (Home::despair, "makes its engine hang".to_owned()),
                Err(error) => (Home::despair, format!("can't be checked: {error}")),
            };
            give_up(&dir);
            inner.poison(&StoreError::Engine(format!("the view {why}")));
        };
        std::thread::Builder::new().name("view-check".to_owned()).spawn(check).map_err(failed)?;
        // Nothing is ever sent: it ends when the thread has the lock.
        is_held.iter().for_each(drop);
        Ok(())
    }

    /// From now on reads check what they need.
    pub(super) fn doubt(&self, dir: &Path) -> Result<(), ViewError> {
        let mut slot = self.inner.engine.write();
        let sums = Sums::of(Inner::opened(slot.as_deref())?)?;
        let in_doubt = Arc::clone(&self.inner.in_doubt);
        in_doubt.store(true, Ordering::Release);
        *slot = slot
            .take()
            .map(|engine| Box::new(Doubted::new(engine, sums, in_doubt, dir.to_owned())) as _);
        Ok(())
    }

    /// Whether it is still being checked after a crash, so that one read may take as long as thousands.
    pub fn is_in_doubt(&self) -> bool {
        self.inner.in_doubt.load(Ordering::Acquire)
    }
}

impl Inner {
    /// Ends the doubt; before anybody may write again.
    fn trust(&self, dir: &Path, begun: Instant) {
        self.in_doubt.store(false, Ordering::Release);
        tracing::info!(seconds = begun.elapsed().as_secs_f32(), "the view is intact");
        if let Err(error) = Home::leave_doubt(dir) {
            tracing::warn!(%error, "the end of the view's check can't be recorded");
        }
    }

    fn verify(&self, pulse: &Pulse) -> Result<(), ViewError> {
        pulse.beat();
        let slot = self.engine.read();
        let engine = Self::opened(slot.as_deref())?;
        let (mut sum, mut records, mut sums) = (Digest::ZERO, 0, Sums::default());
        engine.visit(&[], Some(&TABLES_END), &mut |pairs| {
            pulse.beat();
            if self.control.lock().closed {
                return Err(StoreError::Closed);
            }
            for (key, stored) in pairs {
                sums.change(key, None, Some(stored));
                for (table, (key, value)) in unpack(key, stored)? {
                    sum.add(Digest::of_record(table, &key, &value));
                    records += u64::from(table != Table::Meta);
                }
            }
            Ok(())
        })?;
        let heads = heads_in(engine)?.unwrap_or_default();
        matches(heads.sum, heads.records, sum, records)?;
        (sums == Sums::of(engine)?).then_some(()).ok_or(ViewError::Sums)
    }
}

/// Compares what the heads say with what was counted.
pub(super) fn matches(
    expected: Digest,
    expected_records: u64,
    found: Digest,
    found_records: u64,
) -> Result<(), ViewError> {
    if (expected, expected_records) == (found, found_records) {
        return Ok(());
    }
    Err(ViewError::Digest {
        found_records,
        found_digest: hex::encode(found.to_bytes()),
        expected_records,
        expected_digest: hex::encode(expected.to_bytes()),
    })
}
