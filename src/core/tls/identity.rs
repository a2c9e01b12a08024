//! A certificate chain and its private key, loaded from files.

use std::fmt;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use zeroize::Zeroizing;

use crate::crypto::pem::read_private_key;
use crate::crypto::{Leaf, NodeSigner, Secret, check_pair, read_pem_chain};
use crate::domain::{Actor, ClusterId, NodeId};
use crate::fs::exposed_mode;
use crate::fs::private::read_secret;

use super::TlsError;

/// Maximum size of a private key file, in bytes. The file may also contain the certificate chain.
const MAX_KEY_FILE_BYTES: u64 = 256 * 1024;

/// A certificate chain and the private key of its leaf. The key is never printed.
#[derive(Clone)]
pub struct Identity {
    chain: Vec<CertificateDer<'static>>,
    leaf: Leaf,
    private_key: Arc<Secret>,
}

impl Identity {
    /// Creates an identity from a chain (DER, leaf first) and the leaf's private key (PKCS #8,
    /// DER).
    ///
    /// # Errors
    /// Fails if the chain is empty or the leaf is malformed.
    pub fn new(chain: Vec<CertificateDer<'static>>, private_key: Secret) -> Result<Self, TlsError> {
        let first = chain.first().ok_or(crate::crypto::CertificateError::Missing)?;
        let leaf = Leaf::read(first)?;
        Ok(Self { chain, leaf, private_key: Arc::new(private_key) })
    }

    /// Loads a TLS identity, a certificate chain and its private key, from PEM files. The key file
    /// must be owner-only.
    ///
    /// # Errors
    /// Returns an error that names the file and the problem, or both files if the key does not
    /// match the certificate.
    pub fn load(certificate: &Path, private_key: &Path) -> Result<Self, TlsError> {
        let chain = read_pem_chain(certificate)?;
        let identity = Self::new(chain, load_private_key(private_key)?)?;
        check_pair(&identity.leaf, identity.private_key.expose_secret()).map_err(|source| {
            let (certificate, private_key) = (certificate.to_owned(), private_key.to_owned());
            TlsError::Pair { certificate, private_key, source }
        })?;
        Ok(identity)
    }

    /// Returns the fields of the leaf certificate. This type does not verify the certificate.
    pub const fn leaf(&self) -> &Leaf {
        &self.leaf
    }

    /// Returns the identity's certificate chain, leaf first.
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.chain
    }

    /// Checks that the certificate names `actor`.
    ///
    /// # Errors
    /// Fails if it names another identity.
    pub fn expect(&self, cluster: ClusterId, actor: &Actor) -> Result<(), TlsError> {
        let expected = actor.spiffe_uri(cluster);
        if self.leaf.uri == expected {
            return Ok(());
        }
        Err(TlsError::WrongName { expected, found: self.leaf.uri.clone() })
    }

    /// Returns a signer of receipts, checkpoints and backups that uses this identity's private key.
    ///
    /// # Errors
    /// Fails if the certificate is not this node's, or the key does not match it.
    pub fn node_signer(&self, cluster: ClusterId, node: NodeId) -> Result<NodeSigner, TlsError> {
        let chain = self.chain.iter().map(|der| Bytes::copy_from_slice(der)).collect();
        Ok(NodeSigner::new(cluster, node, chain, self.private_key.expose_secret())?)
    }

    /// Returns a copy of the identity's private key for rustls to own.
    pub(super) fn rustls_key(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.private_key.expose_secret().to_vec()).into()
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({}, [redacted])", self.leaf.uri)
    }
}

fn load_private_key(path: &Path) -> Result<Secret, TlsError> {
    read_private_key(&read_key_file(path)?)
        .map_err(|source| TlsError::KeyContent { path: path.to_owned(), source })
}

/// Reads a key file, which must be owner-only.
pub(super) fn read_key_file(path: &Path) -> Result<Zeroizing<Vec<u8>>, TlsError> {
    let failed = |source| TlsError::KeyFile { path: path.to_owned(), source };
    let file = File::open(path).map_err(failed)?;
    if let Some(mode) = exposed_mode(&file.metadata().map_err(failed)?) {
        return Err(TlsError::KeyMode { path: path.to_owned(), mode });
    }
    read_secret(file, MAX_KEY_FILE_BYTES).map_err(failed)
}
