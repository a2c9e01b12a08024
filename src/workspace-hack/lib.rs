//! An empty crate whose dependencies enable, for every third-party crate, all the features that any
//! package of the workspace enables.
//!
//! Cargo unifies features only among the packages that a command selects. Without this crate,
//! `cargo run`, `cargo test --workspace` and `cargo test -p NAME` would each compile their own
//! variant of tokio and of everything that depends on tokio. Every package has this crate as a
//! development dependency, and shipped builds do not contain it.

#![forbid(unsafe_code)]
