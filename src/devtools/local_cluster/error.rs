//! Errors of a local cluster.

use std::path::PathBuf;
use std::time::Duration;

use holdfast_cli::pki::PkiError;
use holdfast_client::ClientError;

/// An error in creating, starting or stopping a local cluster.
#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    /// A file or directory can't be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// The cluster description file is corrupt.
    #[error("{}: {what}", path.display())]
    Description {
        /// The description file.
        path: PathBuf,
        /// A description of the problem.
        what: String,
    },
    /// Another process runs a cluster in the directory.
    #[error("{} is in use: another `holdfast dev` or `demo` runs there", dir.display())]
    InUse {
        /// The cluster directory.
        dir: PathBuf,
    },
    /// The directory is not empty and does not contain a cluster.
    #[error("{} is not empty, and no cluster is in it: give a new or empty directory", dir.display())]
    Foreign {
        /// The rejected directory.
        dir: PathBuf,
    },
    /// Another process listens on one of the cluster's ports. The ports cannot change, because the
    /// nodes address each other by them.
    #[error(
        "port {port} of node {node} is taken; is the cluster running already? Stop whatever listens there"
    )]
    PortTaken {
        node: u64,
        /// The port that is in use.
        port: u16,
    },
    /// There are not enough free ports.
    #[error("no free ports on 127.0.0.1")]
    NoPorts,
    /// There is no such node.
    #[error("there is no node {0}")]
    NoNode(u64),
    /// A server exited unexpectedly.
    #[error("node {node} ended by itself ({status}); the end of its log:\n{last}")]
    Exited {
        node: u64,
        status: String,
        /// The last lines of its log.
        last: String,
    },
    /// A condition did not hold in time.
    #[error("{what}: timed out after {waited:?}{}", because(last))]
    Timeout {
        /// The awaited condition.
        what: String,
        /// The time spent waiting.
        waited: Duration,
        /// Why the condition did not hold at the last poll.
        last: String,
    },
    /// A server received the stop signal but did not exit in time.
    #[error("node {node} did not stop within {waited:?}")]
    NotStopped {
        node: u64,
        /// The time spent waiting.
        waited: Duration,
    },
    /// Certificates could not be created.
    #[error("making certificates: {0}")]
    Pki(#[from] PkiError),
    /// The cluster returned an error.
    #[error(transparent)]
    Client(#[from] ClientError),
}

fn because(last: &str) -> String {
    if last.is_empty() { String::new() } else { format!(" ({last})") }
}
