//! Which protectors there are, and which of them are ours.
//!
//! A recovery password of ours bears the version that it is escrowed as in its friendly name, which nobody can change later. Its id is
//! the one that Windows gave it: what the recovery screen shows.

use holdfast_core::domain::{KeyVersion, ProtectorId};

use super::api::EncryptableVolumes;
use super::code::{Code, Fault};
use crate::volume::{KeyName, Protector, ProtectorType, Standing};

const RECOVERY_KEY: &str = "Holdfast recovery key, version ";
/// Name of the protectors that unlock a volume day to day, if the agent added them.
pub(super) const DAY_TO_DAY: &str = "Holdfast";

/// Numbers of `GetKeyProtectorType`.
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

/// A protector as it was found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Found {
    /// Its id, as Windows writes it.
    pub(super) id: String,
    kind: u32,
    /// The key, if it is one of ours.
    pub(super) own: Option<KeyName>,
}

impl Found {
    /// Whether somebody unlocks the volume with it from day to day. A certificate may be that of a data recovery agent, which Group
    /// Policy adds to every volume.
    pub(super) const fn is_day_to_day(&self) -> bool {
        matches!(
            self.kind,
            kind::TPM
                | kind::EXTERNAL_KEY
                | kind::TPM_AND_PIN
                | kind::TPM_AND_STARTUP_KEY
                | kind::TPM_PIN_AND_STARTUP_KEY
                | kind::PASSPHRASE
        )
    }

    pub(super) const fn is_others_recovery_password(&self) -> bool {
        self.kind == kind::NUMERICAL_PASSWORD && self.own.is_none()
    }

    /// Whether it can be kept on the volume of Windows to unlock this one.
    pub(super) const fn is_external_key(&self) -> bool {
        self.kind == kind::EXTERNAL_KEY
    }

    pub(super) fn describe(&self) -> Protector {
        let foreign = protector_id(&self.id).filter(|_| self.own.is_none());
        let kind = match self.kind {
            kind::TPM => ProtectorType::Tpm,
            kind::EXTERNAL_KEY => ProtectorType::ExternalKey,
            kind::NUMERICAL_PASSWORD => {
                foreign.map_or(ProtectorType::RecoveryKey, ProtectorType::RecoveryPassword)
            }
            kind::TPM_AND_PIN => ProtectorType::TpmPin,
            kind::TPM_AND_STARTUP_KEY => ProtectorType::TpmStartupKey,
            kind::TPM_PIN_AND_STARTUP_KEY => ProtectorType::TpmPinStartupKey,
            kind::PUBLIC_KEY => ProtectorType::SmartCard,
            kind::PASSPHRASE => ProtectorType::Passphrase,
            kind::TPM_CERTIFICATE => ProtectorType::Network,
            kind::SID => ProtectorType::Other("account or group".to_owned()),
            unknown => ProtectorType::Other(format!("type {unknown}")),
        };
        Protector { kind, own: self.own.map(|name| (name, Standing::Present)), slot: None }
    }
}

/// The friendly name of a recovery key of ours.
pub(super) fn friendly_name(version: KeyVersion) -> String {
    format!("{RECOVERY_KEY}{version}")
}

fn version(name: &str) -> Option<KeyVersion> {
    let version = KeyVersion::new(name.strip_prefix(RECOVERY_KEY)?.parse().ok()?);
    // `+3` and `03` are numbers too, and not ours.
    (friendly_name(version) == name).then_some(version)
}

/// The id of a protector: Windows writes a GUID in braces.
pub(super) fn protector_id(text: &str) -> Option<ProtectorId> {
    text.strip_prefix('{')?.strip_suffix('}')?.parse().ok()
}

/// All protectors of a volume. Others may add and remove some at the same time: one that is gone already is left out.
pub(super) fn protectors(
    windows: &impl EncryptableVolumes,
    volume: &str,
) -> Result<Vec<Found>, Fault> {
    let ids = match windows.get_key_protectors(volume) {
        Err(Fault::Code(Code::FVE_E_NOT_ACTIVATED)) => Vec::new(),
        ids => ids?,
    };
    let mut found = Vec::with_capacity(ids.len());
    for id in ids {
        match look_at(windows, volume, &id) {
            Ok((kind, own)) => found.push(Found { id, kind, own }),
            Err(Fault::Code(
                Code::E_INVALIDARG | Code::FVE_E_PROTECTOR_NOT_FOUND | Code::FVE_E_NOT_ACTIVATED,
            )) => {}
            Err(fault) => return Err(fault),
        }
    }
    Ok(found)
}

fn look_at(
    windows: &impl EncryptableVolumes,
    volume: &str,
    id: &str,
) -> Result<(u32, Option<KeyName>), Fault> {
    let kind = windows.get_key_protector_type(volume, id)?;
    if kind != kind::NUMERICAL_PASSWORD {
        return Ok((kind, None));
    }
    let name = windows.get_key_protector_friendly_name(volume, id)?;
    let own = version(&name).zip(protector_id(id)).map(|(version, id)| KeyName { id, version });
    Ok((kind, own))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_name_makes_a_key_ours() {
        let third = KeyVersion::new(3);
        assert_eq!(version(&friendly_name(third)), Some(third));
        for other in [
            "",
            "3",
            "Holdfast",
            "Holdfast recovery key, version 03",
            "Holdfast recovery key, version +3",
        ] {
            assert_eq!(version(other), None, "{other}");
        }
    }

    #[test]
    fn an_id_is_a_guid_in_braces() {
        let id = protector_id("{24B0AA32-F8D0-40BA-BB05-73A800324C09}").unwrap();
        assert_eq!(id.prefix().to_string(), "24b0aa32");
        // What a drive that encrypts by itself gives before BitLocker manages it.
        assert_eq!(protector_id("BitLocker"), None);
    }
}
