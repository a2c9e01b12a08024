//! The wire: what is refused, with which field named, and which status each error has.

mod api;
mod decode;
mod hostile;
mod limits;
mod observe;
mod status;
mod valid;

/// Well-formed requests, for the corpora of `fuzz/`.
pub(super) fn fuzzing_seeds() -> Vec<holdfast_core::fuzzing::Seed> {
    hostile::seeds()
}
