//! Test fixtures shared by the agent's modules: one device, its disk, and its escrows.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a panic fails the test")]

use std::path::Path;

use bytes::Bytes;
use holdfast_client::{Receipt, SealedEscrow};
use holdfast_core::crypto::ReceiptFields;
use holdfast_core::domain::{
    ClusterId, DeviceId, Epoch, NodeId, ProtectorId, Sealed, Timestamp, VolumeId, sealed_digest,
};
use holdfast_core::fs::FileSystem as _;
use holdfast_core::fs::sim::SimFs;
use holdfast_proto::v1;

use crate::state::spool::Spool;

const DIR: &str = "/var/lib/holdfast-agent/spool";
pub(crate) const DEVICE: DeviceId = DeviceId::from_bytes([0xd1; 16]);
pub(crate) const CLUSTER: ClusterId = ClusterId::from_bytes([0xc1; 16]);
pub(crate) const NOW: Timestamp = Timestamp::from_millis(1_800_000_000_000);

pub(crate) fn dir() -> &'static Path {
    Path::new(DIR)
}

pub(crate) fn disk() -> SimFs {
    let fs = SimFs::new();
    fs.create_dir_all(dir().parent().unwrap()).unwrap();
    for parent in dir().ancestors().skip(1) {
        fs.sync_dir(parent).unwrap();
    }
    fs
}

pub(crate) fn open(fs: &SimFs) -> Spool {
    Spool::open(fs.clone(), dir(), DEVICE).unwrap()
}

pub(crate) fn volume(number: u8) -> VolumeId {
    VolumeId::from_bytes([number; 16])
}

pub(crate) fn sealed_part(fill: u8, bytes: usize) -> v1::SealedKey {
    v1::SealedKey {
        epoch: 1,
        encapsulated_key: Bytes::from(vec![fill; 32]),
        ciphertext: Bytes::from(vec![fill; bytes]),
    }
}

/// Returns an escrow request for this version of a volume's key.
pub(crate) fn request(volume_number: u8, version: u8) -> v1::EscrowRecoveryKeyRequest {
    v1::EscrowRecoveryKeyRequest {
        request_id: holdfast_client::new_request_id(),
        device_id: DEVICE.to_string(),
        volume_id: volume(volume_number).to_string(),
        protector_id: ProtectorId::from_bytes([volume_number ^ version; 16]).to_string(),
        protector_kind: v1::ProtectorKind::Luks2RecoveryKey.into(),
        volume_kind: v1::VolumeKind::FixedData.into(),
        expected_version: u32::from(version) - 1,
        sealed_key: Some(sealed_part(version, 87)),
        sealed_key_package: None,
        host_name: "fd-0007".to_owned(),
        users: Vec::new(),
    }
}

pub(crate) fn sealed(volume_number: u8, version: u8) -> SealedEscrow {
    SealedEscrow::from_message(CLUSTER, request(volume_number, version)).unwrap()
}

/// Returns a receipt as the client returns it after verification.
pub(crate) fn receipt(escrow: &SealedEscrow) -> Receipt {
    let key = escrow.message().sealed_key.as_ref().unwrap();
    let sealed_key = Sealed::new(
        "sealed_key",
        Epoch::new(key.epoch),
        key.encapsulated_key.clone(),
        key.ciphertext.clone(),
        1024,
    )
    .unwrap();

    let fields = ReceiptFields {
        device: escrow.device(),
        volume: escrow.volume(),
        protector: escrow.protector(),
        version: escrow.version(),
        sealed_digest: sealed_digest(&sealed_key, None),
        term: 1,
        index: 7,
        audit_sequence: 3,
        audit_hash: [4; 32],
        escrowed_at: NOW,
    };

    let message = v1::Receipt::default();
    Receipt { cluster: escrow.cluster(), fields, node: NodeId::new(1), message }
}

pub(crate) fn report(host: &str) -> v1::ReportComplianceRequest {
    v1::ReportComplianceRequest {
        request_id: holdfast_client::new_request_id(),
        device_id: DEVICE.to_string(),
        host_name: host.to_owned(),
        ..v1::ReportComplianceRequest::default()
    }
}
