//! Tests of devices, their users, groups and policies, and of imports.

pub(crate) mod claims;
pub(crate) mod groups;
pub(crate) mod import;
pub(crate) mod samba;
pub(crate) mod search;
pub(crate) mod users;
