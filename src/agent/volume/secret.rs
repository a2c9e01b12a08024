//! Secrets that unlock a volume.

use holdfast_core::crypto::Secret;
use holdfast_core::domain::{FieldError, ProtectorKind, RecoveryKey};

/// Longest secret that unlocks a volume, in bytes: the largest key file that cryptsetup reads.
pub const UNLOCK_SECRET_BYTES: usize = 8 * 1024 * 1024;

/// Where a secret that unlocks a volume comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnlockOrigin {
    /// A person typed it.
    Passphrase,
    /// A key file holds it.
    KeyFile,
    /// It is a recovery key that this process has made or was given.
    RecoveryKey,
    /// It is the key that the agent keeps for itself in a slot of its own.
    AdminKey,
    /// There is none: the system opens the volume by itself.
    System,
}

/// A secret that unlocks a volume, byte by byte as its slot wants it.
#[derive(Debug)]
pub struct UnlockSecret {
    origin: UnlockOrigin,
    bytes: Secret,
}

impl UnlockSecret {
    /// Takes the secret over.
    ///
    /// # Errors
    /// If it is empty (cryptsetup takes that for "don't ask") or longer than [`UNLOCK_SECRET_BYTES`].
    pub fn new(origin: UnlockOrigin, bytes: Secret) -> Result<Self, FieldError> {
        match bytes.expose_secret().len() {
            0 => Err(FieldError::new("secret", "must not be empty")),
            length if length > UNLOCK_SECRET_BYTES => {
                Err(FieldError::new("secret", format!("has more than {UNLOCK_SECRET_BYTES} bytes")))
            }
            _ => Ok(Self { origin, bytes }),
        }
    }

    /// A recovery key, as it has to be typed: its dashes and its case belong to it.
    pub fn of_recovery_key(key: &RecoveryKey) -> Self {
        let bytes = Secret::new(key.expose_secret().as_bytes().to_vec());
        Self { origin: UnlockOrigin::RecoveryKey, bytes }
    }

    /// Stands for the secret of a volume that its system opens by itself, and whose provider looks at none.
    pub(crate) fn needless() -> Self {
        Self { origin: UnlockOrigin::System, bytes: Secret::new(Vec::new()) }
    }

    /// The recovery key that it is, if a person has typed one: its dashes and its case are put right.
    #[cfg_attr(windows, allow(dead_code, reason = "BitLocker asks for none while Windows runs"))]
    pub(crate) fn recovery_key(&self, kind: ProtectorKind) -> Option<RecoveryKey> {
        let text = std::str::from_utf8(self.expose_secret()).ok()?;
        RecoveryKey::parse_lenient(kind, text).ok()
    }

    /// Where it comes from.
    pub const fn origin(&self) -> UnlockOrigin {
        self.origin
    }

    /// Another one of the same secret. Both are wiped.
    pub(crate) fn duplicate(&self) -> Self {
        Self { origin: self.origin, bytes: Secret::new(self.bytes.expose_secret().to_vec()) }
    }

    /// What a person gave, without its line end, or with one if it has none: files and pipes often have one too many or too few, and a
    /// slot wants each byte. `None` of a secret that no person gave.
    pub(crate) fn with_other_end(&self) -> Option<Self> {
        if !matches!(self.origin, UnlockOrigin::Passphrase | UnlockOrigin::KeyFile) {
            return None;
        }
        let bytes = self.expose_secret();
        let other = without_line_end(bytes).map_or_else(|| [bytes, b"\n"].concat(), <[u8]>::to_vec);
        Self::new(self.origin, Secret::new(other)).ok()
    }

    /// Whether it is one line of text with its end: nobody can type that.
    pub(crate) fn is_a_line(&self) -> bool {
        let line = without_line_end(self.expose_secret()).map(std::str::from_utf8);
        line.is_some_and(|line| line.is_ok_and(|line| !line.contains(char::is_control)))
    }

    pub(crate) fn expose_secret(&self) -> &[u8] {
        self.bytes.expose_secret()
    }
}

/// A line without its end, as Unix or Windows writes it; `None` if it has none.
pub(crate) fn without_line_end(line: &[u8]) -> Option<&[u8]> {
    line.strip_suffix(b"\r\n").or_else(|| line.strip_suffix(b"\n"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that can't go on has failed")]
mod tests {
    use super::*;

    #[test]
    fn what_a_person_gave_has_another_form_with_a_line_end_more_or_less() {
        let other = |origin, bytes: &[u8]| {
            let secret = UnlockSecret::new(origin, Secret::new(bytes.to_vec())).unwrap();
            secret.with_other_end().map(|other| other.expose_secret().to_vec())
        };
        for (given, wanted) in [
            (&b"correct horse"[..], Some(&b"correct horse\n"[..])),
            (b"correct horse\n", Some(b"correct horse")),
            (b"correct horse\r\n", Some(b"correct horse")),
            (b"two\nlines\n\n", Some(b"two\nlines\n")),
            (b"\n", None),
        ] {
            assert_eq!(other(UnlockOrigin::Passphrase, given).as_deref(), wanted);
        }
        assert_eq!(other(UnlockOrigin::AdminKey, b"correct horse"), None);
    }

    #[test]
    fn a_passphrase_with_a_line_end_is_told_from_a_key_file_of_bytes() {
        let is_a_line = |bytes: &[u8]| {
            let secret = UnlockSecret::new(UnlockOrigin::Passphrase, Secret::new(bytes.to_vec()));
            secret.unwrap().is_a_line()
        };
        assert!(is_a_line("pferd, hölzern\r\n".as_bytes()) && is_a_line(b"correct horse\n"));
        for other in [&b"correct horse"[..], b"two\nlines\n", b"\xff\xfe\n", b"\0\n"] {
            assert!(!is_a_line(other), "{other:?}");
        }
    }
}
