//! Tests of the admin key when the TPM fails, and of a supplied secret when another disk appears at
//! its path.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a panic fails the test")]

use std::io::Write as _;
use std::path::Path;

use super::*;
use crate::volume::{AgentKey, KeyStatus, Protector, ProtectorType};

fn volume(path: &Path, id: Option<VolumeId>) -> Volume {
    let plain = VolumeState::Plain { blocker: None };
    Volume::bare(path, id, if id.is_none() { plain } else { VolumeState::Locked })
}

fn write(path: &Path, bytes: &[u8]) {
    std::fs::File::create(path).unwrap().write_all(bytes).unwrap();
}

/// Returns an unlock provider whose TPM is faked by a directory.
fn machine(tpm: &Path) -> SystemUnlocks {
    write(&tpm.join("key"), b"one");
    write(&tpm.join("pcr7"), b"Secure Boot is on");
    SystemUnlocks::new(UnlockOptions {
        directory: tpm.join("unlocks"),
        seal_with: SealWith::Tpm2,
        tpm2_device: tpm.to_str().unwrap().to_owned(),
        systemd_creds: Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../../tests/agent/fake-systemd-creds.sh"),
        ..UnlockOptions::default()
    })
}

#[tokio::test]
async fn admin_key_survives_a_busy_or_locked_tpm_but_not_a_replaced_one() {
    let dir = tempfile::tempdir().unwrap();
    let unlocks = machine(dir.path());
    let id = VolumeId::new(uuid::Uuid::new_v4());
    let mut volume = volume(Path::new("/dev/vdb1"), Some(id));
    let (name, _) = unlocks.admin_key(&volume).await.unwrap().unwrap();
    let own = Some(AgentKey { name, status: KeyStatus::Present });
    volume.protectors.push(Protector {
        kind: ProtectorType::AdminKey,
        own,
        slot: Some(1),
        identity: None,
    });

    let busy = dir.path().join("busy");
    write(&busy, b"");
    let failed = unlocks.unlock_secret(&volume).await.map(|secret| secret.is_some()).unwrap_err();
    assert!(failed.to_string().contains("the TPM is busy"), "{failed}");
    assert!(unlocks.admin_key(&volume).await.is_err(), "no other key takes its place");
    assert_eq!(unlocks.availability(&volume, id).admin, AdminKeyStatus::Stored(name.id));

    let lockout = dir.path().join("lockout");
    std::fs::rename(&busy, &lockout).unwrap();
    let failed = unlocks.admin_key(&volume).await.map(drop).unwrap_err();
    assert!(failed.to_string().contains("tpm2_dictionarylockout --clear-lockout"), "{failed}");
    assert_eq!(unlocks.availability(&volume, id).admin, AdminKeyStatus::Stored(name.id));

    std::fs::remove_file(&lockout).unwrap();
    let opener = unlocks.unlock_secret(&volume).await.unwrap().unwrap();
    assert_eq!(opener.origin(), UnlockOrigin::AdminKey);

    write(&dir.path().join("key"), b"two");
    assert!(unlocks.unlock_secret(&volume).await.unwrap().is_none());
    assert_eq!(unlocks.availability(&volume, id).admin, AdminKeyStatus::Possible);
    let (new, _) = unlocks.admin_key(&volume).await.unwrap().unwrap();
    assert_ne!(new, name);
}

#[tokio::test]
async fn admin_key_cannot_be_decrypted_after_booting_another_system() {
    let dir = tempfile::tempdir().unwrap();
    let unlocks = machine(dir.path());
    let mut volume = volume(Path::new("/dev/vdb1"), Some(VolumeId::new(uuid::Uuid::new_v4())));
    let (name, _) = unlocks.admin_key(&volume).await.unwrap().unwrap();
    let own = Some(AgentKey { name, status: KeyStatus::Present });
    volume.protectors.push(Protector {
        kind: ProtectorType::AdminKey,
        own,
        slot: Some(1),
        identity: None,
    });
    assert!(unlocks.unlock_secret(&volume).await.unwrap().is_some());

    write(&dir.path().join("pcr7"), b"Secure Boot is off");
    assert!(unlocks.unlock_secret(&volume).await.unwrap().is_none());
}

#[tokio::test]
async fn supplied_passphrase_is_tried_on_a_changed_agent_slot() {
    let dir = tempfile::tempdir().unwrap();
    let unlocks = machine(dir.path());
    let mut volume = volume(Path::new("/dev/vdb1"), Some(VolumeId::new(uuid::Uuid::new_v4())));
    let name = KeyName { id: ProtectorId::new(uuid::Uuid::new_v4()), version: KeyVersion::new(1) };
    let own = Some(AgentKey { name, status: KeyStatus::Changed });
    volume.protectors.push(Protector {
        kind: ProtectorType::RecoveryKey,
        own,
        slot: Some(1),
        identity: None,
    });

    let secret = Secret::new(b"correct horse".to_vec());
    let secret = UnlockSecret::new(UnlockOrigin::Passphrase, secret).ok();
    unlocks.supply(&volume, UnlockInput { secret, tpm2: false }).await.unwrap();
    assert!(unlocks.unlock_secret(&volume).await.unwrap().is_some());
}

