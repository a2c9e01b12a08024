//! The consensus layer, and the only layer that depends on openraft.
//!
//! It orders commands and reports when they are durable on a majority, without interpreting them.
//! `adapter/` connects openraft to the rest of the layer, `guard/` contains the background monitors
//! (one module per failure mode), and the remaining modules implement the node.

mod adapter;
mod addresses;
mod api;
mod applied;
mod barrier;
mod changes;
mod confirm;
mod contact;
#[cfg(test)]
mod decoder_tests;
mod dial;
mod disk_copy_state;
mod distance;
mod forward;
mod freeze;
mod freezer;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
mod group_commit;
mod guard;
mod install;
mod introspection;
mod link;
mod local_server;
mod membership;
mod node;
pub mod peer;
mod peer_rejections;
mod peers;
#[cfg(feature = "inject-bugs")]
mod premature_ack;
mod probe;
mod relocate;
mod restore;
mod rollback;
pub mod root_key;
#[cfg(any(test, feature = "testing", feature = "inject-bugs"))]
mod scratch;
mod self_check;
#[cfg(any(test, feature = "testing"))]
pub mod staged;
mod start;
mod status;
mod stop;
mod survey;
mod time;
mod transfer;
mod versions;

pub use adapter::OPENRAFT_LOG_FILTER;
pub use api::{
    ClusterView, Freshness, Hello, Identity, Member, MemberReport, MemberRole, MemberStatus,
    NodeMetrics, NodeOptions, PeerTls, RaftError, RaftTimeouts, Refusal, StorageSizes,
};
pub use contact::QUORUM_FRESHNESS_WINDOW;
pub use dial::Dial;
pub use freeze::MAX_FREEZE_DURATION;
pub use local_server::{LocalServer, LocalServerError};
pub use node::Node;
pub use restore::{
    PendingRestore, RestoreError, RestoreTarget, Salvaged, restored_node_id, salvage,
};
pub use root_key::GivenRootKey;
pub use start::StartError;
pub use status::{encode_member, encode_report};
