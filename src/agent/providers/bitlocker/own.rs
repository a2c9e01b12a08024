//! Lists the key protectors of a volume, and identifies those that the agent created.
//!
//! The friendly name of the agent's recovery passwords contains the version under which they are
//! escrowed, and cannot be changed later. The id is the one that Windows assigned, which the
//! recovery screen shows.

use holdfast_core::domain::{KeyVersion, ProtectorId};
use sha2::{Digest as _, Sha256};

use super::api::EncryptableVolumes;
use super::code::{BitLockerError, Code};
use crate::volume::{AgentKey, Fingerprint, KeyName, KeyStatus, Protector, ProtectorType};

const RECOVERY_KEY_NAME_PREFIX: &str = "Holdfast recovery key, version ";
/// Friendly name of the regular unlock protectors that the agent adds.
pub(super) const REGULAR_UNLOCK_NAME: &str = "Holdfast";

/// Values returned by `GetKeyProtectorType`.
mod kind {
    pub(super) const TPM: u32 = 1;
    pub(super) const EXTERNAL_KEY: u32 = 2;
    pub(super) const NUMERICAL_PASSWORD: u32 = 3;
    pub(super) const TPM_AND_PIN: u32 = 4;
    pub(super) const TPM_AND_STARTUP_KEY: u32 = 5;
    pub(super) const TPM_PIN_AND_STARTUP_KEY: u32 = 6;
    pub(super) const PUBLIC_KEY: u32 = 7;
    pub(super) const PASSPHRASE: u32 = 8;
    pub(super) const TPM_CERTIFICATE: u32 = 9;
    pub(super) const SID: u32 = 10;
}

/// A key protector found on a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ProtectorInfo {
    /// The key protector's id as Windows writes it: a GUID in braces.
    pub(super) id: String,
    kind: u32,
    /// The key's id and version, if the agent created this protector.
    pub(super) own: Option<KeyName>,
    /// True if the protector serves only for recovery.
    pub(super) is_for_recovery: bool,
}

impl ProtectorInfo {
    /// Returns true if the protector is a regular unlock method. Certificates do not count: one may
    /// belong to a data recovery agent, which Group Policy adds to every volume.
    pub(super) const fn is_regular_unlock(&self) -> bool {
        !self.is_for_recovery
            && matches!(
                self.kind,
                kind::TPM
                    | kind::EXTERNAL_KEY
                    | kind::TPM_AND_PIN
                    | kind::TPM_AND_STARTUP_KEY
                    | kind::TPM_PIN_AND_STARTUP_KEY
                    | kind::PASSPHRASE
            )
    }

    /// Returns true if the protector unlocks the volume with the TPM alone.
    pub(super) const fn is_tpm_only(&self) -> bool {
        self.kind == kind::TPM
    }

    /// Returns true if the protector asks for a PIN.
    pub(super) const fn has_pin(&self) -> bool {
        matches!(self.kind, kind::TPM_AND_PIN | kind::TPM_PIN_AND_STARTUP_KEY)
    }

    /// Returns true if the protector needs the TPM and a startup key.
    pub(super) const fn has_startup_key(&self) -> bool {
        matches!(self.kind, kind::TPM_AND_STARTUP_KEY | kind::TPM_PIN_AND_STARTUP_KEY)
    }

    /// Returns true for an external key, which can be stored on the operating system volume to
    /// unlock this volume automatically.
    pub(super) const fn is_external_key(&self) -> bool {
        self.kind == kind::EXTERNAL_KEY
    }

    /// Returns true for the certificate of a smart card or of a data recovery agent.
    pub(super) const fn is_certificate(&self) -> bool {
        self.kind == kind::PUBLIC_KEY
    }

    /// Returns the id of a recovery password; `None` for any other protector.
    pub(super) fn password_id(&self) -> Option<ProtectorId> {
        if self.kind == kind::NUMERICAL_PASSWORD { protector_id(&self.id) } else { None }
    }

    pub(super) fn describe(&self) -> Protector {
        let identity = Some(Fingerprint::new(Sha256::digest(&self.id).into()));
        let own = self.own.map(|name| AgentKey { name, status: KeyStatus::Present });
        Protector { kind: self.protector_type(), own, slot: None, identity }
    }

