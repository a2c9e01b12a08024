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

/// The part of a section on which the result of a read depends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Coverage {
    Keys,
    KeysAndValues,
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
        let sections = sums
            .0
            .into_iter()
            .map(|(section, expected)| {
                (section, SectionCheck { expected, computed: OnceLock::new() })
            })
            .collect();
        Self { engine, sections, unverified, dir }
    }

    /// Runs `read` and returns its result only if `confirm` succeeds. On failure, marks the state
    /// store as corrupt so that no later start uses it.
    fn read_checked<T>(
        &self,
        read: impl Fn() -> Result<T, EngineError>,
        confirm: impl FnOnce(&T) -> Result<(), EngineError>,
    ) -> Result<T, EngineError> {
        if !self.unverified.load(Ordering::Acquire) {
            return read();
        }

        let answer = read().and_then(|answer| {
            confirm(&answer)?;
            Ok(answer)
        });

        // If the verification has finished in the meantime, writes may have resumed and made the
        // checksums stale. A mismatch then proves no damage, so read again without the check.
        if !self.unverified.load(Ordering::Acquire) {
            return read();
        }
        answer.inspect_err(|_| StoreDir::mark_corrupt(&self.dir))
    }

    /// Verifies the sections that a range read has covered, and the values that it has returned.
    fn confirm_range(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
        limit: usize,
        pairs: &[(Bytes, Bytes)],
    ) -> Result<(), EngineError> {
        let last_section = match pairs.last() {
            Some((key, _)) if pairs.len() == limit => Section::of(key),
            _ => Section::of(end.unwrap_or(&TABLES_END)),
        };

        for (section, _) in self.sections.range(Section::of(from)..) {
            if *section > last_section {
                break;
            }
            self.confirm_section(*section, Coverage::Keys)?;
        }
        for (key, _) in pairs {
            self.confirm_section(Section::of(key), Coverage::KeysAndValues)?;
        }
        Ok(())
    }

    /// Verifies the part of a section on which a read depends.
    fn confirm_section(&self, section: Section, coverage: Coverage) -> Result<(), EngineError> {
        if self.is_intact(section, coverage)? {
            return Ok(());
        }

        Err(EngineError(format!(
            "the state store is damaged: section {} does not match its checksum",
            hex::encode(section.bounds().start)
        )))
    }

    fn is_intact(&self, section: Section, coverage: Coverage) -> Result<bool, EngineError> {
        // A section without a checksum is empty. Finding no keys in it is correct, but finding a
        // value shows damage.
        let Some(SectionCheck { expected, computed }) = self.sections.get(&section) else {
            return Ok(coverage == Coverage::Keys);
        };

        if let Some(key_checksum) = self.engine.key_checksum(&section.bounds().start)? {
            if key_checksum != expected.keys {
                return Ok(false);
            }
            if coverage == Coverage::Keys {
                return Ok(true);
            }
        }

        let checksum = computed.get_or_init(|| self.compute_checksum(section)).clone()?;
        Ok(checksum == *expected)
    }

    fn compute_checksum(&self, section: Section) -> Result<SectionChecksum, EngineError> {
        let mut sum = SectionChecksum::default();
        let bounds = section.bounds();
        self.engine
            .visit(&bounds.start, bounds.end.as_deref(), &mut |pairs| {
                for (key, stored) in pairs {
                    sum.change(key, None, Some(stored));
                }
                Ok(())
            })
            .map_err(|error| EngineError(error.to_string()))?;
        Ok(sum)
    }
}

impl Engine for UnverifiedEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let is_record = *key < TABLES_END[..];
        self.read_checked(
            || self.engine.get(key),
            |value| {
                let coverage = if is_record && value.is_some() {
                    Coverage::KeysAndValues
                } else {
                    Coverage::Keys
                };
                self.confirm_section(Section::of(key), coverage)
            },
        )
    }

    fn range(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, EngineError> {
        self.read_checked(
            || self.engine.range(from, end, limit),
            |pairs| self.confirm_range(from, end, limit, pairs),
        )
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

        let answer = wrapper.read_checked(overtaken, |_| {
            wrapper.confirm_section(Section::of(b"new"), Coverage::KeysAndValues)
        });
        assert_eq!(answer.unwrap(), 7);
        assert!(!dir.path().join("DOUBT").exists());
    }
}
