//! Runs clusters of real server processes on one machine, for the `dev`, `demo` and `bench`
//! commands and for tests.

#![forbid(unsafe_code)]

pub mod bench;
pub mod demo;
pub mod dev;
pub mod local_cluster;
