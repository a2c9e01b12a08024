//! The rule that a stored secret never follows a new host or CA. Without it, an administrator could
//! read the password of another system at a host of their own.

use super::Settings;
use crate::domain::FieldError;

/// Each secret, with the settings that decide which host receives it or a signature made with it.
pub(super) const RECIPIENTS: [(&str, &[&str]); 6] = [
    ("audit.webhook_secret", &["audit.webhook", "audit.webhook_ca"]),
    ("mail.password", &["mail.server"]),
    ("backup.secret_access_key", &WITH_FALLBACK),
    ("directory.password", &["directory.controllers", "directory.ca"]),
    ("portal.client_secret", &["oidc.issuer", "oidc.ca"]),
    ("portal.private_key", &[]),
];
/// The settings whose removal also selects another recipient: a host of Amazon S3, whose name
/// includes the region, or the system's CAs. Without any of the others, no connection is made.
const WITH_FALLBACK: [&str; 3] = ["backup.endpoint", "backup.region", "backup.ca"];

pub(super) fn recipients_of(secret: &str) -> &'static [&'static str] {
    RECIPIENTS.iter().find(|(name, _)| *name == secret).map_or(&[], |(_, recipients)| recipients)
}

impl Settings {
    /// Returns whether `new` may use the secret of this name with another host or CA.
    pub fn changes_recipient(&self, new: &Self, secret: &str) -> bool {
        recipients_of(secret).iter().any(|key| {
            new.get(key) != self.get(key) && (new.get(key).is_some() || WITH_FALLBACK.contains(key))
        })
    }

    /// Checks that `new` uses no stored secret with another host or CA. A secret that the change
    /// supplies again has another ciphertext.
    ///
    /// # Errors
    /// The error names the secret.
    pub fn check_stored_secrets(&self, new: &Self) -> Result<(), FieldError> {
        for (secret, _) in RECIPIENTS {
            let is_kept = self.get(secret).is_some() && self.get(secret) == new.get(secret);
            if is_kept && self.changes_recipient(new, secret) {
                let what = "must be given again with this change, or removed, because a stored \
                            secret is never used with another host or CA";
                return Err(FieldError::new(secret, what));
            }
        }
        Ok(())
    }
}
