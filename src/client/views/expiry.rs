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
        self.renewal_due.then(|| match self.not_after_ms {
            0 => format!("{} is not valid", self.name),
            until if self.in_browser => format!(
                "{} in a browser is valid until {}: issue a new .p12 file with `holdfast user \
                 create NAME --out DIR`",
                self.name,
                time(until)
            ),
            until => format!("{} is valid until {}", self.name, time(until)),
        })
    }
}
