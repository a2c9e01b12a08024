//! The rule that a stored secret is never sent to a new host, or to one verified by a new CA.
//! Without this rule, an administrator could point a setting at a host of their own and receive the
//! password of another system there.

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
        // Removing one of these settings also changes the recipient: the system's CAs, or a host of
        // Amazon S3, then apply instead. A removal is harmless only if no host remains. Backups
        // always have a host, because Amazon S3 is the default endpoint.
        let has_host =
            keys.first().is_some_and(|host| *host == "backup.endpoint" || new.get(host).is_some());
        keys.iter().any(|key| new.get(key) != self.get(key) && (has_host || new.get(key).is_some()))
    }

    /// Checks that `new` uses no stored secret with another host or CA. If the change supplies the
    /// secret again, its ciphertext differs from the stored one, so it counts as a new secret.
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
