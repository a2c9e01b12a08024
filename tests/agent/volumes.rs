//! Tests of how the agent classifies volumes that are intact, damaged, foreign or missing.

use holdfast_agent::VolumeError;
use holdfast_agent::providers::luks2::{Luks2, Luks2Options};
use holdfast_agent::volume::{
    EncryptionBlocker, ProtectorType, Unsupported, Volume, VolumeProvider as _, VolumeState,
};
use serde_json::json;

use crate::fixture::{
    self, CRYPTSETUP, Fixture, PASSPHRASE, assert_success, cryptsetup, damage, import_token,
    new_key, new_name, opens, options, passphrase, path_str,
};

#[tokio::test]
async fn configured_files_are_discovered_even_if_one_is_missing() {
    let rig = Fixture::new();
    let luks2 = rig.luks2("luks2");
    let plain = rig.ext4("plain", 48);
    let files = vec![rig.path("gone"), luks2.clone(), plain.clone(), rig.dir.path().to_owned()];
    let provider = Luks2::new(Luks2Options {
        files: files.clone(),
        ..options(rig.dir.path(), CRYPTSETUP.into())
    });
    let found = provider.discover().await.unwrap();
    let state = |path| {
        let mut volumes = found.iter().filter(|volume: &&Volume| &volume.path == path);
        volumes.next().unwrap().state.clone()
    };
    assert!(matches!(state(&files[0]), VolumeState::Unknown(_)));
    assert_eq!(state(&luks2), VolumeState::Locked);
    assert_eq!(state(&plain), VolumeState::Plain { blocker: None });
    assert!(matches!(state(&files[3]), VolumeState::Unknown(_)));
}

#[tokio::test]
async fn inspection_reports_the_cipher_and_protector_types() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let kinds = ["systemd-tpm2", "systemd-fido2", "clevis", "systemd-recovery", "x"];
    for (slot, kind) in (1..).zip(kinds.into_iter().chain(["systemd-tpm2"])) {
        fixture::add_key(&path, slot, b"key", 1000, "sha256");
        // The last token is bound to no PCRs, which is systemd's default from version 259.
        let pcrs = if slot == 1 { vec![7] } else { Vec::new() };
        let token = json!({ "type": kind, "keyslots": [slot.to_string()], "tpm2-pcrs": pcrs });
        import_token(&path, &token);
    }
    let volume = rig.provider.inspect(&path).await.unwrap();
    assert_eq!(volume.cipher.as_deref(), Some("aes-xts-plain64"));
    assert_eq!(volume.key_bits, Some(512));
    let kinds: Vec<_> = volume.protectors.into_iter().map(|protector| protector.kind).collect();
    let other = |name: &str| ProtectorType::Other(name.to_owned());
    assert_eq!(
        kinds,
        [
            ProtectorType::Passphrase,
            ProtectorType::UntestedTpm {
                has_pin: false,
                by_snapd: false,
                name: "token:systemd-tpm2",
                reason: "its token has an unknown format: enrol it again".to_owned()
            },
            ProtectorType::Fido2,
            ProtectorType::Network,
            ProtectorType::RecoveryKey,
            other("x"),
            other("TPM bound to no PCR, for any system"),
        ]
    );
}

#[tokio::test]
async fn luks1_is_reported_as_unsupported_and_not_modified() {
    let rig = Fixture::new();
    let path = rig.file("volume", 17);
    let cheap = ["--pbkdf-force-iterations", "1000", "--key-file", "-", path_str(&path)];
    assert_success(&cryptsetup(
        &[&["luksFormat", "-q", "--type", "luks1"][..], &cheap].concat(),
        PASSPHRASE,
    ));
    let before = std::fs::read(&path).unwrap();
    let state = rig.provider.inspect(&path).await.unwrap().state;
    assert!(matches!(state, VolumeState::Unsupported(Unsupported::Luks1(_))), "{state:?}");
    let added = rig.provider.add_recovery_key(&path, &passphrase(), &new_key(), new_name(1)).await;
    assert!(matches!(added, Err(VolumeError::Unsupported { .. })), "{added:?}");
    assert!(std::fs::read(&path).unwrap() == before);
}

#[tokio::test]
async fn one_damaged_copy_of_a_header_is_repaired_and_two_are_reported() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let noise = [0xa5; 4096];
    damage(&path, 0, &noise);
    let volume = rig.provider.inspect(&path).await.unwrap();
    assert_eq!(volume.state, VolumeState::Locked);
    let (key, verification) = rig.protect(&path).await;
    damage(&path, 0x4000 + 5000, &noise);
    rig.provider.verify_key(&path, &key, verification.key()).await.unwrap();
    damage(&path, 5000, &noise);
    damage(&path, 0x4000 + 5000, &noise);
    assert_eq!(rig.provider.inspect(&path).await.unwrap().state, VolumeState::Damaged);
    let error = rig.provider.verify_key(&path, &key, verification.key()).await.unwrap_err();
    assert!(matches!(error, VolumeError::Damaged { .. }), "{error:?}");
}

#[tokio::test]
async fn missing_or_truncated_volume_gives_a_clear_error() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let (key, verification) = rig.protect(&path).await;
    std::fs::File::options().write(true).open(&path).unwrap().set_len(100_000).unwrap();
    let cut = rig.provider.fingerprint(&path, verification.key().id).await.unwrap_err();
    assert!(cut.to_string().contains("too small"), "{cut:?}");
    std::fs::remove_file(&path).unwrap();
    for error in [
        rig.provider.inspect(&path).await.unwrap_err(),
        rig.provider.verify_key(&path, &key, verification.key()).await.unwrap_err(),
        rig.provider.recover(&path).await.unwrap_err(),
    ] {
        assert!(matches!(error, VolumeError::Unreachable { .. }), "{error:?}");
    }
}

#[tokio::test]
async fn a_label_alone_claims_no_slot() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let args =
        ["config", "-q", "--subsystem", "hf:1854c11f6b4448b091db121a2ffffffe:1", path_str(&path)];
    assert_success(&cryptsetup(&args, b""));
    let volume = rig.provider.inspect(&path).await.unwrap();
    assert!(volume.protectors.iter().all(|protector| protector.own.is_none()));
    let relative = rig.provider.inspect(std::path::Path::new("volume")).await.unwrap_err();
    assert!(
        matches!(relative, VolumeError::Io { .. }),
        "a path that depends on where we are: {relative:?}"
    );
    assert!(opens(&path, Some(0), PASSPHRASE));
}

#[tokio::test]
async fn oversized_file_system_is_reported_with_the_size_limit() {
    let rig = Fixture::new();
    let mib = 1024 * 1024;
    for (size, blocker) in [
        (48, None),
        (40, None),
        (39, Some(EncryptionBlocker::NoSpace { has: 8 * mib, may: 7 * mib })),
        (20, Some(EncryptionBlocker::NoSpace { has: 8 * mib, may: 0 })),
    ] {
        let path = rig.ext4(&format!("volume{size}"), size);
        let state = rig.provider.inspect(&path).await.unwrap().state;
        assert_eq!(state, VolumeState::Plain { blocker }, "{size} MiB");
    }
    let nothing = rig.file("nothing", 48);
    let state = rig.provider.inspect(&nothing).await.unwrap().state;
    assert_eq!(state, VolumeState::Plain { blocker: Some(EncryptionBlocker::FileSystem) });
}
