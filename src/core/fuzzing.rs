//! Support for the fuzz targets of all crates: fixed certificates, multi-part inputs, and the tests
//! that keep the corpora in `fuzz/corpus` current.

pub mod corpus;
mod parts;
mod pki;

pub use parts::{join, parts};
pub use pki::{CLUSTER, IssuedCertificate, NOW, authority, issue, node_ca, sign, signer};

/// The name of a fuzz target, and a function that returns whether the input was accepted. Malformed
/// input is no failure: a bug shows as a panic, or as excessive use of memory or time.
pub type Target = (&'static str, fn(&[u8]) -> bool);

/// A well-formed input: the name of the target, the name of the seed, and the bytes.
pub type Seed = (&'static str, String, Vec<u8>);

/// Defines `TARGETS` from `name => function` pairs, and the tests that check the seeds which the
/// calling module's `seeds()` returns.
#[macro_export]
macro_rules! fuzz_targets {
    ($($name:ident => $run:path,)+) => {
        /// The fuzz targets of this module.
        pub const TARGETS: &[$crate::fuzzing::Target] = &[$((stringify!($name), $run)),+];

        #[test]
        fn current_seeds_are_accepted_and_in_the_corpus() {
            $crate::fuzzing::corpus::check_seeds(TARGETS, &seeds());
        }

        #[test]
        fn damaged_seeds_cause_no_panic() {
            $crate::fuzzing::corpus::check_damaged_seeds(TARGETS, &seeds());
        }
    };
}
