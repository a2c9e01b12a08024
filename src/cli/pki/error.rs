//! The error type of the PKI module.

use std::path::PathBuf;

use holdfast_client::console::{CliError, Exit};
use holdfast_client::with_causes;
use holdfast_core::crypto::{CertificateError, CryptoError};
use holdfast_core::domain::FieldError;
use holdfast_core::tls::TlsError;

/// An error in creating or reading a certificate, a CA or a root key.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A file or directory can't be read or written.
    #[error("{}: {what}", path.display())]
    Io {
        /// Path of the file or directory on which the I/O operation failed.
        path: PathBuf,
        /// Description of the failed I/O operation, such as "can't be read".
        what: &'static str,
        #[source]
        source: std::io::Error,
    },
    #[error("{} exists already; nothing is overwritten", .0.display())]
    Exists(PathBuf),
    /// The directory for a new PKI is not empty.
    #[error("{} is not empty; choose a new directory", .0.display())]
    NotEmpty(PathBuf),
    /// The directory has no PKI, or its creation was interrupted.
    #[error("{} has no CAs (cluster.json is missing): name the directory that has those of the cluster", .0.display())]
    NoPki(PathBuf),
    /// The PKI directory's `cluster.json` is malformed.
    #[error("{} is damaged", path.display())]
    ClusterFile {
        /// Path of `cluster.json`.
        path: PathBuf,
        /// The error from parsing `cluster.json`.
        #[source]
        source: serde_json::Error,
    },
    /// The PKI directory's `cluster.json` has an unsupported format version, presumably from a
    /// newer release.
    #[error("{} has format {format}; this program knows format 1", path.display())]
    NewerFormat {
        /// Path of `cluster.json`.
        path: PathBuf,
        /// The unsupported format version found in `cluster.json`.
        format: u32,
    },
    /// A private key file or other secret file is accessible to users other than its owner.
    #[error(
        "private key file {} has mode {mode:04o}, so others than its owner may use it: run chmod 0600",
        path.display()
    )]
    KeyMode {
        /// Path of the secret file whose permissions are too open.
        path: PathBuf,
        /// The Unix permission bits of the secret file.
        mode: u32,
    },
    /// A CA's key file does not contain its private key.
    #[error("{} does not hold the CA's private key", .0.display())]
    KeyContent(PathBuf),
    /// A certificate can't be read.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// Two of the node, agent and operator CAs are the same; they must be distinct.
    #[error(transparent)]
    Authorities(#[from] holdfast_auth::IdentityError),
    /// An argument for a certificate, such as a host name or the validity period, is invalid.
    #[error(transparent)]
    Field(#[from] FieldError),
    /// The CA that should issue the certificate has expired. Holds the CA's kind.
    #[error("the {0} CA has expired")]
    CaExpired(&'static str),
    /// The renewals of a certificate could not be created.
    #[error("the renewals of the certificate can't be created")]
    Renewals(#[from] CryptoError),
    /// The certificate that is to be renewed, or its key, can't be loaded.
    #[error(transparent)]
    Identity(#[from] TlsError),
    /// The key file has no certificate that the renewal key decrypts.
    #[error(
        "{} can't be renewed: it was issued with --days, or its CA has expired or was replaced. Obtain a new certificate from `holdfast user create`",
        .0.display()
    )]
    NotRenewable(PathBuf),
    /// The PKCS #12 file could not be created.
    #[error("the PKCS#12 file for browsers can't be created")]
    BrowserFile(#[from] p12_keystore::error::Error),
    /// The certificate could not be generated.
    #[error("the certificate can't be created")]
    Generate(#[from] rcgen::Error),
}

impl From<PkiError> for CliError {
    fn from(error: PkiError) -> Self {
        let exit = match &error {
            PkiError::Field(_) => Exit::Usage,
            PkiError::Exists(_) | PkiError::NotEmpty(_) | PkiError::NotRenewable(_) => {
                Exit::Conflict
            }
            PkiError::NoPki(_) => Exit::NotFound,
            PkiError::Io { .. }
            | PkiError::ClusterFile { .. }
            | PkiError::NewerFormat { .. }
            | PkiError::KeyMode { .. }
            | PkiError::KeyContent(_)
            | PkiError::Certificate(_)
            | PkiError::Authorities(_)
            | PkiError::CaExpired(_)
            | PkiError::Renewals(_)
            | PkiError::Identity(_)
            | PkiError::BrowserFile(_)
            | PkiError::Generate(_) => Exit::Failed,
        };
        Self::new(exit, with_causes(&error))
    }
}
