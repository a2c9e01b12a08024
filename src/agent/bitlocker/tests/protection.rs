//! Tests of the transition from unencrypted to protected, including failures along the way.

use super::*;

#[tokio::test]
async fn encryption_starts_after_key_is_verified_and_tpm_is_added() {
    let windows = FakeWindows::new();
    let provider = provider(&windows);
    let new_key = key(&provider, C, 1).await;
    let other = RecoveryKey::parse(KIND, FOREIGN).unwrap();
    let wrong = NewKey { name: new_key.name, key: other, package: None };
    let refused = begin(&provider, C, &wrong).await;
    assert!(matches!(refused, Err(VolumeError::VerificationFailed { .. })), "{refused:?}");
    assert_eq!(state(&provider, C).await, VolumeState::Plain { blocker: None });

    let proof = begin(&provider, C, &new_key).await.unwrap();
    assert_eq!(proof.key(), new_key.name);
    let order =
        ["ProtectKeyWithNumericalPassword", "ProtectKeyWithTPM", "Encrypt", "EnableKeyProtectors"];
    assert_eq!(windows.0.lock().changes, order);
    assert!(matches!(state(&provider, C).await, VolumeState::Encrypting(_)));
    provider.resume_encryption(Path::new(C), &dummy_secret(), &|_| {}).await.unwrap();
    assert_eq!(state(&provider, C).await, VolumeState::Protected);
}

#[tokio::test]
async fn key_removed_before_its_receipt_starts_no_encryption() {
    let windows = FakeWindows::new();
    let provider = provider(&windows);
    let new_key = key(&provider, C, 1).await;
    windows.with(C, |volume| volume.protectors.retain(|found| found.kind == TPM));
    let refused = begin(&provider, C, &new_key).await;
    assert!(matches!(refused, Err(VolumeError::NotAgentKey { .. })), "{refused:?}");
    let added =
        provider.add_recovery_key(Path::new(C), &dummy_secret(), &new_key.key, new_key.name).await;
    assert!(matches!(added, Err(VolumeError::NotAgentKey { .. })), "{added:?}");
    assert!(!windows.0.lock().changes.contains(&"Encrypt"));
}

#[tokio::test]
async fn encryption_completes_after_a_crash_between_any_two_changes() {
    let mut died = 0;
    for steps in 0.. {
        let windows = FakeWindows::new();
        windows.0.lock().crash_after = Some(steps);
        let new_key = provider(&windows).new_key(Path::new(C), KIND, version(1)).await;
        if let Ok(new_key) = &new_key
            && begin(&provider(&windows), C, new_key).await.is_ok()
        {
            break;
        }
        died += 1;
        windows.0.lock().crash_after = None;
        let next = provider(&windows);
        if matches!(state(&next, C).await, VolumeState::Plain { .. }) {
            let new_key = key(&next, C, 1).await;
            begin(&next, C, &new_key).await.unwrap();
        }
        next.resume_encryption(Path::new(C), &dummy_secret(), &|_| {}).await.unwrap();
        assert_eq!(state(&next, C).await, VolumeState::Protected, "died after {steps}");
        assert_eq!(windows.with(C, |volume| volume.passwords().len()), 1);
    }
    assert_eq!(died, 4, "one for each change");
}

#[tokio::test]
async fn paused_encryption_is_resumed_and_decryption_is_reported() {
    let windows = FakeWindows::new();
    let provider = provider(&windows);
    let new_key = key(&provider, C, 1).await;
    begin(&provider, C, &new_key).await.unwrap();
    windows.with(C, |volume| volume.conversion.status = 4);
    let seen = std::sync::Mutex::new(Vec::new());
    let note = |progress: Progress| seen.lock().unwrap().push(progress.done);
    provider.resume_encryption(Path::new(C), &dummy_secret(), &note).await.unwrap();
    let seen = seen.into_inner().unwrap();
    assert!(seen.len() >= 2 && seen.is_sorted() && seen[0] > 0, "{seen:?}");

    windows.with(C, |volume| volume.conversion.status = 5);
    let decrypting = VolumeState::Unsupported(Unsupported::Decrypting);
    assert_eq!(state(&provider, C).await, decrypting);
    let resumed = provider.resume_encryption(Path::new(C), &dummy_secret(), &|_| {}).await;
    assert!(matches!(resumed, Err(VolumeError::WrongState { .. })), "{resumed:?}");
}

