//! Tests of the validation of what a device sends: escrows and compliance reports.

use super::*;

/// Applies `change` to a valid escrow request, and returns the field that the error names.
fn escrow_fault(change: impl FnOnce(&mut v1::EscrowRecoveryKeyRequest)) -> String {
    let mut request = escrow();
    change(&mut request);
    field(read(request))
}

#[test]
fn escrow_at_all_its_limits_is_accepted() {
    assert_eq!(read(escrow()).unwrap().1.users.len(), limits::MAX_DEVICE_USERS);
}

#[test]
fn too_many_users_or_volumes_are_refused_with_their_own_reason() {
    let users = limits::MAX_DEVICE_USERS;
    let volumes = limits::MAX_DEVICE_VOLUMES;
    assert_eq!(decode::check_device_limits(users, volumes), Ok(()));

    let refused =
        |users, volumes| decode::check_device_limits(users, volumes).unwrap_err().reason();
    assert_eq!(refused(users + 1, volumes), "TOO_MANY_USERS");
    assert_eq!(refused(users, volumes + 1), "TOO_MANY_VOLUMES");
}

#[test]
fn an_escrow_beyond_a_limit_is_refused_with_the_field() {
    let long = || "x".repeat(limits::MAX_NAME_BYTES + 1);
    for (expected, actual) in [
        ("host_name", escrow_fault(|r| r.host_name = long())),
        ("users[1].name", escrow_fault(|r| r.users[1].name = long())),
        ("users[2].domain", escrow_fault(|r| r.users[2].domain = long())),
        (
            "sealed_key.ciphertext",
            escrow_fault(|r| r.sealed_key = Some(sealed(limits::MAX_SEALED_KEY_BYTES + 1))),
        ),
        (
            "sealed_key_package.ciphertext",
            escrow_fault(|r| {
                r.sealed_key_package = Some(sealed(limits::MAX_SEALED_PACKAGE_BYTES + 1))
            }),
        ),
    ] {
        assert_eq!(actual, expected);
    }
}

#[test]
fn an_escrow_with_a_malformed_field_is_refused_with_the_field() {
    for (expected, actual) in [
        ("request_id", escrow_fault(|r| r.request_id.clear())),
        ("request_id", escrow_fault(|r| r.request_id = "0".repeat(32))),
        ("device_id", escrow_fault(|r| r.device_id = "pc-1".into())),
        ("volume_id", escrow_fault(|r| r.volume_id.push('0'))),
        ("protector_id", escrow_fault(|r| r.protector_id = format!("{{{ID}}}"))),
        ("protector_kind", escrow_fault(|r| r.protector_kind = 0)),
        ("protector_kind", escrow_fault(|r| r.protector_kind = 5)),
        ("volume_kind", escrow_fault(|r| r.volume_kind = 0)),
        ("sealed_key", escrow_fault(|r| r.sealed_key = None)),
        ("sealed_key.epoch", escrow_fault(|r| r.sealed_key.as_mut().unwrap().epoch = 0)),
        (
            "sealed_key.encapsulated_key",
            escrow_fault(|r| {
                r.sealed_key.as_mut().unwrap().encapsulated_key = Bytes::from(vec![1; 31]);
            }),
        ),
        ("host_name", escrow_fault(|r| r.host_name = "a\nb".into())),
        ("users[0].name", escrow_fault(|r| r.users[0].name.clear())),
    ] {
        assert_eq!(actual, expected);
    }
}

fn report_fault(change: impl FnOnce(&mut v1::ReportComplianceRequest)) -> String {
    let mut request = report();
    change(&mut request);
    field(read(request))
}

#[test]
fn report_at_all_its_limits_is_accepted() {
    assert_eq!(read(report()).unwrap().1.volumes.len(), limits::MAX_DEVICE_VOLUMES);
}

#[test]
fn a_report_beyond_a_limit_is_refused_with_the_field() {
    let long = || "x".repeat(limits::MAX_NAME_BYTES + 1);
    for (expected, actual) in [
        ("host_name", report_fault(|r| r.host_name.push('h'))),
        ("host_name", report_fault(|r| r.host_name = "Call 555 0100 now".into())),
        ("operating_system", report_fault(|r| r.operating_system = long())),
        ("manufacturer", report_fault(|r| r.manufacturer = long())),
        ("agent_version", report_fault(|r| r.agent_version = long())),
        ("serial_number", report_fault(|r| r.serial_number = "=1+1".to_owned())),
        ("model", report_fault(|r| r.model = long())),
        ("volumes[3].mount_point", report_fault(|r| r.volumes[3].mount_point = long())),
        ("volumes[4].cipher", report_fault(|r| r.volumes[4].cipher = long())),
        ("volumes[5].cipher_strength", report_fault(|r| r.volumes[5].cipher_strength = 6)),
        ("volumes[6].unlock_methods[2]", report_fault(|r| r.volumes[6].unlock_methods[2] = 0)),
        (
            "volumes[7].recovery_key_ids",
            report_fault(|r| r.volumes[7].recovery_key_ids.push("1".repeat(32))),
        ),
        ("volumes[8].encryption_state", report_fault(|r| r.volumes[8].encryption_state = 6)),
        ("volumes[9].volume_kind", report_fault(|r| r.volumes[9].volume_kind = 0)),
        (
            "volumes[1].volume_id",
            report_fault(|r| r.volumes[1].volume_id = r.volumes[0].volume_id.clone()),
        ),
    ] {
        assert_eq!(actual, expected);
    }
}
