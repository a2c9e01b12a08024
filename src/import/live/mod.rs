//! Sources that are queried over the network. Their records go through the same importers as those
//! of files.

pub mod graph;
pub mod ldap;
pub mod sql;
