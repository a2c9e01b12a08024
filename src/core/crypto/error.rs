//! Errors of the cryptography layer. No variant contains any byte of a secret.

use std::path::PathBuf;

use crate::domain::{Epoch, FieldError};

/// A failure to encrypt, decrypt, unlock, sign or verify.
#[derive(Debug, thiserror::Error)]
pub enum CryptoError {
    /// The recovery key or key package to be encrypted is empty or too long.
    #[error("{secret} of {bytes} bytes can't be encrypted; {allowed} are allowed")]
    PlaintextLength {
        /// Names the secret that has the invalid length: "a recovery key" or "a key package".
        secret: &'static str,
        /// Length of the rejected plaintext, in bytes.
        bytes: usize,
        /// The allowed plaintext lengths in bytes, as text for the error message.
        allowed: &'static str,
    },
    /// A recovery key to be encrypted ends in a zero byte, which is indistinguishable from padding.
    #[error("a recovery key can't end in a zero byte")]
    TrailingZeroByte,
    /// The escrow public key is not a usable key of its suite, such as a point of small order.
    #[error("the escrow public key is not usable")]
    BadPublicKey,
    /// Decryption failed. The ciphertext was modified, or was created for another key, device,
    /// volume, key id, kind, version, epoch or part.
    #[error("decryption failed: the ciphertext is damaged or belongs to another key or context")]
    DecryptionFailed,
    /// The keyring has no escrow key for the requested epoch.
    #[error("the keyring has no epoch {0}")]
    UnknownEpoch(Epoch),
    /// The keyring has no epochs, or they do not ascend from 1.
    #[error("the keyring's epochs must start at 1 and increase (gaps are allowed)")]
    BadEpochs,
    /// No further epoch can be created, because the last one has the highest possible number.
    #[error("there is no epoch after {0}")]
    EpochsExhausted(Epoch),
    /// The root key file can't be used.
    #[error("root key file {}: {fault}", path.display())]
    RootKeyFile {
        path: PathBuf,
        #[source]
        fault: RootKeyFault,
    },
    /// The root key is not the cluster's current one.
    #[error(
        "it is not this cluster's current root key: it belongs to another cluster, or was \
         replaced by `holdfast root-key rekey`"
    )]
    WrongRootKey,
    /// The root key cannot be split with this share count or threshold.
    #[error("the root key can't be split into such shares")]
    InvalidShareParameters(#[source] FieldError),
    /// The key shares are too few, duplicated, or from different share sets.
    #[error("the shares are too few, or don't belong together")]
    IncompatibleShares,
    /// A key wrapped by the root key is corrupt, although the root key is correct.
    #[error("{0} in the keyring is damaged")]
    DamagedKeyring(&'static str),
    /// An encrypt-and-decrypt round trip with an epoch's key pair did not return the original
    /// bytes.
    #[error("the self-test of epoch {0} failed: data encrypted to it can't be decrypted")]
    SelfTest(Epoch),
    /// A private key is not a P-256 key in PKCS #8.
    #[error("the private key is not a P-256 key in PKCS #8")]
    BadPrivateKey,
    /// A private key does not belong to the certificate that came with it.
    #[error("the private key does not belong to the certificate")]
    KeyMismatch,
    /// A signer's certificate is not acceptable.
    #[error("the signer's certificate is not acceptable")]
    Signer(#[from] CertificateError),
    /// The signer's certificate is valid but names an identity that may not sign this statement.
    #[error("signed by {actual}, expected {expected}")]
    WrongSigner {
        /// The identity that may sign this statement.
        expected: String,
        /// The identity (URI) in the certificate of the actual signer.
        actual: String,
    },
    /// The signature does not match the statement.
    #[error("the signature is wrong")]
    BadSignature,
    /// A signed statement, escrow key or key binding belongs to another cluster.
    #[error("the statement is from another cluster")]
    ForeignCluster,
    /// No agent CA has been created yet.
    #[error("there is no agent CA yet")]
    NoAgentCa,
    /// The agent CA has expired and can no longer sign.
    #[error("agent CA {0} has expired")]
    AgentCaExpired(u32),
    /// An unexpected error in a cryptography library.
    #[error("{0} failed")]
    Library(&'static str),
}

/// The reason why a certificate is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    /// A certificate file is unreadable or does not contain valid certificates.
    #[error("{}: {problem}", path.display())]
    File { path: PathBuf, problem: String },
    #[error("no certificate was presented")]
    Missing,
    /// The bytes are not a valid X.509 certificate.
    #[error("it is not a well-formed X.509 certificate")]
    Malformed,
    /// A certificate used as a CA is not marked as one.
    #[error("the certificate is not that of a CA")]
    NotACa,
    /// The certificate or one of its intermediates has expired.
    #[error("the certificate has expired")]
    Expired,
    /// The certificate is not valid yet. Usually a clock is wrong.
    #[error("the certificate is not valid yet; check the clocks")]
    NotYetValid,
    /// The issuer is not the CA for this kind of certificate.
    #[error("the certificate was not issued by the {0} CA")]
    ForeignCa(&'static str),
    /// The certificate lacks the required extended key usage.
    #[error("the certificate was not issued for this purpose")]
    WrongPurpose,
    /// The certificate chain failed verification for a reason that has no variant of its own; the
    /// text describes it.
    #[error("the certificate is not valid: {0}")]
    Invalid(String),
    /// The certificate has no URI SAN, or more than one.
    #[error("the certificate must carry exactly one URI, not {0}")]
    UriCount(usize),
    /// The key of the certificate or of its CA is not a P-256 key.
    #[error("the key of the certificate, or of its CA, is not a P-256 key")]
    KeyType,
    /// The signature is valid but in high-S form, which would give the certificate a second
    /// fingerprint.
    #[error(
        "the CA's signature is not in low-S form (its s is above half of the curve's order), \
         which could bypass the deny-list: reissue the certificate with holdfast cert"
    )]
    SignatureForm,
}

/// The reason why a root key file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RootKeyFault {
    /// The root key file cannot be opened or read.
    #[error("can't be read: {0}")]
    Io(#[source] std::io::Error),
    /// The root key's path is a directory, a pipe or another special file.
    #[error("is not a regular file")]
    NotAFile,
    /// The root key file's mode is not 0400: for example, it is writable, or readable by users
    /// other than its owner.
    #[error("has mode {0:04o}; only its owner may read it and nobody may write it: run chmod 0400")]
    Mode(u32),
    /// The root key file is inside the data directory, so every copy of the data would include the
    /// root key.
    #[error("lies inside the data directory; keep it elsewhere, preferably on another device")]
    InsideDataDirectory,
    /// The root key file does not contain the root key prefix followed by 64 hexadecimal digits.
    #[error("must hold holdfast-root-key-v1: and 64 hexadecimal digits, and nothing else")]
    Content,
}
