//! Consensus: the only layer that knows openraft.
//!
//! It orders commands and says when they are durable on a majority; it never looks into one. `adapter/` stands between openraft and
//! the rest; `guard/` has what a node watches over by itself, one danger a file; the files beside them are the node.

mod adapter;
mod addresses;
mod api;
mod applied;
mod barrier;
mod changes;
mod confirm;
mod contact;
mod dial;
#[cfg(feature = "planted")]
mod foretold;
mod forward;
mod freeze;
mod freezer;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
mod gather;
mod guard;
#[cfg(test)]
mod hostile;
mod install;
mod link;
mod membership;
mod node;
pub mod peer;
mod peers;
mod questions;
mod relocate;
mod restore;
pub mod root_key;
#[cfg(any(test, feature = "testing", feature = "planted"))]
mod scratch;
mod shut_out;
#[cfg(any(test, feature = "testing"))]
pub mod staged;
mod start;
mod status;
mod stop;
mod time;
mod transfer;
mod versions;

pub use adapter::QUIETER_LOG;
pub use api::{
    ClusterView, Freshness, Hello, Identity, Member, MemberReport, MemberRole, MemberStatus,
    NodeMetrics, NodeOptions, PeerTls, RaftError, RaftTimes, Refusal, StorageSizes,
};
pub use dial::Dial;
pub use freeze::{FreezeError, LONGEST_FREEZE, ask_own};
pub use node::Node;
pub use restore::{Founder, RestoreError, Restoring, salvage};
pub use root_key::GivenRootKey;
pub use start::StartError;
