//! Sources that are queried over the network. Their records go through the same importers as those
//! of files.

pub mod graph;
pub mod ldap;
pub mod sql;

use holdfast_core::domain::ProtectorId;

/// The ids of the keys that a source offers in one pass of a continuous import.
#[derive(Debug)]
pub struct Listing {
    pub ids: Vec<ProtectorId>,
    /// True if these are all readable keys of the source, and not only the changed ones.
    pub is_full: bool,
}
