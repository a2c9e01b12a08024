//! The path of a command from any node to the log of the leader.

pub(super) mod forward;
pub(super) mod group_commit;
#[cfg(feature = "inject-bugs")]
pub(super) mod premature_ack;
