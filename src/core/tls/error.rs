//! The error type of the TLS layer.

use std::path::PathBuf;

use crate::crypto::{CertificateError, CryptoError, PemFault};

/// The error for an unusable certificate, key or TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A private key file can't be read.
    #[error("private key file {} can't be read", path.display())]
    KeyFile {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// A private key file is accessible to users other than its owner.
    #[error(
        "private key file {} has mode {mode:04o}, so others than its owner may use it: run chmod \
         0600",
        path.display()
    )]
    KeyMode { path: PathBuf, mode: u32 },
    /// A private key file does not contain a P-256 key.
    #[error(
        "private key file {} must hold a P-256 key in PKCS #8 as PEM (BEGIN PRIVATE KEY)",
        path.display()
    )]
    KeyContent {
        path: PathBuf,
        #[source]
        source: PemFault,
    },
    /// The portal's private key file does not contain exactly one private key.
    #[error("private key file {} must hold one private key as PEM", path.display())]
    BrowserKey {
        path: PathBuf,
        #[source]
        source: PemFault,
    },
    /// A certificate can't be used.
    #[error("certificate not usable")]
    Certificate(#[from] CertificateError),
    /// A certificate file and a private key file do not match.
    #[error(
        "certificate {} and private key {} can't be used together",
        certificate.display(),
        private_key.display()
    )]
    Pair {
        certificate: PathBuf,
        private_key: PathBuf,
        #[source]
        source: CryptoError,
    },
    /// A certificate and its private key can't be used together.
    #[error("the certificate and its private key can't be used")]
    Crypto(#[from] CryptoError),
    /// The certificate names an identity other than the expected one.
    #[error("the certificate is that of {actual}, expected {expected}")]
    WrongName { expected: String, actual: String },
    /// The agent CA and the operator CA share a key, so devices could not be distinguished from
    /// users.
    #[error("the agent CA and the operator CA must be different")]
    SharedCa,
    /// rustls rejected the TLS configuration.
    #[error("TLS configuration")]
    Rustls(#[from] rustls::Error),
    /// rustls rejected a CA for client certificates.
    #[error("TLS configuration of client certificates")]
    Verifier(#[from] rustls::server::VerifierBuilderError),
}
