//! The errors of this layer. No variant holds any byte of a secret.

use std::path::PathBuf;

use crate::domain::{Epoch, FieldError};

/// Sealing, opening, unlocking, signing or verifying failed.
#[derive(Debug, thiserror::Error)]
pub enum CryptoError {
    /// What is to be sealed does not fit.
    #[error("{what} of {bytes} bytes can't be sealed; {allowed} are allowed")]
    PlaintextLength {
        /// The recovery key or the key package.
        what: &'static str,
        /// Its length.
        bytes: usize,
        /// What would be right.
        allowed: &'static str,
    },
    /// A recovery key to be sealed ends in a zero byte, which the padding could not be told from.
    #[error("a recovery key can't end in a zero byte")]
    PlaintextEnd,
    /// The escrow public key is no usable X25519 key (a point of small order).
    #[error("the escrow public key is not usable")]
    BadPublicKey,
    /// The sealed bytes are not those that were sealed to this key for this purpose: another key, device, volume, key id,
    /// kind, version, epoch or part, or changed bytes.
    #[error("the sealed bytes don't open: they are damaged or belong to something else")]
    DoesNotOpen,
    /// The keyring holds no such epoch.
    #[error("the keyring has no epoch {0}")]
    UnknownEpoch(Epoch),
    /// The keyring's epochs are not 1, 2, 3 and so on, or there is none.
    #[error("the keyring's epochs are not numbered 1, 2, 3 ...")]
    BadEpochs,
    /// The last epoch has the greatest number that there is.
    #[error("there is no epoch after {0}")]
    NoMoreEpochs(Epoch),
    /// The root key file can't be used.
    #[error("root key file {}: {fault}", path.display())]
    RootKeyFile {
        /// The file.
        path: PathBuf,
        /// Why.
        #[source]
        fault: RootKeyFault,
    },
    /// The root key is not the one that counts now.
    #[error(
        "it is not this cluster's current root key: it belongs to another cluster, or was replaced by `holdfast operator rekey`"
    )]
    WrongRootKey,
    /// The root key can't be split so.
    #[error("the root key can't be split into such shares")]
    BadSplitting(#[source] FieldError),
    /// Shares are too few, there twice, or not of one splitting.
    #[error("the shares are too few, or don't belong together")]
    SharesDontFit,
    /// Something wrapped by the root key is damaged, although the root key is right.
    #[error("{0} in the keyring is damaged")]
    DamagedKeyring(&'static str),
    /// Sealing to an epoch's public key and opening again did not give the same bytes.
    #[error("the self-test of epoch {0} failed: what is sealed to it does not open")]
    SelfTest(Epoch),
    /// A private key is no P-256 key in PKCS #8.
    #[error("the private key is not a P-256 key in PKCS #8")]
    BadPrivateKey,
    /// A private key does not belong to the certificate that came with it.
    #[error("the private key does not belong to the certificate")]
    KeyMismatch,
    /// A signer's certificate is not acceptable.
    #[error("the signer's certificate is not acceptable")]
    Signer(#[from] CertificateError),
    /// A valid certificate, but of somebody else.
    #[error("signed by {found}, expected {expected}")]
    WrongSigner {
        /// Who may sign this.
        expected: String,
        /// Who did.
        found: String,
    },
    /// The signature is not over this statement.
    #[error("the signature is wrong")]
    BadSignature,
    /// The statement is about another cluster.
    #[error("the statement is from another cluster")]
    ForeignCluster,
    /// There is no CA of devices yet.
    #[error("there is no agent CA yet")]
    NoAgentCa,
    /// The CA of devices signs nothing any more.
    #[error("agent CA {0} has expired")]
    AgentCaExpired(u32),
    /// The library refused; never expected.
    #[error("{0} failed")]
    Library(&'static str),
}

/// Why a certificate is not acceptable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    /// A file can't be read, or holds no certificate.
    #[error("{}: {what}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// Why.
        what: String,
    },
    /// No certificate was presented.
    #[error("no certificate was presented")]
    Missing,
    /// It is no X.509 certificate.
    #[error("it is not a well-formed X.509 certificate")]
    Malformed,
    /// A CA's certificate does not say that it is a CA.
    #[error("the certificate is not that of a CA")]
    NotACa,
    /// It, or one between it and its CA, is past its end.
    #[error("the certificate has expired")]
    Expired,
    /// It is not valid yet. Most often a clock is wrong.
    #[error("the certificate is not valid yet; check the clocks")]
    NotYetValid,
    /// Its CA is not the one that issues certificates of its kind.
    #[error("the certificate was not issued by the {0} CA")]
    ForeignCa(&'static str),
    /// It was issued for another purpose.
    #[error("the certificate was not issued for this purpose")]
    WrongPurpose,
    /// It was issued by the right CA, but fails for another reason.
    #[error("the certificate is not valid: {0}")]
    Invalid(String),
    /// It has no URI among its names, or more than one.
    #[error("the certificate must carry exactly one URI, not {0}")]
    UriCount(usize),
    /// Its key, or that of its CA, is of another kind.
    #[error("the key of the certificate, or of its CA, is not a P-256 key")]
    KeyType,
    /// Its signature is right, but in the form that would have another fingerprint.
    #[error(
        "the CA's signature is in the form that a deny-list can't know (its s is above half of the curve's order): issue the certificate anew with holdfast pki"
    )]
    SignatureForm,
}

/// Why a root key file can't be used.
#[derive(Debug, thiserror::Error)]
pub enum RootKeyFault {
    /// It can't be opened or read.
    #[error("can't be read: {0}")]
    Io(#[source] std::io::Error),
    /// It is a directory, a pipe or the like.
    #[error("is not a regular file")]
    NotAFile,
    /// Others than its owner may read it, or it may be written.
    #[error("has mode {0:04o}; only its owner may read it and nobody may write it: run chmod 0400")]
    Mode(u32),
    /// It lies among the data, so that whoever copies the data has it too.
    #[error("lies inside the data directory; keep it elsewhere, best on another device")]
    InsideDataDirectory,
    /// Its content is something else.
    #[error("must hold holdfast-root-key-v1: and 64 hexadecimal digits, and nothing else")]
    Content,
}
