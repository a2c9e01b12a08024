//! Test support: malformed input for the property tests of every decoder that is reachable from the
//! network, the number of random cases, control of time, and the generation of reference pages.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "test support: a panic fails the test"
)]

pub mod reference;
pub mod time;

use proptest::prelude::*;

/// Number of test cases for each message of each decoder.
const DECODER_CASES: u32 = 2000;

/// Returns true if `HOLDFAST_TEST_THOROUGH=1` requests all seeds and cases, as in CI.
pub fn is_thorough() -> bool {
    std::env::var_os("HOLDFAST_TEST_THOROUGH").is_some_and(|value| value == "1")
}

/// Returns the number of cases to run: `total` in a thorough run, and otherwise an eighth.
pub fn cases(total: u32) -> u32 {
    if is_thorough() { total } else { total.div_ceil(8) }
}

/// Returns all items in a thorough run, and otherwise every seventh, beginning with the first. The
/// step is odd on purpose: if a script alternates between two operations, such as writes and syncs,
/// an even step would skip one of them entirely.
pub fn sample<T>(items: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
    items.into_iter().step_by(if is_thorough() { 1 } else { 7 })
}

/// Returns the configuration of a property test that has `total` cases in a thorough run.
/// `PROPTEST_CASES` overrides the number.
pub fn property_config(total: u32) -> ProptestConfig {
    ProptestConfig { cases: cases(total), failure_persistence: None, ..ProptestConfig::default() }
}

/// A mutation of a well-formed message.
#[derive(Debug, Clone)]
enum Mutation {
    Flip(prop::sample::Index, u8),
    Cut(prop::sample::Index),
    Insert(prop::sample::Index, Vec<u8>),
    /// Copies a range to another offset, so that fields appear twice or in the wrong position.
    Copy(prop::sample::Index, prop::sample::Index, prop::sample::Index),
}

impl Mutation {
    fn apply(&self, bytes: &mut Vec<u8>) {
        // One past the end is also a valid offset.
        let offsets = bytes.len() + 1;
        match self {
            Self::Flip(position, mask) if !bytes.is_empty() => {
                let offset = position.index(bytes.len());
                bytes[offset] ^= *mask;
            }
            Self::Flip(..) => {}
            Self::Cut(position) => bytes.truncate(position.index(offsets)),
            Self::Insert(position, more) => {
                let offset = position.index(offsets);
                bytes.splice(offset..offset, more.iter().copied());
            }
            Self::Copy(start, end, position) => {
                let start = start.index(offsets);
                let end = end.index(offsets);
                let part = bytes.get(start.min(end)..start.max(end)).unwrap_or_default().to_vec();

                let offset = position.index(offsets);
                bytes.splice(offset..offset, part);
            }
        }
    }
}

fn mutation_strategy() -> impl Strategy<Value = Mutation> {
    let index = any::<prop::sample::Index>;
    prop_oneof![
        4 => (index(), 1_u8..).prop_map(|(at, mask)| Mutation::Flip(at, mask)),
        1 => index().prop_map(Mutation::Cut),
        2 => (index(), prop::collection::vec(any::<u8>(), 1..12))
            .prop_map(|(at, more)| Mutation::Insert(at, more)),
        2 => (index(), index(), index()).prop_map(|(from, to, at)| Mutation::Copy(from, to, at)),
    ]
}

/// Generates arbitrary bytes, or one of the `valid` messages with a few mutations.
pub fn hostile(valid: Vec<Vec<u8>>) -> impl Strategy<Value = Vec<u8>> {
    let damaged = (prop::sample::select(valid), prop::collection::vec(mutation_strategy(), 0..4))
        .prop_map(|(mut bytes, mutations)| {
            for mutation in &mutations {
                mutation.apply(&mut bytes);
            }
            bytes
        });

    prop_oneof![1 => prop::collection::vec(any::<u8>(), 0..200), 4 => damaged]
}

/// Passes each generated case to `decode`, which must not panic. Fails unless more than 1% of the
/// cases are accepted, because the decoder would otherwise barely have been exercised.
pub fn survives(valid: Vec<Vec<u8>>, decode: impl Fn(&[u8]) -> bool) {
    let accepted = std::cell::Cell::new(0_u32);
    proptest!(property_config(DECODER_CASES), |(bytes in hostile(valid))| {
        if decode(&bytes) {
            accepted.set(accepted.get() + 1);
        }
    });

    assert!(
        accepted.get() > cases(DECODER_CASES) / 100,
        "only {} cases were taken",
        accepted.get()
    );
}
