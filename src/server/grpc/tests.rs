//! Tests of the wire layer: which requests are refused, which field the error names, and which
//! status each error maps to.

mod api;
mod decode;
mod decoder_robustness;
mod limits;
mod observe;
mod status;
mod valid;

/// Returns well-formed requests, as seeds for the corpora in `fuzz/`.
pub(super) fn fuzzing_seeds() -> Vec<holdfast_core::fuzzing::Seed> {
    decoder_robustness::seeds()
}
