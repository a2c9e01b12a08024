//! An engine that is read before all of it is checked: it answers only from sections that it has checked against their sums (I4).
//!
//! Nobody writes to it meanwhile. A section is read when it is first needed, which takes milliseconds; to say that a key is not there takes only
//! the keys of its shelf.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::engine::{Arrival, Engine, EngineError, EngineWrite, Visitor};
use super::home::Home;
use super::record::TABLES_END;
use super::sums::{Section, Sum, Sums};

#[derive(Debug)]
pub(super) struct Doubted {
    engine: Box<dyn Engine>,
    /// Of each section what it should sum up to, and what it does once it was read.
    sections: BTreeMap<Section, (Sum, OnceLock<Result<Sum, EngineError>>)>,
    /// False once all of the engine is checked.
    in_doubt: Arc<AtomicBool>,
    /// The view's directory.
    dir: PathBuf,
}

impl Doubted {
    pub(super) fn new(
        engine: Box<dyn Engine>,
        sums: Sums,
        in_doubt: Arc<AtomicBool>,
        dir: PathBuf,
    ) -> Self {
        let sections = sums.0.into_iter().map(|(section, sum)| (section, (sum, OnceLock::new())));
        Self { engine, sections: sections.collect(), in_doubt, dir }
    }

    /// Reads, and gives the answer only if `confirm` does. Else the view is of no use to any start.
    fn checked<T>(
        &self,
        read: impl Fn() -> Result<T, EngineError>,
        confirm: impl FnOnce(&T) -> Result<(), EngineError>,
    ) -> Result<T, EngineError> {
        if !self.in_doubt.load(Ordering::Acquire) {
            return read();
        }
        let answer = read().and_then(|answer| confirm(&answer).map(|()| answer));
        // The doubt may have ended meanwhile, and writes have made the sums old.
        if !self.in_doubt.load(Ordering::Acquire) {
            return read();
        }
        answer.inspect_err(|_| Home::condemn(&self.dir))
    }

    /// Checks the keys of a section, and its values too if one of them was `found`.
    fn confirm(&self, section: Section, found: bool) -> Result<(), EngineError> {
        let whole = match self.sections.get(&section) {
            None => !found,
            Some((sum, read)) => match self.engine.sum_of_keys(&section.bounds().0)? {
                Some(keys) if !found || keys != sum.keys => keys == sum.keys,
                _ => read.get_or_init(|| self.sum_up(section)).clone()? == *sum,
            },
        };
        let damaged = || {
            format!(
                "the view is damaged: section {} does not match its checksum",
                hex::encode(section.bounds().0)
            )
        };
        whole.then_some(()).ok_or_else(|| EngineError(damaged()))
    }

    fn sum_up(&self, section: Section) -> Result<Sum, EngineError> {
        let (mut sum, (from, end)) = (Sum::default(), section.bounds());
        let visited = self.engine.visit(&from, end.as_deref(), &mut |pairs| {
            pairs.iter().for_each(|(key, stored)| sum.change(key, None, Some(stored)));
            Ok(())
        });
        visited.map(|()| sum).map_err(|error| EngineError(error.to_string()))
    }
}

impl Engine for Doubted {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let is_record = *key < TABLES_END[..];
        self.checked(
            || self.engine.get(key),
            |value| self.confirm(Section::of(key), is_record && value.is_some()),
        )
    }

    fn range(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, EngineError> {
        let confirm = |pairs: &Vec<(Bytes, Bytes)>| {
            let last = pairs.last().filter(|_| pairs.len() == limit).map(|(key, _)| &key[..]);
            let last = Section::of(last.or(end).unwrap_or(&TABLES_END));
            let mut passed =
                self.sections.range(Section::of(from)..).take_while(|(at, _)| **at <= last);
            passed.try_for_each(|(section, _)| self.confirm(*section, false))?;
            pairs.iter().try_for_each(|(key, _)| self.confirm(Section::of(key), true))
        };
        self.checked(|| self.engine.range(from, end, limit), confirm)
    }

    /// As it stands: this is how all of it is checked.
    fn visit(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
        visitor: &mut Visitor<'_>,
    ) -> Result<(), holdfast_state::StoreError> {
        self.engine.visit(from, end, visitor)
    }

    fn arrival(&self, key: &[u8]) -> Result<Option<Arrival>, EngineError> {
        self.engine.arrival(key)
    }

    fn apply(&self, writes: &[EngineWrite]) -> Result<(), EngineError> {
        self.engine.apply(writes)
    }

    fn flush(&self) -> Result<bool, EngineError> {
        self.engine.flush()
    }

    fn close(self: Box<Self>) -> Result<(), EngineError> {
        self.engine.close()
    }
}

#[cfg(test)]
mod tests {
    use super::super::engine::MemoryEngine;
    use super::*;

    #[test]
    fn a_read_that_the_first_write_after_the_check_overtakes_finds_no_damage() {
        let (dir, in_doubt) = (tempfile::tempdir().unwrap(), Arc::new(AtomicBool::new(true)));
        let engine = Box::<MemoryEngine>::default();
        let doubted = Doubted::new(engine, Sums::default(), in_doubt.clone(), dir.path().into());
        let overtaken = || {
            in_doubt.store(false, Ordering::Release);
            Ok(7)
        };
        let answer = doubted.checked(overtaken, |_| doubted.confirm(Section::of(b"new"), true));
        assert_eq!(answer.unwrap(), 7);
        assert!(!dir.path().join("DOUBT").exists());
    }
}
