//! Why a data directory can't be used.

use std::io;
use std::path::PathBuf;

use holdfast_core::domain::{ClusterId, NodeId};

use super::FORMAT;

/// The data directory can't be used. Nothing in it was changed.
#[derive(Debug, thiserror::Error)]
pub enum LayoutError {
    /// Another process has it.
    #[error("{} is in use by another process: stop that one first", path.display())]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// It belongs to another cluster.
    #[error(
        "{} belongs to cluster {found}, and the configuration says {expected}: correct one of them; never copy a data \
         directory to another cluster", path.display()
    )]
    AnotherCluster {
        /// The directory.
        path: PathBuf,
        /// The cluster in its identity.
        found: ClusterId,
        /// The configured cluster.
        expected: ClusterId,
    },
    /// It belongs to another node.
    #[error(
        "{} belongs to node {found}, and the configuration says {expected}: correct one of them; never give a data \
         directory to another node", path.display()
    )]
    AnotherNode {
        /// The directory.
        path: PathBuf,
        /// The node in its identity.
        found: NodeId,
        /// The configured node.
        expected: NodeId,
    },
    /// A newer version wrote it.
    #[error("{} has layout version {found}; this program reads up to {FORMAT}: start the newer version", path.display())]
    NewerFormat {
        /// The directory.
        path: PathBuf,
        /// Its version.
        found: u32,
    },
    /// There are files, but no identity.
    #[error(
        "{} is not empty ({example:?} is in it) and has no IDENTITY: name an empty directory. If this node's IDENTITY \
         was lost, replace the node by one with a fresh node id", path.display()
    )]
    NoIdentity {
        /// The directory.
        path: PathBuf,
        /// One of the names in it.
        example: String,
    },
    /// I7: it is an older copy, as a leader proved.
    #[error(
        "{} says that this data directory is an older copy: the node had acknowledged entries that are not in it. \
         Replace the node by one with a fresh node id (docs/operations.md, \"Replace a node\")", file.display()
    )]
    Outdated {
        /// The file.
        file: PathBuf,
    },
    /// It is being filled from a backup, or that was interrupted.
    #[error("{} is half-restored from a backup: run `holdfast restore` again", path.display())]
    Restoring {
        /// The directory.
        path: PathBuf,
    },
    /// Something is to be restored into it, and it has the data of a server.
    #[error("{} has the data of a server, which nothing is restored over: name an empty data_dir", path.display())]
    Used {
        /// The directory.
        path: PathBuf,
    },
    /// One of the small files is damaged.
    #[error("{} is damaged: {what}. Restore the file, or replace the node by one with a fresh node id", file.display())]
    Damaged {
        /// The file.
        file: PathBuf,
        /// What is wrong.
        what: &'static str,
    },
    /// The members' addresses are not readable. The server knows them from its log too.
    #[error(
        "{} is damaged: the server writes it anew when it runs; addresses that were set by hand have to be set again",
        file.display()
    )]
    Addresses {
        /// The file.
        file: PathBuf,
    },
    /// The disk failed.
    #[error("the data directory can't be read or written: {0}")]
    Io(#[from] io::Error),
}
