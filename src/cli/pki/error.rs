//! The one error of this module.

use std::path::PathBuf;

use holdfast_client::console::{CliError, Exit};
use holdfast_client::with_causes;
use holdfast_core::crypto::CertificateError;
use holdfast_core::domain::FieldError;

/// A certificate, a CA or a root key could not be made, or not be read.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A file or directory can't be read or written.
    #[error("{}: {what}", path.display())]
    Io {
        /// Which.
        path: PathBuf,
        /// What was tried.
        what: &'static str,
        /// Why it failed.
        #[source]
        source: std::io::Error,
    },
    /// Something is there already.
    #[error("{} exists already; nothing is overwritten", .0.display())]
    Exists(PathBuf),
    /// The directory for a new PKI holds something.
    #[error("{} is not empty; choose a new directory", .0.display())]
    NotEmpty(PathBuf),
    /// No PKI was made in the directory, or making it was interrupted.
    #[error("{} has no CAs (cluster.json is missing): name the directory that has those of the cluster", .0.display())]
    NoPki(PathBuf),
    /// `cluster.json` is not what `pki init` writes.
    #[error("{} is damaged", path.display())]
    ClusterFile {
        /// The file.
        path: PathBuf,
        /// Why.
        #[source]
        source: serde_json::Error,
    },
    /// `cluster.json` was written by a newer version.
    #[error("{} has format {format}; this program knows format 1", path.display())]
    NewerFormat {
        /// The file.
        path: PathBuf,
        /// Its format.
        format: u32,
    },
    /// Others than its owner may read a CA's private key.
    #[error(
        "private key file {} has mode {mode:04o}, so others than its owner may use it: run chmod 0600",
        path.display()
    )]
    KeyMode {
        /// The file.
        path: PathBuf,
        /// Its mode.
        mode: u32,
    },
    /// A CA's private key file holds something else.
    #[error("{} does not hold the CA's private key", .0.display())]
    KeyContent(PathBuf),
    /// A certificate can't be read.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// Two of the CAs are the same.
    #[error(transparent)]
    Authorities(#[from] holdfast_auth::IdentityError),
    /// A value given is not acceptable.
    #[error(transparent)]
    Field(#[from] FieldError),
    /// The CA itself has expired.
    #[error("the {0} CA has expired")]
    CaExpired(&'static str),
    /// The file for browsers could not be made.
    #[error("the file for browsers can't be made")]
    BrowserFile(#[from] p12_keystore::error::Error),
    /// The certificate could not be made.
    #[error("the certificate can't be made")]
    Make(#[from] rcgen::Error),
}

impl From<PkiError> for CliError {
    fn from(error: PkiError) -> Self {
        let exit = match &error {
            PkiError::Field(_) => Exit::Usage,
            PkiError::Exists(_) | PkiError::NotEmpty(_) => Exit::Conflict,
            PkiError::NoPki(_) => Exit::NotFound,
            PkiError::Io { .. }
            | PkiError::ClusterFile { .. }
            | PkiError::NewerFormat { .. }
            | PkiError::KeyMode { .. }
            | PkiError::KeyContent(_)
            | PkiError::Certificate(_)
            | PkiError::Authorities(_)
            | PkiError::CaExpired(_)
            | PkiError::BrowserFile(_)
            | PkiError::Make(_) => Exit::Failed,
        };
        Self::new(exit, with_causes(&error))
    }
}
