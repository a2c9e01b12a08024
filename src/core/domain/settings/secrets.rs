//! The rule that a stored secret never follows a new host or CA. Without it, an administrator could
//! read the password of another system at a host of their own.

use super::Settings;
use crate::domain::FieldError;

/// Each secret, with the settings that decide which host receives it or a signature made with it.
/// The host comes first.
pub(super) const RECIPIENTS: [(&str, &[&str]); 6] = [
    ("audit.webhook_secret", &["audit.webhook", "audit.webhook_ca"]),
    ("mail.password", &["mail.server", "mail.ca"]),
    ("backup.secret_access_key", &["backup.endpoint", "backup.region", "backup.ca"]),
    ("directory.password", &["directory.controllers", "directory.ca"]),
    ("portal.client_secret", &["oidc.issuer", "oidc.ca"]),
    ("portal.private_key", &[]),
];

pub(super) fn recipients_of(secret: &str) -> &'static [&'static str] {
    RECIPIENTS.iter().find(|(name, _)| *name == secret).map_or(&[], |(_, recipients)| recipients)
}

impl Settings {
    /// Returns whether `new` may use the secret of this name with another host or CA.
    pub fn changes_recipient(&self, new: &Self, secret: &str) -> bool {
        let keys = recipients_of(secret);
        // A removal selects another recipient too, namely the system's CAs or a host of Amazon S3,
        // unless no host remains.
        let has_host =
            keys.first().is_some_and(|host| *host == "backup.endpoint" || new.get(host).is_some());
        keys.iter().any(|key| new.get(key) != self.get(key) && (has_host || new.get(key).is_some()))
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
                let problem = "must be given again with this change, or removed, because a stored \
                            secret is never used with another host or CA";
                return Err(FieldError::new(secret, problem));
            }
        }

        Ok(())
    }
}
