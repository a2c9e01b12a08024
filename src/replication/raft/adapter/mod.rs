//! Between openraft and the rest of this layer. Only the files of this folder name openraft.

mod batches;
mod chunks;
pub mod consensus;
pub(crate) mod log_store;
pub(crate) mod machine;
pub mod network;
mod outgoing;
mod runtime;
pub mod start;
pub(crate) mod types;
pub mod wire;

/// What the log shows of the consensus library at a bare level. It warns of each message to a member that is down, dozens of
/// lines a second, and of each client that has gone away; this layer says once what they mean. Its calls complain of every
/// stop, also of one in order; why a node stops is said by `Node::fail`.
pub const QUIETER_LOG: &str = "openraft=error,openraft::raft=off";
