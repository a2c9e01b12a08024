//! What becomes of the agent's own key when its TPM fails, and of a secret when another disk comes to its path.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test that can't go on has failed")]

use std::io::Write as _;
use std::path::Path;

use super::*;
use crate::volume::{Protector, Standing};

fn volume(path: &Path, id: Option<VolumeId>) -> Volume {
    let plain = VolumeState::Plain { obstacle: None };
    Volume::bare(path, id, if id.is_none() { plain } else { VolumeState::Locked })
}

fn write(path: &Path, bytes: &[u8]) {
    std::fs::File::create(path).unwrap().write_all(bytes).unwrap();
}

/// A machine whose TPM is a directory.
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
async fn a_tpm_that_fails_for_a_moment_costs_no_key_and_one_that_was_replaced_costs_it() {
    let dir = tempfile::tempdir().unwrap();
    let unlocks = machine(dir.path());
    let id = VolumeId::new(uuid::Uuid::new_v4());
    let mut volume = volume(Path::new("/dev/vdb1"), Some(id));
    let (name, _) = unlocks.admin_key(&volume).await.unwrap().unwrap();
    let own = Some((name, Standing::Present));
    volume.protectors.push(Protector { kind: ProtectorType::AdminKey, own, slot: Some(1) });

    let busy = dir.path().join("busy");
    write(&busy, b"");
    let failed = unlocks.opens(&volume).await.map(|secret| secret.is_some()).unwrap_err();
    assert!(failed.to_string().contains("the TPM is busy"), "{failed}");
    assert!(unlocks.admin_key(&volume).await.is_err(), "no other key takes its place");
    assert_eq!(unlocks.ways(&volume, id).admin, Admin::Kept(name.id));
    std::fs::remove_file(&busy).unwrap();
    let opener = unlocks.opens(&volume).await.unwrap().unwrap();
    assert_eq!(opener.origin(), UnlockOrigin::AdminKey);

    write(&dir.path().join("key"), b"two");
    assert!(unlocks.opens(&volume).await.unwrap().is_none());
    assert_eq!(unlocks.ways(&volume, id).admin, Admin::Possible);
    let (new, _) = unlocks.admin_key(&volume).await.unwrap().unwrap();
    assert_ne!(new, name);
}

#[tokio::test]
async fn another_system_that_is_started_on_the_machine_does_not_open_the_agents_own_key() {
    let dir = tempfile::tempdir().unwrap();
    let unlocks = machine(dir.path());
    let mut volume = volume(Path::new("/dev/vdb1"), Some(VolumeId::new(uuid::Uuid::new_v4())));
    let (name, _) = unlocks.admin_key(&volume).await.unwrap().unwrap();
    let own = Some((name, Standing::Present));
    volume.protectors.push(Protector { kind: ProtectorType::AdminKey, own, slot: Some(1) });
    assert!(unlocks.opens(&volume).await.unwrap().is_some());
    write(&dir.path().join("pcr7"), b"Secure Boot is off");
    assert!(unlocks.opens(&volume).await.unwrap().is_none());
}

#[tokio::test]
async fn a_passphrase_in_a_slot_of_ours_that_was_changed_is_tried() {
    let dir = tempfile::tempdir().unwrap();
    let unlocks = machine(dir.path());
    let mut volume = volume(Path::new("/dev/vdb1"), Some(VolumeId::new(uuid::Uuid::new_v4())));
    let name = KeyName { id: ProtectorId::new(uuid::Uuid::new_v4()), version: KeyVersion::new(1) };
    let own = Some((name, Standing::Changed));
    volume.protectors.push(Protector { kind: ProtectorType::RecoveryKey, own, slot: Some(1) });
    let secret = Secret::new(b"correct horse".to_vec());
    let secret = UnlockSecret::new(UnlockOrigin::Passphrase, secret).ok();
    unlocks.give(&volume, Given { secret, tpm2: false }).await.unwrap();
    assert!(unlocks.opens(&volume).await.unwrap().is_some());
}

/// The beginning of a file system of the ext family.
fn file_system(uuid: u8) -> Vec<u8> {
    let mut bytes = vec![0; 4096];
    bytes[1080..1082].copy_from_slice(&[0x53, 0xef]);
    bytes[1128..1144].fill(uuid);
    bytes
}