    /// Returns the type under which the protector is reported.
    fn protector_type(&self) -> ProtectorType {
        if self.is_for_recovery {
            return match self.password_id() {
                Some(id) if self.own.is_none() => ProtectorType::RecoveryPassword(id),
                _ => ProtectorType::RecoveryKey,
            };
        }

        match self.kind {
            kind::TPM => ProtectorType::Tpm,
            kind::EXTERNAL_KEY => ProtectorType::ExternalKey,
            kind::TPM_AND_PIN => ProtectorType::TpmPin,
            kind::TPM_AND_STARTUP_KEY => ProtectorType::TpmStartupKey,
            kind::TPM_PIN_AND_STARTUP_KEY => ProtectorType::TpmPinStartupKey,
            kind::PUBLIC_KEY => ProtectorType::SmartCard,
            kind::PASSPHRASE => ProtectorType::Passphrase,
            kind::TPM_CERTIFICATE => ProtectorType::Network,
            kind::SID => ProtectorType::Other("account or group".to_owned()),
            unknown => ProtectorType::Other(format!("type {unknown}")),
        }
    }
}

/// Returns the friendly name for a recovery key that the agent creates.
pub(super) fn friendly_name(version: KeyVersion) -> String {
    format!("{RECOVERY_KEY_NAME_PREFIX}{version}")
}

fn parse_version(name: &str) -> Option<KeyVersion> {
    let version = KeyVersion::new(name.strip_prefix(RECOVERY_KEY_NAME_PREFIX)?.parse().ok()?);
    // `+3` and `03` also parse as numbers, but the agent never writes them.
    (friendly_name(version) == name).then_some(version)
}

/// Parses a protector id, which Windows writes as a GUID in braces.
pub(super) fn protector_id(text: &str) -> Option<ProtectorId> {
    text.strip_prefix('{')?.strip_suffix('}')?.parse().ok()
}

/// Returns all protectors of a volume. Other programs may add and remove protectors concurrently;
/// one that has disappeared is skipped.
pub(super) fn list_protectors(
    windows: &impl EncryptableVolumes,
    volume: &str,
) -> Result<Vec<ProtectorInfo>, BitLockerError> {
    let ids = match windows.get_key_protectors(volume) {
        Err(BitLockerError::Code(Code::FVE_E_NOT_ACTIVATED)) => Vec::new(),
        ids => ids?,
    };

    let mut protectors = Vec::with_capacity(ids.len());
    for id in ids {
        match read_protector(windows, volume, id) {
            Ok(protector) => protectors.push(protector),
            Err(BitLockerError::Code(
                Code::E_INVALIDARG | Code::FVE_E_PROTECTOR_NOT_FOUND | Code::FVE_E_NOT_ACTIVATED,
            )) => {}
            Err(fault) => return Err(fault),
        }
    }

    Ok(protectors)
}

fn read_protector(
    windows: &impl EncryptableVolumes,
    volume: &str,
    id: String,
) -> Result<ProtectorInfo, BitLockerError> {
    let kind = windows.get_key_protector_type(volume, &id)?;
    if kind != kind::NUMERICAL_PASSWORD {
        return Ok(ProtectorInfo { id, kind, own: None, is_for_recovery: false });
    }

    let name = windows.get_key_protector_friendly_name(volume, &id)?;
    let own =
        parse_version(&name).zip(protector_id(&id)).map(|(version, id)| KeyName { id, version });
    Ok(ProtectorInfo { id, kind, own, is_for_recovery: true })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_friendly_name_marks_an_agent_key() {
        let third = KeyVersion::new(3);
        assert_eq!(parse_version(&friendly_name(third)), Some(third));

        for other in [
            "",
            "3",
            "Holdfast",
            "Holdfast recovery key, version 03",
            "Holdfast recovery key, version +3",
        ] {
            assert_eq!(parse_version(other), None, "{other}");
        }
    }

    #[test]
    fn an_id_is_a_guid_in_braces() {
        let id = protector_id("{24B0AA32-F8D0-40BA-BB05-73A800324C09}").unwrap();
        assert_eq!(id.prefix().to_string(), "24b0aa32");
        // A self-encrypting drive returns this before BitLocker manages it.
        assert_eq!(protector_id("BitLocker"), None);
    }
}
