//! Linearizable reads, and the evidence of leadership on which they depend.

pub(super) mod barrier;
pub(super) mod confirm;
pub(super) mod contact;
