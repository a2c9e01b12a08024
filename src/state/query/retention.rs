//! Retention: the deletion of devices, and the erasure of personal data.

pub(super) mod archive;
pub(super) mod deletion;
pub(super) mod erasure;
