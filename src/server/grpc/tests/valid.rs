//! Well-formed requests, each at its limits.

use bytes::Bytes;
use holdfast_core::domain::limits;
use holdfast_proto::v1;

use crate::grpc::cluster::{MAX_CERTIFICATE_BYTES, MAX_CHAIN_CERTIFICATES, MAX_PRIVATE_KEY_BYTES};

pub(super) const ID: &str = "8c9d0e1f-2a3b-4c5d-6e7f-8091a2b3c4d5";

pub(super) fn user(name: impl Into<String>) -> v1::User {
    v1::User { domain: "CORP".into(), name: name.into() }
}

pub(super) fn sealed(bytes: usize) -> v1::SealedKey {
    v1::SealedKey {
        epoch: 1,
        encapsulated_key: Bytes::from(vec![1; 32]),
        ciphertext: Bytes::from(vec![2; bytes]),
    }
}

pub(super) fn escrow() -> v1::EscrowRecoveryKeyRequest {
    v1::EscrowRecoveryKeyRequest {
        request_id: ID.into(),
        device_id: ID.into(),
        volume_id: ID.into(),
        protector_id: ID.into(),
        protector_kind: 1,
        volume_kind: 1,
        expected_version: 0,
        sealed_key: Some(sealed(limits::MAX_SEALED_KEY_BYTES)),
        sealed_key_package: Some(sealed(limits::MAX_SEALED_PACKAGE_BYTES)),
        host_name: longest_host_name(),
        users: vec![user("u".repeat(limits::MAX_NAME_BYTES)); limits::MAX_DEVICE_USERS],
    }
}

pub(super) fn volume(n: u8) -> v1::VolumeCompliance {
    v1::VolumeCompliance {
        volume_id: format!("{n:02x}").repeat(16),
        volume_kind: 1,
        mount_point: "m".repeat(limits::MAX_NAME_BYTES),
        boot_order: u32::MAX,
        encryption_state: 3,
        protection_on: true,
        cipher: "c".repeat(limits::MAX_NAME_BYTES),
        cipher_strength: 4,
        unlock_methods: (1..=11).collect(),
        recovery_keys_complete: true,
        stale_tpm_digest: 0,
        findings: Vec::new(),
        volume_key_hash: 0,
        failure: Some(v1::VolumeFailure {
            code: u32::MAX,
            text: "f".repeat(limits::MAX_NAME_BYTES),
        }),
        recovery_key_ids: (1..=limits::MAX_VOLUME_RECOVERY_KEYS)
            .map(|n| format!("{n:032x}"))
            .collect(),
        verified_key: Some(v1::VerifiedKey {
            protector_id: ID.into(),
            version: u32::MAX,
            verified_at_ms: u64::MAX,
        }),
    }
}

fn longest_host_name() -> String {
    "h.".repeat(limits::MAX_HOST_NAME_BYTES / 2) + "h"
}

pub(super) fn report() -> v1::ReportComplianceRequest {
    let name = "n".repeat(limits::MAX_NAME_BYTES);
    v1::ReportComplianceRequest {
        request_id: ID.into(),
        device_id: ID.into(),
        host_name: longest_host_name(),
        operating_system: name.clone(),
        manufacturer: name.clone(),
        agent_version: name.clone(),
        model: name,
        serial_number: "7".repeat(limits::MAX_SERIAL_NUMBER_BYTES),
        run_id: u64::MAX,
        users: vec![user("u"); limits::MAX_DEVICE_USERS],
        logins: vec![
            v1::Login { user: Some(user("u")), last_login_ms: 1, active_days: 1 };
            limits::MAX_DEVICE_USERS
        ],
        volumes: (1..=64).map(volume).collect(),
        has_tpm: Some(true),
        is_portable: Some(false),
    }
}

pub(super) fn disclose() -> v1::DiscloseKeyRequest {
    v1::DiscloseKeyRequest {
        request_id: ID.into(),
        protector_id: ID.into(),
        version: 0,
        reason: Some(v1::Reason { code: "OTHER".into(), text: "t".repeat(limits::MAX_TEXT_BYTES) }),
        user: Some(user("bob")),
        ticket: "t".repeat(limits::MAX_NAME_BYTES),
        include_key_package: false,
        approval_id: u64::MAX,
    }
}