#[tokio::test]
async fn clear_key_of_a_pre_encrypted_machine_is_removed() {
    let windows = FakeWindows::new();
    windows.with(C, |volume| {
        volume.conversion = Conversion { status: 1, percentage: 100 };
        volume.method = 6;
        // A data recovery agent's certificate is not a regular unlock method.
        volume.protectors.push(FakeProtector::new(CERTIFICATE, "", ""));
    });
    let provider = provider(&windows);
    assert_eq!(state(&provider, C).await, VolumeState::Plain { blocker: None });
    let new_key = key(&provider, C, 1).await;
    assert_eq!(state(&provider, C).await, VolumeState::Plain { blocker: None });
    begin(&provider, C, &new_key).await.unwrap();
    assert_eq!(state(&provider, C).await, VolumeState::Protected);
    assert!(windows.with(C, |volume| volume.protectors.iter().any(|found| found.kind == TPM)));
}

#[tokio::test]
async fn volume_during_pin_change_is_not_treated_as_pre_encrypted() {
    let windows = FakeWindows::new();
    windows.with(C, |volume| {
        volume.conversion = Conversion { status: 1, percentage: 100 };
        volume.clear_key = true;
        volume.protectors.push(FakeProtector::new(NUMERICAL_PASSWORD, "", FOREIGN));
    });
    let provider = provider(&windows);
    let removed = VolumeState::Plain { blocker: Some(EncryptionBlocker::UnlockRemoved) };
    assert_eq!(state(&provider, C).await, removed);
    // If protection were resumed, only the recovery password could unlock the volume at boot.
    windows.0.lock().uptime = Duration::from_secs(60);
    assert!(provider.recover(Path::new(C)).await.unwrap().is_empty());
}

#[tokio::test]
async fn indefinite_suspension_ends_only_after_a_reboot() {
    let windows = FakeWindows::new();
    let (provider, _) = protected(&windows).await;
    let suspended = VolumeState::Unsupported(Unsupported::Suspended);
    let hour = Duration::from_secs(3600);
    for (since_start, restarts, then) in [
        (hour, 0, suspended.clone()),
        (Duration::from_secs(60), 2, suspended),
        (Duration::from_secs(60), 0, VolumeState::Protected),
    ] {
        windows.0.lock().uptime = since_start;
        windows.with(C, |volume| (volume.clear_key, volume.suspend_count) = (true, restarts));
        let settled = provider.recover(Path::new(C)).await.unwrap();
        assert_eq!(state(&provider, C).await, then);
        assert_eq!(!settled.is_empty(), then == VolumeState::Protected);
    }
    assert!(provider.recover(Path::new(C)).await.unwrap().is_empty(), "nothing is left to do");
}

#[tokio::test]
async fn data_volume_waits_for_os_volume_and_gets_auto_unlock() {
    let windows = FakeWindows::new();
    let data = Path::new("D:");
    let first = VolumeState::Plain { blocker: Some(EncryptionBlocker::SystemFirst) };
    assert_eq!(state(&provider(&windows), "D:").await, first);
    let (provider, _) = protected(&windows).await;
    assert_eq!(state(&provider, "D:").await, VolumeState::Plain { blocker: None });
    // The agent is killed after adding the external key and before enabling automatic unlocking.
    windows.0.lock().fails = Some(("EnableAutoUnlock", BitLockerError::Wmi("killed".to_owned())));
    provider.new_key(data, KIND, version(1)).await.unwrap_err();
    let new_key = key(&provider, "D:", 1).await;
    begin(&provider, "D:", &new_key).await.unwrap();
    provider.resume_encryption(data, &dummy_secret(), &|_| {}).await.unwrap();
    assert_eq!(state(&provider, "D:").await, VolumeState::Protected);
    windows.with("D:", |volume| {
        assert!(volume.auto_unlock.is_some());
        assert_eq!(volume.protectors.len(), 2, "one key of each kind");
    });
}

#[tokio::test]
async fn volumes_that_cannot_be_encrypted_report_their_blocker() {
    let windows = FakeWindows::new();
    let (provider, _) = protected(&windows).await;
    let found = provider.discover().await.unwrap();
    let states: Vec<_> = found.into_iter().map(|volume| volume.state).collect();
    let plain = |obstacle| VolumeState::Plain { blocker: obstacle };
    let expected = [
        VolumeState::Protected,
        plain(None),
        plain(Some(EncryptionBlocker::Removable)),
        plain(Some(EncryptionBlocker::NoDriveLetter)),
    ];
    assert_eq!(states, expected);
}

#[tokio::test]
async fn no_key_is_returned_for_escrow_without_a_tpm() {
    let windows = FakeWindows::new();
    windows.0.lock().has_tpm = false;
    let new_key = provider(&windows).new_key(Path::new(C), KIND, version(1)).await;
    let error = new_key.unwrap_err().to_string();
    assert!(error.contains("no compatible TPM"), "{error}");
    assert_eq!(windows.with(C, |volume| volume.conversion.status), 0);
}
