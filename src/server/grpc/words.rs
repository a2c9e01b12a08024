//! Enums of the API that have the same variants as those of `domain`: both directions, each from one list.

use holdfast_core::domain::{
    CipherStrength, ComplianceStatus, EncryptionState, FieldError, KeyState, ProtectorKind, Role,
    UnlockMethod, VolumeKind,
};
use holdfast_proto::v1;
use holdfast_state::ExemptionState;

/// The variant of the domain's enum: it has the name of the API's, unless another one is given.
macro_rules! own {
    ($type:ident $same:ident) => {
        $type::$same
    };
    ($type:ident $same:ident $own:ident) => {
        $type::$own
    };
}

macro_rules! words {
    ($($(#[$doc:meta])* $name:ident: $type:ident { $($variant:ident $(($own:ident))?),+ $(,)? })+) => {
        /// To the wire.
        pub(super) mod encode {
            use super::*;

            $($(#[$doc])* pub(in crate::grpc) const fn $name(value: $type) -> v1::$type {
                match value { $(own!($type $variant $($own)?) => v1::$type::$variant),+ }
            })+
        }

        #[allow(dead_code, reason = "some are only ever sent")]
        /// From the wire; an unknown value is a fault of the field at `path`.
        pub(super) mod decode {
            use super::*;

            $($(#[$doc])* pub(in crate::grpc) fn $name(path: &str, value: i32) -> Result<$type, FieldError> {
                match v1::$type::try_from(value) {
                    $(Ok(v1::$type::$variant) => Ok(own!($type $variant $($own)?)),)+
                    Ok(v1::$type::Unspecified) | Err(_) => {
                        Err(FieldError::new(path.to_owned(), "must be one of the named values"))
                    }
                }
            })+
        }
    };
}

words! {
    /// A kind of key protector.
    protector_kind: ProtectorKind {
        BitlockerRecoveryPassword(BitLockerRecoveryPassword), Luks2RecoveryKey, SnapdRecoveryKey,
    }
    /// A kind of volume.
    volume_kind: VolumeKind { OperatingSystem, FixedData, RemovableData }
    /// A key's state.
    key_state: KeyState { Active, Disclosed, RotationDue, Superseded }
    /// A role.
    role: Role { HelpDesk, AdvancedHelpDesk, ReportReader, Auditor, Administrator, DataMigration }
    /// Whether a device meets its policy.
    compliance_status: ComplianceStatus {
        Compliant, NonCompliant, Exempt, TemporarilyExempt, PolicyNotEnforced, Unknown,
    }
    /// How much of a volume is encrypted.
    encryption_state: EncryptionState { NotEncrypted, Encrypting, Encrypted, Decrypting, Unknown }
    /// Cipher and key length.
    cipher_strength: CipherStrength { Aes128, Aes256, XtsAes128, XtsAes256, Other }
    /// A way to unlock a volume.
    unlock_method: UnlockMethod {
        RecoveryKey, Tpm, TpmPin, TpmStartupKey, TpmPinStartupKey, Password, ExternalKey, SmartCard,
        Fido2, Network, Other,
    }
    /// Where an exemption stands.
    exemption_state: ExemptionState { Requested, Approved, Refused }
}
