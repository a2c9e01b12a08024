//! Conversions between API enums and the `domain` enums with the same variants.

use holdfast_core::domain::{
    BindingStatus, CipherStrength, CipherSuite, ComplianceStatus, EncryptionState, FieldError,
    MatchKind, ProtectorKind, Role, UnlockMethod, VolumeKind,
};
use holdfast_proto::{mirror, v1};
use holdfast_state::{DeviceState, ExemptionState};

macro_rules! conversions {
    ($($name:ident: $type:ident,)+) => {
        /// Conversions from domain enums to the API's protobuf enums.
        pub(super) mod encode {
            use super::*;

            $(pub(crate) const fn $name(value: $type) -> v1::$type {
                mirror!(value, $type => v1::$type)
            })+
        }

        #[allow(dead_code, reason = "some enums are only encoded, never decoded")]
        /// Conversions from the API's protobuf enums to domain enums. An unknown or unspecified
        /// value is an error for the field at `path`.
        pub(super) mod decode {
            use super::*;

            $(pub(in crate::grpc) fn $name(path: &str, value: i32) -> Result<$type, FieldError> {
                let value = v1::$type::try_from(value).unwrap_or_default();
                let error = || FieldError::new(path.to_owned(), "must be one of the named values");
                mirror!(value, v1::$type => $type).ok_or_else(error)
            })+
        }
    };
}

conversions! {
    protector_kind: ProtectorKind,
    cipher_suite: CipherSuite,
    volume_kind: VolumeKind,
    match_kind: MatchKind,
    role: Role,
    compliance_status: ComplianceStatus,
    encryption_state: EncryptionState,
    cipher_strength: CipherStrength,
    unlock_method: UnlockMethod,
    device_state: DeviceState,
    exemption_state: ExemptionState,
    binding_status: BindingStatus,
}
