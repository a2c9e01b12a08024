//! Encoding of the commands and records of network unlock.

use bytes::Bytes;
use holdfast_proto::store::v1 as pb;

use super::CodecError;
use super::fields::*;
use crate::records::{DeviceBindings, UnlockAddresses};
use crate::{AuditedRequest, BindingKey, NetworkBinding, NetworkUnlock, UnlockAddress};

choice! { NetworkUnlock = network_unlock::Step in NetworkUnlock.step {
    Create { device: device_id, key: key } as NewBinding = Create,
    Report { device: device_id, binding: binding_id, status: status, cause: cause }
        as BindingReport = Report,
    Revoke { device: device_id, binding: binding_id } as BindingRef = Revoke,
    Request { device: device_id, binding: binding_id } as BindingRef = Request,
    Announce(address) = Announce,
} }

keyless! {
    DeviceBindings = DeviceBindings;
    UnlockAddresses = UnlockAddresses;
}

message! {
    BindingKey = BindingKey { id, epoch, nonce; volume: volume_id };
    NetworkBinding = NetworkBinding {
        key, status, cause, requests, servers;
        created_at: created_at_ms, expires_at: expires_at_ms, revoked_at: revoked_at_ms,
        certificate: (certificate, agent_ca),
    };
    AuditedRequest = AuditedRequest { verified_ms, address, outcome, audit_sequence; at: at_ms };
    DeviceBindings = DeviceBindings { bindings };
    UnlockAddress = UnlockAddress { address; node: node_id };
    UnlockAddresses = UnlockAddresses { servers };
}
