//! Certificate signing requests (CSRs) of devices (PKCS #10, RFC 2986). They are parsed strictly,
//! because the sender is not yet authenticated.

use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::cri_attributes::ParsedCriAttribute;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{FromDer as _, GeneralName};
use x509_parser::x509::X509Version;

use crate::domain::{CertificateKey, limits};

use super::key_pair::{certified_key, is_ecdsa_sha256};

/// The reason why a CSR is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CsrError {
    /// The CSR is empty or too long.
    #[error("must have 1 to {max} bytes", max = limits::MAX_CSR_BYTES)]
    Size,
    /// The bytes are not a valid CSR.
    #[error("is not a valid certificate request (PKCS #10, DER)")]
    Malformed,
    /// The key or signature algorithm is not the allowed one.
    #[error("has a key that is not a P-256 key, or is not signed with SHA-256")]
    KeyType,
    /// The CSR is not signed by its own key, so the sender may not have the private key.
    #[error("is not signed by its own key")]
    Signature,
    /// The CSR requests a name other than the device's.
    #[error("asks for another name than the device's own URI")]
    ForeignName,
    /// The CSR requests something other than a name.
    #[error("asks for something besides a name")]
    Extension,
}

impl CsrError {
    /// Returns the reason in UPPER_SNAKE, as used in audit records and errors.
    pub const fn reason(self) -> &'static str {
        match self {
            Self::Size => "CSR_SIZE",
            Self::Malformed => "CSR_MALFORMED",
            Self::KeyType => "CSR_KEY_TYPE",
            Self::Signature => "CSR_SIGNATURE",
            Self::ForeignName => "CSR_FOREIGN_NAME",
            Self::Extension => "CSR_EXTENSION",
        }
    }
}

/// Parses a CSR and returns the public key to certify. The CSR must be signed by that key, and may
/// request the name `uri` and nothing else. Its subject is ignored because it is not used.
pub fn read_csr(der: &[u8], uri: &str) -> Result<CertificateKey, CsrError> {
    if !(1..=limits::MAX_CSR_BYTES).contains(&der.len()) {
        return Err(CsrError::Size);
    }

    let Ok(([], request)) = X509CertificationRequest::from_der(der) else {
        return Err(CsrError::Malformed);
    };
    let info = &request.certification_request_info;
    if info.version != X509Version::V1 {
        return Err(CsrError::Malformed);
    }

    let public_key = certified_key(&info.subject_pki).ok_or(CsrError::KeyType)?;
    if !is_ecdsa_sha256(&request.signature_algorithm) {
        return Err(CsrError::KeyType);
    }

    UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, public_key)
        .verify(info.raw, request.signature_value.data.as_ref())
        .map_err(|_| CsrError::Signature)?;

    check_extensions(&request, uri)?;
    Ok(public_key)
}

/// Checks that the CSR has at most one extension request, with at most one extension: the subject
/// alternative name.
fn check_extensions(request: &X509CertificationRequest<'_>, uri: &str) -> Result<(), CsrError> {
    let mut attributes = request.certification_request_info.iter_attributes();
    let Some(first) = attributes.next() else { return Ok(()) };
    let ParsedCriAttribute::ExtensionRequest(extension_request) = first.parsed_attribute() else {
        return Err(CsrError::Extension);
    };

    let mut extensions = extension_request.extensions.iter();
    if attributes.next().is_some() {
        return Err(CsrError::Extension);
    }

    let Some(extension) = extensions.next() else { return Ok(()) };
    let ParsedExtension::SubjectAlternativeName(names) = extension.parsed_extension() else {
        return Err(CsrError::Extension);
    };
    if extensions.next().is_some() {
        return Err(CsrError::Extension);
    }

    match names.general_names.as_slice() {
        [GeneralName::URI(requested_uri)] if *requested_uri == uri => Ok(()),
        _ => Err(CsrError::ForeignName),
    }
}

#[cfg(test)]
mod tests;
