//! From plain to protected, with all that may come between.

use super::*;

#[tokio::test]
async fn windows_is_told_to_encrypt_when_the_key_is_proven_and_the_tpm_unlocks() {
    let windows = FakeWindows::new();
    let provider = provider(&windows);
    let made = key(&provider, C, 1).await;
    let other = RecoveryKey::parse(KIND, FOREIGN).unwrap();
    let wrong = NewKey { name: made.name, key: other, package: None };
    let refused = begin(&provider, C, &wrong).await;
    assert!(matches!(refused, Err(VolumeError::NotProven { .. })), "{refused:?}");
    assert_eq!(state(&provider, C).await, VolumeState::Plain { obstacle: None });

    let proof = begin(&provider, C, &made).await.unwrap();
    assert_eq!(proof.key(), made.name);
    let order =
        ["ProtectKeyWithNumericalPassword", "ProtectKeyWithTPM", "Encrypt", "EnableKeyProtectors"];
    assert_eq!(windows.0.lock().changes, order);
    assert!(matches!(state(&provider, C).await, VolumeState::Encrypting(_)));
    provider.resume_encryption(Path::new(C), &any(), &|_| {}).await.unwrap();
    assert_eq!(state(&provider, C).await, VolumeState::Protected);
}

#[tokio::test]
async fn a_key_that_somebody_removed_before_its_receipt_came_encrypts_nothing() {
    let windows = FakeWindows::new();
    let provider = provider(&windows);
    let made = key(&provider, C, 1).await;
    windows.with(C, |volume| volume.protectors.retain(|found| found.kind == TPM));
    let refused = begin(&provider, C, &made).await;
    assert!(matches!(refused, Err(VolumeError::NotOurs { .. })), "{refused:?}");
    let added = provider.add_recovery_key(Path::new(C), &any(), &made.key, made.name).await;
    assert!(matches!(added, Err(VolumeError::NotOurs { .. })), "{added:?}");
    assert!(!windows.0.lock().changes.contains(&"Encrypt"));
}

#[tokio::test]
async fn an_agent_that_dies_between_any_two_changes_leaves_what_the_next_one_finishes() {
    let mut died = 0;
    for steps in 0.. {
        let windows = FakeWindows::new();
        windows.0.lock().dies_after = Some(steps);
        let made = provider(&windows).new_key(Path::new(C), KIND, version(1)).await;
        if let Ok(made) = &made
            && begin(&provider(&windows), C, made).await.is_ok()
        {
            break;
        }
        died += 1;
        windows.0.lock().dies_after = None;
        let next = provider(&windows);
        if matches!(state(&next, C).await, VolumeState::Plain { .. }) {
            let made = key(&next, C, 1).await;
            begin(&next, C, &made).await.unwrap();
        }
        next.resume_encryption(Path::new(C), &any(), &|_| {}).await.unwrap();
        assert_eq!(state(&next, C).await, VolumeState::Protected, "died after {steps}");
        assert_eq!(windows.with(C, |volume| volume.passwords().len()), 1);
    }
    assert_eq!(died, 4, "one for each change");
}

#[tokio::test]
async fn a_paused_encryption_goes_on_and_one_that_is_turned_back_is_reported() {
    let windows = FakeWindows::new();
    let provider = provider(&windows);
    let made = key(&provider, C, 1).await;
    begin(&provider, C, &made).await.unwrap();
    windows.with(C, |volume| volume.conversion.status = 4);
    let seen = std::sync::Mutex::new(Vec::new());
    let note = |progress: Progress| seen.lock().unwrap().push(progress.done);
    provider.resume_encryption(Path::new(C), &any(), &note).await.unwrap();
    let seen = seen.into_inner().unwrap();
    assert!(seen.len() >= 2 && seen.is_sorted() && seen[0] > 0, "{seen:?}");

    windows.with(C, |volume| volume.conversion.status = 5);
    let decrypting = VolumeState::Unsupported(Unsupported::Decrypting);
    assert_eq!(state(&provider, C).await, decrypting);
    let resumed = provider.resume_encryption(Path::new(C), &any(), &|_| {}).await;
    assert!(matches!(resumed, Err(VolumeError::WrongState { .. })), "{resumed:?}");
}

