#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that can't go on has failed"
)]

mod class;
mod protection;

use std::path::Path;
use std::sync::mpsc::channel;
use std::time::Duration;

use holdfast_core::crypto::Secret;

use super::fake::{CERTIFICATE, FakeProtector, FakeWindows, NUMERICAL_PASSWORD, TPM};
use super::*;
use crate::volume::{Obstacle, ProtectorType, Standing, UnlockOrigin, Unsupported, VolumeState};

const C: &str = "C:";
const KIND: ProtectorKind = ProtectorKind::BitLockerRecoveryPassword;
/// A published recovery password (libbde).
const FOREIGN: &str = "471207-278498-422125-177177-561902-537405-468006-693451";

fn provider(windows: &FakeWindows) -> BitLocker<FakeWindows> {
    let poll = Duration::from_millis(1);
    BitLocker::new(windows.clone(), BitLockerOptions { poll, ..BitLockerOptions::default() })
}

/// Somebody's secret: BitLocker asks for none.
fn any() -> UnlockSecret {
    UnlockSecret::new(UnlockOrigin::AdminKey, Secret::new(vec![7])).unwrap()
}

const fn version(number: u32) -> KeyVersion {
    KeyVersion::new(number)
}

async fn state(provider: &BitLocker<FakeWindows>, letter: &str) -> VolumeState {
    provider.inspect(Path::new(letter)).await.unwrap().state
}

/// A key on the volume, as the keeper makes one.
async fn key(provider: &BitLocker<FakeWindows>, letter: &str, number: u32) -> NewKey {
    provider.new_key(Path::new(letter), KIND, version(number)).await.unwrap()
}

/// `C:`, encrypted by the agent with version 1 of its key.
async fn protected(windows: &FakeWindows) -> (BitLocker<FakeWindows>, NewKey) {
    let provider = provider(windows);
    let made = key(&provider, C, 1).await;
    begin(&provider, C, &made).await.unwrap();
    provider.resume_encryption(Path::new(C), &any(), &|_| {}).await.unwrap();
    windows.0.lock().changes.clear();
    (provider, made)
}

async fn begin(
    provider: &BitLocker<FakeWindows>,
    letter: &str,
    made: &NewKey,
) -> Result<Proof, VolumeError> {
    let path = Path::new(letter);
    let volume = provider.inspect(path).await.unwrap().id.unwrap();
    let plan = EncryptionPlan { volume, key: made.name };
    provider.begin_encryption(path, &plan, &made.key).await
}

#[tokio::test]
async fn a_new_key_has_the_id_that_the_recovery_screen_will_show_and_encrypts_nothing() {
    let windows = FakeWindows::new();
    let provider = provider(&windows);
    let made = key(&provider, C, 1).await;
    let shown = windows.with(C, |volume| volume.protectors[0].id.clone());
    assert_eq!(shown, format!("{{{}}}", made.name.id).to_uppercase());
    windows.with(C, |volume| {
        assert_eq!(volume.passwords(), [made.key.expose_secret()]);
        assert_eq!(volume.conversion.status, 0);
    });
    let volume = provider.inspect(Path::new("c:\\")).await.unwrap();
    assert_eq!(volume.state, VolumeState::Plain { obstacle: None });
    let own = Some((made.name, Standing::Present));
    assert!(volume.protectors.iter().any(|found| found.own == own), "{volume:?}");
}

#[tokio::test]
async fn a_key_that_never_came_to_be_escrowed_is_taken_again_and_not_added_to() {
    let windows = FakeWindows::new();
    let first = key(&provider(&windows), C, 1).await;
    let again = key(&provider(&windows), C, 1).await;
    assert_eq!((again.name, &again.key), (first.name, &first.key));
    // Another version is another key.
    let next = key(&provider(&windows), C, 2).await;
    assert_ne!(next.key, first.key);
    assert_eq!(windows.with(C, |volume| volume.passwords().len()), 2);
}

#[tokio::test]
async fn a_key_package_goes_with_a_key_of_what_is_encrypted_and_its_lack_stops_nothing() {
    let windows = FakeWindows::new();
    let (provider, first) = protected(&windows).await;
    assert!(first.package.is_none());
    let second = key(&provider, C, 2).await;
    assert!(second.package.is_some());
    let fault = Fault::Code(Code::FVE_E_INVALID_PROTECTOR_TYPE);
    windows.0.lock().fails = Some(("GetKeyPackage", fault));
    assert!(key(&provider, C, 3).await.package.is_none());
}

#[tokio::test]
async fn an_old_key_goes_only_with_the_proof_of_a_newer_one_that_still_stands() {
    let windows = FakeWindows::new();
    let (provider, first) = protected(&windows).await;
    let second = key(&provider, C, 2).await;
    let path = Path::new(C);
    let old = provider.prove(path, &first.key, first.name).await.unwrap();
    let proof = provider.prove(path, &second.key, second.name).await.unwrap();
    for (wrong, key, why) in [
        (&old, &first.key, "its own proof"),
        (&proof, &first.key, "a key that is not the proven one"),
    ] {
        let removed = provider.remove_protector(path, first.name.id, wrong, key).await;
        assert!(removed.is_err(), "{why}");
    }
    assert_eq!(windows.with(C, |volume| volume.passwords().len()), 2);
    provider.remove_protector(path, first.name.id, &proof, &second.key).await.unwrap();
    windows.with(C, |volume| assert_eq!(volume.passwords(), [second.key.expose_secret()]));
    // And somebody removes the newer one.
    windows.with(C, |volume| volume.protectors.retain(|found| found.kind == TPM));
    let proven = provider.prove(path, &second.key, second.name).await;
    assert!(matches!(proven, Err(VolumeError::NotOurs { .. })), "{proven:?}");
    assert!(provider.fingerprint(path, second.name.id).await.is_err());
}

