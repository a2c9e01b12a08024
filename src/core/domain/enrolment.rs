//! Enrolment token bindings and the public key of a certificate.

use std::fmt;

use super::{FieldError, GroupName, limits};

/// A certificate's public key: an uncompressed P-256 point (the byte 4, then x and y).
pub type CertificateKey = [u8; 65];

/// The devices that may use an enrolment token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenBinding {
    /// The group that the enrolled devices join.
    pub group: GroupName,
    /// The number of devices that may enrol.
    pub count: u32,
}

impl TokenBinding {
    /// Creates an enrolment token binding for up to `count` devices of a group.
    pub fn group(name: GroupName, count: u32) -> Result<Self, FieldError> {
        if (1..=limits::MAX_DEVICES_PER_TOKEN).contains(&count) {
            Ok(Self { group: name, count })
        } else {
            Err(FieldError::new("count", format!("must be 1 to {}", limits::MAX_DEVICES_PER_TOKEN)))
        }
    }
}

/// Formats which devices may use the enrolment token. The text appears in audit records and must
/// never change.
impl fmt::Display for TokenBinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} devices of group {}", self.count, self.group)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_device_count_must_be_within_limits() {
        let name: GroupName = "berlin".parse().unwrap();
        assert_eq!(TokenBinding::group(name.clone(), 100_000).unwrap().count, 100_000);
        for bad in [0, 100_001, u32::MAX] {
            assert_eq!(TokenBinding::group(name.clone(), bad).unwrap_err().field, "count");
        }
    }
}