pub(super) fn approval_request() -> v1::RequestApprovalRequest {
    let disclose = disclose();
    v1::RequestApprovalRequest {
        request_id: disclose.request_id,
        protector_id: disclose.protector_id,
        version: disclose.version,
        reason: disclose.reason,
        user: disclose.user,
        ticket: disclose.ticket,
    }
}

pub(super) fn decision() -> v1::DecideApprovalRequest {
    let reason = "r".repeat(limits::MAX_NAME_BYTES);
    v1::DecideApprovalRequest {
        request_id: ID.into(),
        approval_id: 17,
        approve: true,
        reason,
        only_if_waiting: false,
    }
}

pub(super) fn policy() -> v1::SetDisclosurePolicyRequest {
    let policy = v1::DisclosurePolicy {
        requester_per_hour: limits::MAX_REQUESTER_PER_HOUR,
        requester_per_day: limits::MAX_REQUESTER_PER_DAY,
        cluster_per_hour: limits::MAX_CLUSTER_PER_HOUR,
        approval_ms: *limits::APPROVAL_TTL_MS.end(),
        dual_control_groups: (0..limits::MAX_DUAL_CONTROL_GROUPS)
            .map(|n| format!("{n:064}"))
            .collect(),
    };
    v1::SetDisclosurePolicyRequest { request_id: ID.into(), revision: 3, policy: Some(policy) }
}

pub(super) fn proposal() -> v1::StartMassRecoveryRequest {
    let reason = "r".repeat(limits::MAX_NAME_BYTES);
    let duration_ms = *limits::MASS_RECOVERY_MS.end();
    v1::StartMassRecoveryRequest { request_id: ID.into(), duration_ms, reason }
}

pub(super) fn node(id: u64) -> v1::NodeSpec {
    v1::NodeSpec {
        node_id: id,
        peer_address: "host:7402".into(),
        client_address: "[::1]:7401".into(),
    }
}

pub(super) fn init() -> v1::InitClusterRequest {
    v1::InitClusterRequest {
        request_id: ID.into(),
        nodes: (1..=9).map(node).collect(),
        first_administrator: "alice".into(),
        signer_chain: vec![Bytes::from(vec![0; MAX_CERTIFICATE_BYTES]); MAX_CHAIN_CERTIFICATES],
        signer_private_key: Bytes::from(vec![0; MAX_PRIVATE_KEY_BYTES]),
        root_key: Bytes::new(),
        share_set: None,
    }
}

/// Returns the `init` request with a root key that is split into key shares.
pub(super) fn split_init() -> v1::InitClusterRequest {
    v1::InitClusterRequest {
        root_key: Bytes::from(vec![0x4b; 32]),
        share_set: Some(v1::ShareSet { id: "0f".repeat(8), shares: 32, threshold: 2 }),
        ..init()
    }
}

/// Returns a request with a key share in the text form that a user types.
pub(super) fn share() -> v1::GiveShareRequest {
    let root = holdfast_core::crypto::RootKey::from_bytes([0x4b; 32]);
    let mut rng = holdfast_core::crypto::testing::rng();
    let shares = holdfast_core::crypto::Share::split(
        &root,
        holdfast_core::crypto::testing::CLUSTER,
        5,
        3,
        &mut rng,
    );

    let share = Bytes::copy_from_slice(shares.unwrap()[1].expose_text().as_bytes());
    v1::GiveShareRequest { request_id: ID.into(), share }
}

pub(super) fn grant() -> v1::GrantRoleRequest {
    v1::GrantRoleRequest {
        request_id: ID.into(),
        grantee: "bob".into(),
        role: v1::Role::HelpDesk.into(),
        groups: (0..limits::MAX_GRANT_GROUPS).map(|n| format!("site-{n}")).collect(),
    }
}