#[tokio::test]
async fn a_machine_that_was_delivered_encrypted_with_its_key_in_the_clear_gets_it_taken_off() {
    let windows = FakeWindows::new();
    windows.with(C, |volume| {
        volume.conversion = Conversion { status: 1, percentage: 100 };
        volume.method = 6;
        // An agent for data recovery is nobody who unlocks the machine in the morning.
        volume.protectors.push(FakeProtector::new(CERTIFICATE, "", ""));
    });
    let provider = provider(&windows);
    assert_eq!(state(&provider, C).await, VolumeState::Plain { obstacle: None });
    let made = key(&provider, C, 1).await;
    assert_eq!(state(&provider, C).await, VolumeState::Plain { obstacle: None });
    begin(&provider, C, &made).await.unwrap();
    assert_eq!(state(&provider, C).await, VolumeState::Protected);
    assert!(windows.with(C, |volume| volume.protectors.iter().any(|found| found.kind == TPM)));
}

#[tokio::test]
async fn a_volume_whose_pin_is_just_being_replaced_is_not_taken_for_one_that_was_delivered_so() {
    let windows = FakeWindows::new();
    windows.with(C, |volume| {
        volume.conversion = Conversion { status: 1, percentage: 100 };
        volume.clear_key = true;
        volume.protectors.push(FakeProtector::new(NUMERICAL_PASSWORD, "", FOREIGN));
    });
    let provider = provider(&windows);
    let removed = VolumeState::Plain { obstacle: Some(Obstacle::UnlockRemoved) };
    assert_eq!(state(&provider, C).await, removed);
    // Resumed, it would start with the recovery password alone.
    windows.0.lock().since_start = Duration::from_secs(60);
    assert!(provider.settle(Path::new(C)).await.unwrap().is_empty());
}

#[tokio::test]
async fn a_suspension_without_end_ends_with_the_next_start_of_windows_and_not_before() {
    let windows = FakeWindows::new();
    let (provider, _) = protected(&windows).await;
    let suspended = VolumeState::Unsupported(Unsupported::Suspended);
    let hour = Duration::from_secs(3600);
    for (since_start, restarts, then) in [
        (hour, 0, suspended.clone()),
        (Duration::from_secs(60), 2, suspended),
        (Duration::from_secs(60), 0, VolumeState::Protected),
    ] {
        windows.0.lock().since_start = since_start;
        windows.with(C, |volume| (volume.clear_key, volume.suspend_count) = (true, restarts));
        let settled = provider.settle(Path::new(C)).await.unwrap();
        assert_eq!(state(&provider, C).await, then);
        assert_eq!(!settled.is_empty(), then == VolumeState::Protected);
    }
    assert!(provider.settle(Path::new(C)).await.unwrap().is_empty(), "nothing is left to do");
}

#[tokio::test]
async fn a_data_volume_waits_for_that_of_windows_and_is_unlocked_by_a_key_kept_there() {
    let windows = FakeWindows::new();
    let data = Path::new("D:");
    let first = VolumeState::Plain { obstacle: Some(Obstacle::SystemFirst) };
    assert_eq!(state(&provider(&windows), "D:").await, first);
    let (provider, _) = protected(&windows).await;
    assert_eq!(state(&provider, "D:").await, VolumeState::Plain { obstacle: None });
    // Killed after the key was added, and before it was kept.
    windows.0.lock().fails = Some(("EnableAutoUnlock", Fault::Wmi("killed".to_owned())));
    provider.new_key(data, KIND, version(1)).await.unwrap_err();
    let made = key(&provider, "D:", 1).await;
    begin(&provider, "D:", &made).await.unwrap();
    provider.resume_encryption(data, &any(), &|_| {}).await.unwrap();
    assert_eq!(state(&provider, "D:").await, VolumeState::Protected);
    windows.with("D:", |volume| {
        assert!(volume.auto_unlock.is_some());
        assert_eq!(volume.protectors.len(), 2, "one key of each kind");
    });
}

#[tokio::test]
async fn volumes_that_are_not_for_the_agent_say_why() {
    let windows = FakeWindows::new();
    let (provider, _) = protected(&windows).await;
    let found = provider.discover().await.unwrap();
    let states: Vec<_> = found.into_iter().map(|volume| volume.state).collect();
    let plain = |obstacle| VolumeState::Plain { obstacle };
    let expected = [
        VolumeState::Protected,
        plain(None),
        plain(Some(Obstacle::Removable)),
        plain(Some(Obstacle::NoDriveLetter)),
    ];
    assert_eq!(states, expected);
}

#[tokio::test]
async fn without_a_tpm_no_key_is_given_out_to_be_escrowed() {
    let windows = FakeWindows::new();
    windows.0.lock().has_tpm = false;
    let made = provider(&windows).new_key(Path::new(C), KIND, version(1)).await;
    let error = made.unwrap_err().to_string();
    assert!(error.contains("no compatible TPM"), "{error}");
    assert_eq!(windows.with(C, |volume| volume.conversion.status), 0);
}
