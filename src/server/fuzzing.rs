//! The list of all fuzz targets: one for each kind of input that comes from outside.
//!
//! Each crate keeps its targets in a `fuzzing` module beside the decoders that they call. The
//! programs of `fuzz/` select a target by name, and the tests of this module replay the corpora.

#[cfg(test)]
mod tests;

use holdfast_core::fuzzing::Target;

/// Returns the targets of all crates.
pub fn targets() -> impl Iterator<Item = &'static Target> {
    [
        crate::grpc::fuzzing::TARGETS,
        holdfast_replication::raft::fuzzing::TARGETS,
        holdfast_state::fuzzing::TARGETS,
        holdfast_replication::storage::fuzzing::TARGETS,
        holdfast_core::crypto::fuzzing::TARGETS,
        holdfast_auth::fuzzing::TARGETS,
        holdfast_auth::oidc::fuzzing::TARGETS,
        holdfast_client::fuzzing::TARGETS,
    ]
    .into_iter()
    .flatten()
}

/// Runs the target `name`, and returns whether the target accepted `bytes`.
///
/// # Panics
/// If there is no such target, or the target finds a bug.
#[allow(clippy::expect_used, reason = "a fuzzer reports failures by panicking")]
pub fn run(name: &str, bytes: &[u8]) -> bool {
    let (_, target) = targets().find(|(other, _)| *other == name).expect("a known fuzz target");
    target(bytes)
}