/// Returns the first bytes of an ext file system.
fn file_system(uuid: u8) -> Vec<u8> {
    let mut bytes = vec![0; 4096];
    bytes[1080..1082].copy_from_slice(&[0x53, 0xef]);
    bytes[1128..1144].fill(uuid);
    bytes
}

#[tokio::test]
async fn input_for_one_disk_does_not_apply_to_another_at_its_path() {
    let dir = tempfile::tempdir().unwrap();
    let unlocks = machine(dir.path());
    let path = dir.path().join("disk");
    let plain = volume(&path, None);
    let give = async || {
        let secret = Secret::new(b"correct horse".to_vec());
        let secret = UnlockSecret::new(UnlockOrigin::Passphrase, secret).ok();
        unlocks.supply(&plain, UnlockInput { secret, tpm2: false }).await.unwrap();
    };
    let has_unlock_method =
        async || unlocks.pending_regular_unlock(&plain).await.map(|way| way.is_some());

    write(&path, &file_system(1));
    give().await;
    assert!(has_unlock_method().await.unwrap());

    write(&path, &file_system(2));
    let refused = has_unlock_method().await.unwrap_err();
    assert!(matches!(refused, VolumeError::Replaced { .. }), "{refused}");

    write(&path, &file_system(1));
    assert!(has_unlock_method().await.unwrap(), "the right one is back");

    // Once the volume is being encrypted, the input applies to its new id. Another encrypted volume
    // gets nothing.
    let id = VolumeId::new(uuid::Uuid::new_v4());
    let key = RecoveryKey::generate(ProtectorKind::Luks2RecoveryKey, &mut system_rng());
    let name = KeyName { id: ProtectorId::new(uuid::Uuid::new_v4()), version: KeyVersion::NONE };
    assert!(unlocks.save_key(&plain, id, name, &key).await.unwrap());
    assert!(unlocks.pending_regular_unlock(&volume(&path, Some(id))).await.unwrap().is_some());
    let other = volume(&path, Some(VolumeId::new(uuid::Uuid::new_v4())));
    assert!(unlocks.pending_regular_unlock(&other).await.unwrap().is_none());

    // The same holds after a reboot, which loads what was saved for the first disk.
    let again = machine(dir.path());
    write(&path, &file_system(2));
    again.saved_key(&plain, id).await.unwrap().unwrap();
    assert!(matches!(
        again.pending_regular_unlock(&plain).await,
        Err(VolumeError::Replaced { .. })
    ));

    write(&path, &file_system(3));
    give().await;
    assert!(has_unlock_method().await.unwrap(), "a repeated request targets the new volume");
}

#[tokio::test]
async fn rotated_recovery_key_is_discarded_and_passphrase_is_retained() {
    let dir = tempfile::tempdir().unwrap();
    let unlocks = machine(dir.path());
    let volume = volume(Path::new("/dev/vdb1"), Some(VolumeId::new(uuid::Uuid::new_v4())));
    let key = RecoveryKey::generate(ProtectorKind::Luks2RecoveryKey, &mut system_rng());

    for secret in [key.expose_secret().as_bytes(), b"correct horse"] {
        let secret = UnlockSecret::new(UnlockOrigin::Passphrase, Secret::new(secret.to_vec()));
        unlocks.supply(&volume, UnlockInput { secret: secret.ok(), tpm2: false }).await.unwrap();
    }
    assert!(unlocks.unlock_secret(&volume).await.unwrap().is_some());

    unlocks.forget_recovery(&volume);
    assert!(unlocks.unlock_secret(&volume).await.unwrap().is_none());
    assert!(unlocks.pending_regular_unlock(&volume).await.unwrap().is_some());
}

#[tokio::test]
async fn input_for_a_volume_waiting_for_servers_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("disk");
    write(&path, &file_system(1));
    let plain = volume(&path, None);
    let id = VolumeId::new(uuid::Uuid::new_v4());
    let secret = Secret::new(b"correct horse".to_vec());
    let secret = UnlockSecret::new(UnlockOrigin::Passphrase, secret).ok();
    let first = machine(dir.path());
    first.supply(&plain, UnlockInput { secret, tpm2: false }).await.unwrap();
    first.save_input(&plain, id).await.unwrap();

    let next = machine(dir.path());
    assert!(next.saved_key(&plain, id).await.unwrap().is_none(), "there is no key yet");
    let Some(RegularUnlock::Secret(known)) = next.pending_regular_unlock(&plain).await.unwrap()
    else {
        panic!("it is forgotten");
    };
    assert_eq!(known.expose_secret(), b"correct horse");

    // The input applies only to the original disk, and is wiped with the other saved secrets.
    write(&path, &file_system(2));
    assert!(matches!(next.pending_regular_unlock(&plain).await, Err(VolumeError::Replaced { .. })));

    next.wipe_saved(id).unwrap();
    let last = machine(dir.path());
    last.saved_key(&plain, id).await.unwrap();
    assert!(last.pending_regular_unlock(&plain).await.unwrap().is_none());
}
