//! Tests that the fake Windows behaves as documented, including errors, and how the provider
//! handles those errors.

use super::*;

type WmiCall = fn(&FakeWindows, &str, &str) -> Result<(), BitLockerError>;

/// Methods that return protector metadata. They also work on a locked volume.
const METADATA_CALLS: [(&str, WmiCall); 3] = [
    ("GetKeyProtectors", |windows, volume, _| windows.get_key_protectors(volume).map(drop)),
    ("GetKeyProtectorType", |windows, volume, id| {
        windows.get_key_protector_type(volume, id).map(|_| ())
    }),
    ("GetKeyProtectorFriendlyName", |windows, volume, id| {
        windows.get_key_protector_friendly_name(volume, id).map(drop)
    }),
];
/// Methods that return a secret or modify the volume.
const SENSITIVE_CALLS: [(&str, WmiCall); 3] = [
    ("GetKeyProtectorNumericalPassword", |windows, volume, id| {
        windows.get_key_protector_numerical_password(volume, id).map(drop)
    }),
    ("GetKeyPackage", |windows, volume, id| windows.get_key_package(volume, id).map(drop)),
    ("DeleteKeyProtector", |windows, volume, id| windows.delete_key_protector(volume, id)),
];

fn device(windows: &FakeWindows) -> String {
    windows.with(C, |volume| volume.instance.device_id.clone())
}

#[test]
fn volume_without_protectors_returns_not_activated() {
    let windows = FakeWindows::new();
    let volume = device(&windows);
    let not_enabled = Err(BitLockerError::Code(Code::new(0x8031_0008)));

    for (method, call) in METADATA_CALLS.iter().chain(&SENSITIVE_CALLS) {
        assert_eq!(call(&windows, &volume, "{}"), not_enabled, "{method}");
    }

    let key = escrowed(testing::volume(1), ProtectorId::from_bytes([1; 16]));
    assert_eq!(windows.enable_key_protectors(&volume, &key), not_enabled);
}

#[tokio::test]
async fn locked_volume_returns_only_protector_metadata() {
    let windows = FakeWindows::new();
    protected(&windows).await;
    let volume = device(&windows);
    let id = windows.with(C, |volume| {
        volume.locked = true;
        volume.protectors[0].id.clone()
    });
    let locked = BitLockerError::Code(Code::new(0x8031_0000));

    for (method, call) in METADATA_CALLS {
        assert_eq!(call(&windows, &volume, &id), Ok(()), "{method}");
    }
    for (method, call) in SENSITIVE_CALLS {
        assert_eq!(call(&windows, &volume, &id), Err(locked.clone()), "{method}");
    }

    assert_eq!(windows.get_conversion_status(&volume), Err(locked.clone()));
    let added = windows.protect_key_with_numerical_password(&volume, "", FOREIGN);
    assert_eq!(added, Err(locked));
}

#[test]
fn recovery_password_is_48_digits_in_groups_divisible_by_11() {
    let windows = FakeWindows::new();
    let volume = device(&windows);
    let digits = FOREIGN.replace('-', "");

    for (password, valid) in [
        (FOREIGN.to_owned(), true),
        (FOREIGN.replace('-', " "), true),
        (digits.clone(), true),
        (digits.replacen('4', "5", 1), false),
        (digits.replacen("471207", "+00011", 1), false),
        // Divisible by 11, but the quotient does not fit into 16 bits.
        (digits.replacen("471207", "720896", 1), false),
        (digits[6..].to_owned(), false),
        (String::new(), false),
    ] {
        let answer = windows.is_numerical_password_valid(&volume, &password);
        assert_eq!(answer, Ok(valid), "{password:?}");
    }
}

#[tokio::test]
async fn volume_without_bitlocker_is_unencrypted_and_has_no_keys() {
    let windows = FakeWindows::new();
    let provider = provider(&windows);
    let path = Path::new(C);
    let volume = provider.inspect(path).await.unwrap();
    assert_eq!(volume.state, VolumeState::Plain { blocker: None });
    assert!(volume.protectors.is_empty());

    let new_key = key(&provider, C, 1).await;
    // All protectors are removed behind the agent's back.
    windows.with(C, |volume| volume.protectors.clear());
    let verified = provider.verify_key(path, &new_key.key, new_key.name).await;
    assert!(matches!(verified, Err(VolumeError::NotAgentKey { .. })), "{verified:?}");
}
