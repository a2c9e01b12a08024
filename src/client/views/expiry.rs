//! Output types for the certificates in the cluster status.

use holdfast_proto::v1::{self, CertificateKind};
use serde::Serialize;

use crate::console::time;

/// The expiry of a certificate that the cluster depends on.
#[derive(Debug, Serialize)]
pub(super) struct ExpiryView {
    /// What the certificate is for, such as "node CA" or "operator/alice".
    name: String,
    /// The expiry time, in milliseconds since the Unix epoch; 0 if the certificate is not valid.
    not_after_ms: u64,
    /// Whether a person has to renew the certificate now.
    renewal_due: bool,
    /// Whether this is a user's certificate that is installed in a browser.
    in_browser: bool,
}

impl From<v1::CertificateExpiry> for ExpiryView {
    fn from(expiry: v1::CertificateExpiry) -> Self {
        let kind = expiry.kind();
        let v1::CertificateExpiry { name, not_after_ms, renewal_due, .. } = expiry;
        let in_browser = kind == CertificateKind::UserInBrowser;
        Self { name, not_after_ms, renewal_due, in_browser }
    }
}

impl ExpiryView {
    /// Returns the certificate's name and expiry if a person has to renew it.
    pub(super) fn summary(&self) -> Option<String> {
        if !self.renewal_due {
            return None;
        }

        let name = &self.name;
        let is_invalid = self.not_after_ms == 0;
        if is_invalid {
            return Some(format!("{name} is not valid"));
        }

        let expiry = time(self.not_after_ms);
        if self.in_browser {
            return Some(format!(
                "{name} in a browser is valid until {expiry}: issue a new .p12 file with \
                         `holdfast user create NAME --out DIR`"
            ));
        }

        Some(format!("{name} is valid until {expiry}"))
    }
}
