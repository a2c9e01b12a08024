//! Replicates the state machine and stores it durably. This is the only crate that uses openraft
//! and sled.
//!
//! [`storage`] holds the write-ahead log, the state store and snapshots. [`raft`] runs consensus on
//! top of it.

#![forbid(unsafe_code)]

pub mod raft;
pub mod storage;
