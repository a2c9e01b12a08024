//! Errors of a local cluster.

use std::path::PathBuf;
use std::time::Duration;

use holdfast_cli::pki::PkiError;
use holdfast_client::ClientError;

/// An error in creating, starting or stopping a local cluster.
#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    /// A server that runs inside this process could not start, or failed.
    #[error("a server failed: {0}")]
    InProcess(String),
    /// A file or directory can't be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// Path of the file or directory on which the I/O operation failed.
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// The local cluster's description file is malformed or has an unknown format, or a JSON file
    /// could not be encoded.
    #[error("{}: {problem}", path.display())]
    Description {
        /// Path of the local cluster's JSON file that could not be decoded or encoded.
        path: PathBuf,
        /// Why the JSON file could not be decoded or encoded.
        problem: String,
    },
    /// Another process runs a cluster in the directory.
    #[error("{} is in use: another `holdfast dev` or `demo` runs there", dir.display())]
    InUse {
        /// The cluster directory that another process has locked.
        dir: PathBuf,
    },
    /// The directory is not empty and does not contain a cluster.
    #[error(
        "{} is not empty, and no cluster is in it: give a new or empty directory",
        dir.display()
    )]
    Foreign {
        /// The non-empty directory that contains no local cluster.
        dir: PathBuf,
    },
    /// Another process listens on one of the cluster's ports. The ports cannot change, because the
    /// nodes address each other by them.
    #[error(
        "port {port} of node {node} is taken; is the cluster running already? Stop whatever \
         listens there"
    )]
    PortTaken {
        node: u64,
        /// The port that is in use.
        port: u16,
    },
    /// There are not enough free ports.
    #[error("no free ports on 127.0.0.1")]
    NoPorts,
    /// The local cluster has no node with this id.
    #[error("there is no node {0}")]
    NoNode(u64),
    /// A server exited unexpectedly.
    #[error("node {node} exited unexpectedly ({status}); the end of its log:\n{last}")]
    Exited {
        node: u64,
        status: String,
        /// The last lines of the exited server's log.
        last: String,
    },
    /// An awaited condition of the local cluster did not hold before its deadline.
    #[error("{condition}: timed out after {waited:?}{}", format_reason(last))]
    Timeout {
        /// Description of the condition that was awaited.
        condition: String,
        /// How long the condition was awaited before the timeout.
        waited: Duration,
        /// Why the condition did not hold at the last poll.
        last: String,
    },
    /// A server that was expected to stop did not exit in time.
    #[error("node {node} did not stop within {waited:?}")]
    NotStopped {
        node: u64,
        /// How long the server was given to exit.
        waited: Duration,
    },
    /// Certificates could not be created.
    #[error("generating certificates: {0}")]
    Pki(#[from] PkiError),
    /// An API call to the local cluster failed, or its client could not be created.
    #[error(transparent)]
    Client(#[from] ClientError),
}

fn format_reason(last: &str) -> String {
    if last.is_empty() { String::new() } else { format!(" ({last})") }
}
