//! What a node measures and reports about itself and the other members.

pub(super) mod distance;
mod introspection;
pub(super) mod probe;
mod self_check;
pub(super) mod status;