#[tokio::test]
async fn of_what_others_have_put_on_a_volume_a_recovery_password_alone_can_be_removed() {
    let windows = FakeWindows::new();
    let (provider, made) = protected(&windows).await;
    let theirs = FakeProtector::new(NUMERICAL_PASSWORD, "Holdfast", FOREIGN);
    let id = super::own::protector_id(&theirs.id).unwrap();
    windows.with(C, |volume| volume.protectors.push(theirs));
    let path = Path::new(C);
    let proof = provider.prove(path, &made.key, made.name).await.unwrap();
    let kinds = async || {
        let volume = provider.inspect(path).await.unwrap();
        let foreign = volume.protectors.iter().filter(|found| found.own.is_none());
        foreign.map(|found| found.kind.clone()).collect::<Vec<_>>()
    };
    assert_eq!(kinds().await, [ProtectorType::Tpm, ProtectorType::RecoveryPassword(id)]);
    let is_tpm = |found: &&FakeProtector| found.kind == TPM;
    let tpm = windows.with(C, |volume| volume.protectors.iter().find(is_tpm).unwrap().id.clone());
    let tpm = super::own::protector_id(&tpm).unwrap();
    let removed = provider.remove_protector(path, tpm, &proof, &made.key).await;
    assert!(matches!(removed, Err(VolumeError::NotOurs { .. })), "{removed:?}");
    provider.remove_protector(path, id, &proof, &made.key).await.unwrap();
    assert_eq!(kinds().await, [ProtectorType::Tpm]);
}

#[tokio::test]
async fn a_locked_volume_keeps_its_proof_and_takes_no_new_key() {
    let windows = FakeWindows::new();
    let (provider, made) = protected(&windows).await;
    let path = Path::new(C);
    let before = provider.fingerprint(path, made.name.id).await.unwrap();
    windows.with(C, |volume| volume.locked = true);
    assert_eq!(state(&provider, C).await, VolumeState::Locked);
    assert_eq!(provider.fingerprint(path, made.name.id).await.unwrap(), before);
    let error = provider.new_key(path, KIND, version(2)).await.unwrap_err().to_string();
    assert!(error.starts_with("C:") && error.contains("unlock it first"), "{error}");
    assert!(!error.contains(made.key.expose_secret()));
}

#[tokio::test]
async fn a_recovery_password_that_windows_does_not_take_for_one_is_not_added() {
    let windows = FakeWindows::new();
    windows.0.lock().takes_passwords = false;
    let made = provider(&windows).new_key(Path::new(C), KIND, version(1)).await;
    let error = made.unwrap_err().to_string();
    assert!(error.contains("rejected the recovery password as invalid"), "{error}");
    assert!(windows.0.lock().changes.is_empty());
}

#[tokio::test]
async fn a_key_whose_id_is_none_is_taken_back() {
    let windows = FakeWindows::new();
    windows.0.lock().next_id = Some("BitLocker".to_owned());
    let made = provider(&windows).new_key(Path::new(C), KIND, version(1)).await;
    assert!(made.unwrap_err().to_string().contains("\"BitLocker\" for the id"));
    assert!(windows.with(C, |volume| volume.protectors.is_empty()));
}

#[tokio::test]
async fn keys_of_another_system_and_volumes_that_are_not_there_are_refused() {
    let provider = provider(&FakeWindows::new());
    let luks = provider.new_key(Path::new(C), ProtectorKind::Luks2RecoveryKey, version(1)).await;
    assert!(matches!(luks, Err(VolumeError::WrongKind)), "{luks:?}");
    let gone = provider.inspect(Path::new("Z:")).await;
    assert!(matches!(gone, Err(VolumeError::Unreachable { .. })), "{gone:?}");
}

#[tokio::test]
async fn a_windows_that_hangs_costs_one_thread_and_an_error() {
    let windows = FakeWindows::new();
    let (release, hangs) = channel();
    windows.0.lock().hangs = Some(hangs);
    let deadline = Duration::from_millis(50);
    let options = BitLockerOptions { deadline, ..BitLockerOptions::default() };
    let provider = BitLocker::new(windows.clone(), options);
    for _ in 0..3 {
        let error = provider.inspect(Path::new(C)).await.unwrap_err().to_string();
        assert!(error.contains("did not answer within"), "{error}");
    }
    // The second and third have asked nothing: the first still has its turn.
    drop(release);
    drop(provider.turn.lock().await);
    assert_eq!(state(&self::provider(&windows), C).await, VolumeState::Plain { obstacle: None });
}

#[tokio::test]
async fn a_moment_in_which_another_process_changes_the_volume_is_worth_another_attempt() {
    let windows = FakeWindows::new();
    let fault = Fault::Code(Code::FVE_E_OVERLAPPED_UPDATE);
    windows.0.lock().fails = Some(("ProtectKeyWithNumericalPassword", fault));
    let made = provider(&windows).new_key(Path::new(C), KIND, version(1)).await;
    assert!(matches!(made, Err(VolumeError::Busy { .. })), "{made:?}");
    key(&provider(&windows), C, 1).await;
}