#[tokio::test]
async fn what_was_given_for_one_disk_encrypts_no_other_one_that_comes_to_its_path() {
    let dir = tempfile::tempdir().unwrap();
    let (unlocks, path) = (machine(dir.path()), dir.path().join("disk"));
    let plain = volume(&path, None);
    let give = async || {
        let secret = Secret::new(b"correct horse".to_vec());
        let secret = UnlockSecret::new(UnlockOrigin::Passphrase, secret).ok();
        unlocks.give(&plain, Given { secret, tpm2: false }).await.unwrap();
    };
    let settled = async || unlocks.day_to_day(&plain).await.map(|way| way.is_some());
    write(&path, &file_system(1));
    give().await;
    assert!(settled().await.unwrap());
    write(&path, &file_system(2));
    let refused = settled().await.unwrap_err();
    assert!(matches!(refused, VolumeError::Replaced { .. }), "{refused}");
    write(&path, &file_system(1));
    assert!(settled().await.unwrap(), "the right one is back");

    // It is encrypted from now on, and what was given is to open it then. Another encrypted one gets nothing.
    let id = VolumeId::new(uuid::Uuid::new_v4());
    let key = RecoveryKey::generate(ProtectorKind::Luks2RecoveryKey, &mut system_rng());
    let name = KeyName { id: ProtectorId::new(uuid::Uuid::new_v4()), version: KeyVersion::NONE };
    assert!(unlocks.keep(&plain, id, name, &key).await.unwrap());
    assert!(unlocks.day_to_day(&volume(&path, Some(id))).await.unwrap().is_some());
    let other = volume(&path, Some(VolumeId::new(uuid::Uuid::new_v4())));
    assert!(unlocks.day_to_day(&other).await.unwrap().is_none());
    // Also after a start of the machine, which takes what was kept for the first.
    let again = machine(dir.path());
    write(&path, &file_system(2));
    again.kept(&plain, id).await.unwrap().unwrap();
    assert!(matches!(again.day_to_day(&plain).await, Err(VolumeError::Replaced { .. })));

    write(&path, &file_system(3));
    give().await;
    assert!(settled().await.unwrap(), "whoever says so again means the new one");
}

#[tokio::test]
async fn a_recovery_key_that_was_replaced_is_tried_no_more_and_the_passphrase_beside_it_stays() {
    let dir = tempfile::tempdir().unwrap();
    let unlocks = machine(dir.path());
    let volume = volume(Path::new("/dev/vdb1"), Some(VolumeId::new(uuid::Uuid::new_v4())));
    let key = RecoveryKey::generate(ProtectorKind::Luks2RecoveryKey, &mut system_rng());
    for secret in [key.expose_secret().as_bytes(), b"correct horse"] {
        let secret = UnlockSecret::new(UnlockOrigin::Passphrase, Secret::new(secret.to_vec()));
        unlocks.give(&volume, Given { secret: secret.ok(), tpm2: false }).await.unwrap();
    }
    assert!(unlocks.opens(&volume).await.unwrap().is_some());
    unlocks.forget_recovery(&volume);
    assert!(unlocks.opens(&volume).await.unwrap().is_none());
    assert!(unlocks.day_to_day(&volume).await.unwrap().is_some());
}

#[tokio::test]
async fn what_was_given_for_a_volume_that_waits_for_servers_survives_the_agent() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("disk");
    write(&path, &file_system(1));
    let (plain, id) = (volume(&path, None), VolumeId::new(uuid::Uuid::new_v4()));
    let secret = Secret::new(b"correct horse".to_vec());
    let secret = UnlockSecret::new(UnlockOrigin::Passphrase, secret).ok();
    let first = machine(dir.path());
    first.give(&plain, Given { secret, tpm2: false }).await.unwrap();
    first.keep_given(&plain, id).await.unwrap();

    let next = machine(dir.path());
    assert!(next.kept(&plain, id).await.unwrap().is_none(), "there is no key yet");
    let Some(DayToDay::Secret(known)) = next.day_to_day(&plain).await.unwrap() else {
        panic!("it is forgotten");
    };
    assert_eq!(known.expose_secret(), b"correct horse");
    // It is for the disk that was there, and is wiped with everything else that was kept.
    write(&path, &file_system(2));
    assert!(matches!(next.day_to_day(&plain).await, Err(VolumeError::Replaced { .. })));
    next.end_keeping(id).unwrap();
    let last = machine(dir.path());
    last.kept(&plain, id).await.unwrap();
    assert!(last.day_to_day(&plain).await.unwrap().is_none());
}
