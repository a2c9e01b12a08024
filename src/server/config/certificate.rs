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
        let stored = data_dir.join(RENEWED_CERTIFICATE_FILE);
        if self.is_extended_by(&stored) == Some(true) { stored } else { self.cert.clone() }
    }

    fn is_extended_by(&self, stored: &Path) -> Option<bool> {
        let stored = read_pem_chain(stored).ok()?;
        let node_ca = Authority::from_pem_file("node", &self.node_ca).ok()?;
        let renewal = node_ca.verify(&stored, Purpose::Server, chain_not_before(&stored).ok()?);
        let renewal = renewal.ok()?;

        let issued = read_pem_chain(&self.cert).ok()?;
        let issued = issued.first()?;
        Some(
            renewal.renews? == first_fingerprint(issued).ok()?
                && renewal.not_after > not_after(issued).ok()?,
        )
    }
}
