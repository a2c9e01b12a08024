//! Sources that are queried over the network. Their records go through the same importers as those
//! of files.

pub mod graph;
pub mod ldap;
pub mod sql;

use holdfast_core::domain::{ProtectorId, Timestamp};

/// The ids of the keys that a source offers in one pass of a continuous import.
#[derive(Debug)]
pub struct Listing {
    pub ids: Vec<ProtectorId>,
    /// True if these are all readable keys of the source, and not only the changed ones.
    pub is_full: bool,
    /// The source's active Windows computers; `None` unless this is a full listing of a directory.
    pub computers: Option<Vec<ListedComputer>>,
}

/// An active Windows computer in a directory. The computer itself chooses some of these texts.
#[derive(Debug)]
pub struct ListedComputer {
    /// The distinguished name of the computer's object.
    pub dn: String,
    /// The common name, which other computers may have too.
    pub name: String,
    /// The operating system that the computer has stated; empty if it has stated none.
    pub operating_system: String,
    /// The time of the last logon, which may be up to 14 days too early; zero if there was none.
    pub last_logon: Timestamp,
    /// The ids of the readable keys whose parent is the computer's object.
    pub keys: Vec<ProtectorId>,
}
