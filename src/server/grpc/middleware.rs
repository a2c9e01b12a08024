//! The layers that a call passes before it reaches its handler.

pub(super) mod bearer;
pub(super) mod caller_limits;
mod device_proxy;
pub(super) mod enrolment_layer;
pub(super) mod guard;
pub(super) mod observe;
