//! Selects between the certificate that was issued to the server and its stored renewal.

use std::path::{Path, PathBuf};

use holdfast_core::crypto::{
    Authority, Purpose, chain_not_before, first_fingerprint, not_after, read_pem_chain,
};

use super::TlsPaths;

/// Name of the file in the data directory that holds the server's renewed certificate. The server
/// cannot write to the directory of `tls.cert`.
pub const RENEWED_CERTIFICATE_FILE: &str = "certificate.pem";

impl TlsPaths {
    /// Returns the file with the server's current certificate: the renewal in `data_dir` if it
    /// extends `tls.cert`, and otherwise `tls.cert`. A damaged renewal is not an error, because the
    /// server obtains it again.
    pub fn current_cert(&self, data_dir: &Path) -> PathBuf {
        let renewal = data_dir.join(RENEWED_CERTIFICATE_FILE);
        if self.is_extended_by(&renewal) == Some(true) { renewal } else { self.cert.clone() }
    }

    /// Returns whether `renewal_file` holds a valid renewal of `tls.cert` that expires later than
    /// `tls.cert`. Returns `None` if a file cannot be read or verified, or is not a renewal.
    fn is_extended_by(&self, renewal_file: &Path) -> Option<bool> {
        let renewal_chain = read_pem_chain(renewal_file).ok()?;
        let node_ca = Authority::from_pem_file("node", &self.node_ca).ok()?;
        let valid_from = chain_not_before(&renewal_chain).ok()?;
        let renewal = node_ca.verify(&renewal_chain, Purpose::Server, valid_from).ok()?;

        let issued_chain = read_pem_chain(&self.cert).ok()?;
        let issued_leaf = issued_chain.first()?;
        Some(
            renewal.renews? == first_fingerprint(issued_leaf).ok()?
                && renewal.not_after > not_after(issued_leaf).ok()?,
        )
    }
}
