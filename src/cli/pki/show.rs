//! Summarises certificates for display.

use std::net::IpAddr;
use std::path::Path;

use holdfast_core::crypto::{CertificateError, first_fingerprint, read_pem_chain};
use holdfast_core::domain::{Fingerprint, Timestamp};
use rustls_pki_types::CertificateDer;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

use super::PkiError;

/// The main fields of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateSummary {
    /// The subject's distinguished name.
    pub subject: String,
    /// The issuer's distinguished name.
    pub issuer: String,
    /// The certificate's serial number in hexadecimal.
    pub serial: String,
    /// The fingerprint of the certificate or, for a renewal, of the first certificate.
    pub first_fingerprint: Fingerprint,
    /// True for a CA certificate.
    pub is_ca: bool,
    /// The URIs among the subject alternative names.
    pub uris: Vec<String>,
    /// The DNS names and IP addresses among the subject alternative names.
    pub hosts: Vec<String>,
    /// Start of the certificate's validity period.
    pub not_before: Timestamp,
    /// End of the certificate's validity period.
    pub not_after: Timestamp,
}

/// Reads a PEM file and returns a summary of each certificate in it.
pub fn summaries(path: &Path) -> Result<Vec<CertificateSummary>, PkiError> {
    read_pem_chain(path)?.iter().map(summary).collect()
}

pub(super) fn not_after(certificate: &CertificateDer<'_>) -> Result<Timestamp, PkiError> {
    Ok(summary(certificate)?.not_after)
}

fn summary(der: &CertificateDer<'_>) -> Result<CertificateSummary, PkiError> {
    let (_, certificate) =
        X509Certificate::from_der(der).map_err(|_| CertificateError::Malformed)?;

    let mut uris = Vec::new();
    let mut hosts = Vec::new();
    let names = certificate.subject_alternative_name().map_err(|_| CertificateError::Malformed)?;
    for name in names.iter().flat_map(|names| &names.value.general_names) {
        if let GeneralName::URI(uri) = name {
            uris.push((*uri).to_owned());
        } else if let GeneralName::DNSName(host) = name {
            hosts.push((*host).to_owned());
        } else if let GeneralName::IPAddress(bytes) = name {
            hosts.push(format_ip_address(bytes));
        }
    }

    let timestamp_from_seconds = |seconds: i64| {
        Timestamp::from_millis(u64::try_from(seconds).unwrap_or(0).saturating_mul(1000))
    };
    Ok(CertificateSummary {
        subject: certificate.subject().to_string(),
        issuer: certificate.issuer().to_string(),
        serial: hex::encode(certificate.raw_serial()),
        first_fingerprint: first_fingerprint(der)?,
        is_ca: certificate.is_ca(),
        uris,
        hosts,
        not_before: timestamp_from_seconds(certificate.validity().not_before.timestamp()),
        not_after: timestamp_from_seconds(certificate.validity().not_after.timestamp()),
    })
}

fn format_ip_address(bytes: &[u8]) -> String {
    if let Ok(v4) = <[u8; 4]>::try_from(bytes) {
        IpAddr::from(v4).to_string()
    } else if let Ok(v6) = <[u8; 16]>::try_from(bytes) {
        IpAddr::from(v6).to_string()
    } else {
        hex::encode(bytes)
    }
}
