//! An engine wrapper for reads before full verification has finished. It returns data only from
//! sections that it has verified against their checksums (I4).
//!
//! The engine is not written during that time. A section is read when it is first needed, which
//! takes milliseconds. Proving that a key is absent needs only the keys of its partition.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::checksums::{Section, SectionChecksum, SectionChecksums};
use super::engine::{Engine, EngineError, EngineWrite, InsertionOrder, Visitor};
use super::record::TABLES_END;
use super::store_dir::StoreDir;

/// The checksums that are compared to verify one section.
#[derive(Debug)]
struct SectionCheck {
    expected: SectionChecksum,
    /// Set once the section has been read.
    computed: OnceLock<Result<SectionChecksum, EngineError>>,
}

#[derive(Debug)]
pub(super) struct UnverifiedEngine {
    engine: Box<dyn Engine>,
    sections: BTreeMap<Section, SectionCheck>,
    /// False once the whole engine has been verified.
    unverified: Arc<AtomicBool>,
    /// The state store's directory.
    dir: PathBuf,
}

impl UnverifiedEngine {
    pub(super) fn new(
        engine: Box<dyn Engine>,
        sums: SectionChecksums,
        unverified: Arc<AtomicBool>,
        dir: PathBuf,
    ) -> Self {
        let sections = sums.0.into_iter().map(|(section, expected)| {
            (section, SectionCheck { expected, computed: OnceLock::new() })
        });
        Self { engine, sections: sections.collect(), unverified, dir }
    }

    /// Runs `read` and returns its result only if `confirm` succeeds. On failure, marks the state
    /// store as corrupt so that no later start uses it.
    fn checked<T>(
        &self,
        read: impl Fn() -> Result<T, EngineError>,
        confirm: impl FnOnce(&T) -> Result<(), EngineError>,
    ) -> Result<T, EngineError> {
        if !self.unverified.load(Ordering::Acquire) {
            return read();
        }

        let answer = read().and_then(|answer| confirm(&answer).map(|()| answer));

        // Verification may have finished in the meantime, and later writes may have made the
        // checksums stale.
        if !self.unverified.load(Ordering::Acquire) {
            return read();
        }
        answer.inspect_err(|_| StoreDir::mark_corrupt(&self.dir))
    }

    /// Verifies the keys of a section, and also its values if a read has returned one of them.
    fn confirm(&self, section: Section, has_value: bool) -> Result<(), EngineError> {
        let is_intact = match self.sections.get(&section) {
            None => !has_value,
            Some(SectionCheck { expected, computed }) => match self
                .engine
                .key_checksum(&section.bounds().0)?
            {
                Some(keys) if !has_value || keys != expected.keys => keys == expected.keys,
                _ => computed.get_or_init(|| self.compute_checksum(section)).clone()? == *expected,
            },
        };
        if is_intact {
            return Ok(());
        }

        Err(EngineError(format!(
            "the state store is damaged: section {} does not match its checksum",
            hex::encode(section.bounds().0)
        )))
    }

    fn compute_checksum(&self, section: Section) -> Result<SectionChecksum, EngineError> {
        let mut sum = SectionChecksum::default();
        let (from, end) = section.bounds();
        let visited = self.engine.visit(&from, end.as_deref(), &mut |pairs| {
            pairs.iter().for_each(|(key, stored)| sum.change(key, None, Some(stored)));
            Ok(())
        });
        visited.map(|()| sum).map_err(|error| EngineError(error.to_string()))
    }
}

impl Engine for UnverifiedEngine {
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
            let mut passed = self
                .sections
                .range(Section::of(from)..)
                .take_while(|(section, _)| **section <= last);
            passed.try_for_each(|(section, _)| self.confirm(*section, false))?;
            pairs.iter().try_for_each(|(key, _)| self.confirm(Section::of(key), true))
        };
        self.checked(|| self.engine.range(from, end, limit), confirm)
    }

    /// Reads without verifying sections, because the full verification itself uses this method.
    fn visit(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
        visitor: &mut Visitor<'_>,
    ) -> Result<(), holdfast_state::StoreError> {
        self.engine.visit(from, end, visitor)
    }

    fn insertion_order(&self, key: &[u8]) -> Result<Option<InsertionOrder>, EngineError> {
        self.engine.insertion_order(key)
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
    fn read_racing_the_first_write_after_verification_reports_no_damage() {
        let dir = tempfile::tempdir().unwrap();
        let unverified = Arc::new(AtomicBool::new(true));
        let engine = Box::<MemoryEngine>::default();
        let wrapper = UnverifiedEngine::new(
            engine,
            SectionChecksums::default(),
            unverified.clone(),
            dir.path().into(),
        );

        let overtaken = || {
            unverified.store(false, Ordering::Release);
            Ok(7)
        };

        let answer = wrapper.checked(overtaken, |_| wrapper.confirm(Section::of(b"new"), true));
        assert_eq!(answer.unwrap(), 7);
        assert!(!dir.path().join("DOUBT").exists());
    }
}
