//! Decides when a person must be warned that a server's, a portal's or a user's certificate
//! expires.

use super::{DAY_MS, Timestamp};

/// Maximum time before a certificate's expiry at which warnings begin, in milliseconds.
const WARNING_WINDOW_MS: u64 = 30 * DAY_MS;

/// A certificate's expiry, and the time at which the warnings about it begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Expiry {
    /// End of the certificate's validity period.
    pub not_after: Timestamp,
    /// The time from which a person has to renew the certificate.
    pub due_from: Timestamp,
}

impl Expiry {
    /// Returns the expiry of an end-entity certificate. Warnings begin 30 days before it expires,
    /// but not before the last quarter of its lifetime. ACME clients renew a short-lived
    /// certificate when its last third begins, so a certificate that is renewed automatically
    /// causes no warning.
    pub fn of_leaf(not_before: Timestamp, not_after: Timestamp) -> Self {
        let lifetime = not_after.as_millis().saturating_sub(not_before.as_millis());
        let window = WARNING_WINDOW_MS.min(lifetime / 4);
        Self { not_after, due_from: Timestamp::from_millis(not_after.as_millis() - window) }
    }

    /// Returns true if a person has to renew the certificate, or if it has expired.
    pub fn is_due(self, now: Timestamp) -> bool {
        self.due_from <= now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_due_30_days_ahead_but_only_in_its_last_quarter() {
        let day = |days| Timestamp::default().plus_days(days);
        for (lifetime, due_from) in [(3653, 3623), (365, 335), (120, 90), (80, 60), (4, 3)] {
            let expiry = Expiry::of_leaf(day(0), day(lifetime));
            assert!(
                expiry.is_due(day(due_from)) && !expiry.is_due(day(due_from - 1)),
                "{lifetime}"
            );
        }
    }
}
