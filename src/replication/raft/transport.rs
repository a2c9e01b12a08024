//! The connections between nodes, and both ends of the peer protocol.

pub(super) mod dial;
pub(super) mod link;
pub(super) mod local_server;
pub mod peer;
mod peer_rejections;
pub(super) mod peers;
pub mod root_key;
