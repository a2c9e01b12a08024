//! Tests that recovery keys on real LUKS2 volumes are added, verified, rotated and never lost.

use std::process::Command;

use holdfast_agent::VolumeError;
use holdfast_agent::volume::{
    AgentKey, EncryptionBlocker, KeyStatus, ProtectorType, RecoveryOutcome, UnlockSecret, Volume,
    VolumeProvider as _, VolumeState,
};
use holdfast_core::fs::private::replace_private;
use serde_json::json;

use crate::fixture::{
    CRYPTSETUP, Fixture, PASSPHRASE, add_key, assert_success, cryptsetup, damage, dump,
    import_token, mark, new_key, new_name, opens, own_token, passphrase, path_str, secret, slots,
    tokens,
};
use crate::require;

#[tokio::test]
async fn recovery_key_is_added_to_a_free_preferred_slot_and_verified() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let (key, verification) = rig.protect(&path).await;
    assert_eq!(slots(&path), ["0", "31"]);
    let name = verification.key();
    assert_eq!(tokens(&path), [own_token(name, &["31"])], "two for one slot conflict for systemd");
    let slot = &dump(&path)["keyslots"]["31"];
    assert_eq!((&slot["kdf"]["iterations"], &slot["priority"]), (&mark(name).into(), &2.into()));
    let key = key.expose_secret();
    assert!(opens(&path, Some(31), key.as_bytes()));
    assert!(!opens(&path, None, key.replace('-', "").as_bytes()), "the dashes belong to it");
    assert!(!opens(&path, None, key.to_uppercase().as_bytes()), "and so does its case");
    assert!(opens(&path, Some(0), PASSPHRASE), "the user's own is still there");
    let volume = rig.provider.inspect(&path).await.unwrap();
    assert_eq!(volume.id, Some(verification.volume()));
    assert_eq!(volume.state, VolumeState::Locked);
    assert_eq!((volume.slots.used, volume.slots.free), (2, 30));
    assert_eq!(volume.protectors[0].kind, ProtectorType::Passphrase);
    assert_eq!(volume.protectors[1].own, Some(AgentKey { name, status: KeyStatus::Present }));
    assert_eq!(rig.provider.recover(&path).await.unwrap(), [], "there is nothing to settle");
}

#[tokio::test]
async fn only_the_matching_key_verifies_a_slot() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let (_, verification) = rig.protect(&path).await;
    let other = new_key();
    let error = rig.provider.verify_key(&path, &other, verification.key()).await.unwrap_err();
    assert!(matches!(error, VolumeError::VerificationFailed { .. }), "{error:?}");
    let (second, _) = rig.protect(&path).await;
    let error = rig.provider.verify_key(&path, &second, verification.key()).await.unwrap_err();
    assert!(
        matches!(error, VolumeError::VerificationFailed { .. }),
        "another slot's key: {error:?}"
    );
    let error = rig.provider.verify_key(&path, &second, new_name(1)).await.unwrap_err();
    assert!(matches!(error, VolumeError::NotAgentKey { .. }), "{error:?}");
}

#[tokio::test]
async fn auto_unlocking_token_does_not_verify_a_key() {
    let rig = Fixture::new();
    require::tool("keyctl");
    let path = rig.luks2("volume");
    let (_, verification) = rig.protect(&path).await;
    let description = format!("holdfast-test-{}", verification.volume());
    assert_success(&cryptsetup(
        &["token", "add", "--key-description", &description, path_str(&path)],
        b"",
    ));
    let keyctl = Command::new("keyctl")
        .args(["add", "user", &description, std::str::from_utf8(PASSPHRASE).unwrap(), "@u"])
        .output()
        .unwrap();
    assert_success(&keyctl);
    assert!(opens(&path, Some(0), b"anything at all"), "what cryptsetup does of its own accord");
    let error = rig.provider.verify_key(&path, &new_key(), verification.key()).await.unwrap_err();
    assert!(matches!(error, VolumeError::VerificationFailed { .. }), "{error:?}");
    let number = String::from_utf8(keyctl.stdout).unwrap();
    assert_success(&Command::new("keyctl").args(["unlink", number.trim(), "@u"]).output().unwrap());
}

#[tokio::test]
async fn rotation_removes_the_old_key_and_keeps_the_new_key_and_passphrase() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let (old_key, old) = rig.protect(&path).await;
    let new_key = new_key();
    let new = new_name(2);
    let unlock = UnlockSecret::of_recovery_key(&old_key);
    rig.provider.add_recovery_key(&path, &unlock, &new_key, new).await.unwrap();
    let verification = rig.provider.verify_key(&path, &new_key, new).await.unwrap();
    rig.provider.remove_protector(&path, old.key().id, &verification, &new_key).await.unwrap();
    assert_eq!(slots(&path), ["0", "30"]);
    assert_eq!(tokens(&path), [own_token(new, &["30"])]);
    assert!(!opens(&path, None, old_key.expose_secret().as_bytes()));
    assert!(opens(&path, Some(30), new_key.expose_secret().as_bytes()));
    assert!(opens(&path, Some(0), PASSPHRASE));
    assert_eq!(rig.provider.fingerprint(&path, new.id).await.unwrap(), verification.fingerprint());
    let again = rig.provider.remove_protector(&path, old.key().id, &verification, &new_key).await;
    assert!(matches!(again, Err(VolumeError::NotAgentKey { .. })), "{again:?}");
}

#[tokio::test]
async fn key_removal_requires_fresh_verification_of_another_key() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let (old_key, old) = rig.protect(&path).await;
    let (new_key, new) = rig.protect(&path).await;
    let (other_key, other) = rig.protect(&rig.luks2("other")).await;
    let before = dump(&path);
    let remove =
        |id, verification, key| rig.provider.remove_protector(&path, id, verification, key);
    for (what, refused) in [
        ("itself", remove(old.key().id, &old, &old_key).await),
        ("another volume's verification", remove(old.key().id, &other, &other_key).await),
        ("another key than the one that is verified", remove(old.key().id, &new, &old_key).await),
    ] {
        assert!(matches!(refused, Err(VolumeError::RemovalRefused { .. })), "{what}: {refused:?}");
    }
    assert_eq!(dump(&path), before);
    // Another program rewrites the slot of the verified key, with the same key.
    let iterations = mark(new.key()).to_string();
    let convert = ["luksConvertKey", "-q", "--key-slot", "30", "--key-file", "-", "--pbkdf"];
    let derive = ["pbkdf2", "--hash", "sha256", "--pbkdf-force-iterations", &iterations];
    let key = new_key.expose_secret().as_bytes();
    assert_success(&cryptsetup(&[&convert[..], &derive, &[path_str(&path)]].concat(), key));
    let refused = rig.provider.remove_protector(&path, old.key().id, &new, &new_key).await;
    assert!(matches!(refused, Err(VolumeError::RemovalRefused { .. })), "{refused:?}");
    let new = rig.provider.verify_key(&path, &new_key, new.key()).await.unwrap();
    // Then the slot is damaged.
    let now = dump(&path);
    let area = now["keyslots"]["30"]["area"]["offset"].as_str().unwrap().parse().unwrap();
    damage(&path, area, b"a bad sector");
    let refused = rig.provider.remove_protector(&path, old.key().id, &new, &new_key).await;
    assert!(matches!(refused, Err(VolumeError::RemovalRefused { .. })), "{refused:?}");
    let error = rig.provider.verify_key(&path, &new_key, new.key()).await.unwrap_err();
    assert!(matches!(error, VolumeError::VerificationFailed { .. }), "{error:?}");
    assert!(opens(&path, None, old_key.expose_secret().as_bytes()));
}

#[tokio::test]
async fn slot_claimed_only_by_a_token_is_not_removed() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let (key, verification) = rig.protect(&path).await;
    let claimed = new_name(7);
    import_token(&path, &own_token(claimed, &["0"]));
    let before = dump(&path);
    let volume = rig.provider.inspect(&path).await.unwrap();
    assert_eq!(
        volume.protectors[0].own,
        Some(AgentKey { name: claimed, status: KeyStatus::Changed })
    );
    let refused = rig.provider.remove_protector(&path, claimed.id, &verification, &key).await;
    assert!(matches!(refused, Err(VolumeError::RemovalRefused { .. })), "{refused:?}");
    rig.provider
        .reclaim_changed_slot(&path, &UnlockSecret::of_recovery_key(&new_key()))
        .await
        .unwrap();
    assert_eq!(rig.provider.recover(&path).await.unwrap(), []);
    assert_eq!(dump(&path), before);
    // The passphrase proves that the slot holds no recovery key, so only the token is removed.
    rig.provider.reclaim_changed_slot(&path, &passphrase()).await.unwrap();
    let after = dump(&path);
    assert_eq!(after["keyslots"], before["keyslots"]);
    assert_eq!(after["tokens"].as_object().unwrap().len(), 1);
}

#[tokio::test]
async fn key_moved_by_reencrypt_is_still_removed_on_rotation() {
    let rig = crate::encryption::rig();
    let path = rig.luks2("volume");
    let (old_key, old) = rig.protect(&path).await;
    let both = [PASSPHRASE, b"\n", old_key.expose_secret().as_bytes(), b"\n"].concat();
    assert_success(&cryptsetup(
        &["reencrypt", "-q", "--force-offline-reencrypt", path_str(&path)],
        &both,
    ));
    assert!(!slots(&path).contains(&"31".to_owned()), "it has another slot now");
    // cryptsetup resets the priority of the slots that it rewrites.
    assert_eq!(rig.provider.recover(&path).await.unwrap(), [RecoveryOutcome::Preferred(old.key())]);
    let moved = rig.provider.verify_key(&path, &old_key, old.key()).await.unwrap();
    assert_ne!(moved.fingerprint(), old.fingerprint());
    let (new_key, new) = rig.protect(&path).await;
    rig.provider.remove_protector(&path, old.key().id, &new, &new_key).await.unwrap();
    assert!(!opens(&path, None, old_key.expose_secret().as_bytes()), "it was disclosed");
    assert_eq!(tokens(&path), [own_token(new.key(), &["31"])]);
}

#[tokio::test]
async fn key_with_changed_slot_is_tracked_and_removed_once_entered() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let (old_key, old) = rig.protect(&path).await;
    let convert = ["luksConvertKey", "-q", "--key-slot", "31", "--key-file", "-"];
    let derive = ["--pbkdf", "pbkdf2", "--pbkdf-force-iterations", "1000", path_str(&path)];
    assert_success(&cryptsetup(
        &[&convert[..], &derive].concat(),
        old_key.expose_secret().as_bytes(),
    ));
    let (key, new) = rig.protect(&path).await;
    let status = |volume: &Volume| volume.protectors[2].own;
    let volume = rig.provider.inspect(&path).await.unwrap();
    assert_eq!(status(&volume), Some(AgentKey { name: old.key(), status: KeyStatus::Changed }));
    let refused = rig.provider.remove_protector(&path, old.key().id, &new, &key).await;
    assert!(
        matches!(refused, Err(VolumeError::RemovalRefused { .. })),
        "whose it is can't be known"
    );

    // The key is recognised however the user types it.
    let typed = secret(old_key.expose_secret().to_uppercase().as_bytes());
    rig.provider.reclaim_changed_slot(&path, &typed).await.unwrap();
    let volume = rig.provider.inspect(&path).await.unwrap();
    assert_eq!(status(&volume), Some(AgentKey { name: old.key(), status: KeyStatus::Present }));
    rig.provider.remove_protector(&path, old.key().id, &new, &key).await.unwrap();
    assert!(!opens(&path, None, old_key.expose_secret().as_bytes()));
    assert_eq!((slots(&path), tokens(&path).len()), (vec!["0".to_owned(), "30".to_owned()], 1));
}

#[tokio::test]
async fn removed_token_is_restored_and_its_key_is_removed_on_rotation() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let (old_key, old) = rig.protect(&path).await;
    assert_success(&cryptsetup(&["token", "remove", "--token-id", "0", path_str(&path)], b""));
    assert!(opens(&path, None, old_key.expose_secret().as_bytes()));
    assert!(rig.provider.restore_token(&path, old.key()).await.unwrap());
    assert!(!rig.provider.restore_token(&path, new_name(7)).await.unwrap(), "it never had a slot");
    let (new_key, new) = rig.protect(&path).await;
    rig.provider.remove_protector(&path, old.key().id, &new, &new_key).await.unwrap();
    assert!(!opens(&path, None, old_key.expose_secret().as_bytes()), "it was disclosed");
}

#[tokio::test]
async fn key_is_verified_as_a_passphrase_prompt_would_use_it() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let (key, verification) = rig.protect(&path).await;
    let ignore = ["config", "-q", "--key-slot", "31", "--priority", "ignore", path_str(&path)];
    assert_success(&cryptsetup(&ignore, b""));
    assert!(!opens(&path, None, key.expose_secret().as_bytes()), "a prompt refuses it");
    assert!(opens(&path, Some(31), key.expose_secret().as_bytes()));
    let error = rig.provider.verify_key(&path, &key, verification.key()).await.unwrap_err();
    assert!(matches!(error, VolumeError::VerificationFailed { .. }), "{error:?}");
    assert_eq!(
        rig.provider.recover(&path).await.unwrap(),
        [RecoveryOutcome::Preferred(verification.key())]
    );
    assert_eq!(
        rig.provider.verify_key(&path, &key, verification.key()).await.unwrap(),
        verification
    );
}

#[tokio::test]
async fn recovery_key_unlocks_with_too_little_memory_for_the_passphrase() {
    let rig = Fixture::new();
    require::tool("prlimit");
    let path = rig.luks2("volume");
    let costly = ["--pbkdf", "argon2id", "--pbkdf-memory", "262144", "--pbkdf-force-iterations"];
    let convert = ["luksConvertKey", "-q", "--key-slot", "0", "--key-file", "-"];
    assert_success(&cryptsetup(
        &[&convert[..], &costly, &["4", path_str(&path)]].concat(),
        PASSPHRASE,
    ));
    let (key, _) = rig.protect(&path).await;
    let open = |secret: &[u8]| {
        let file = rig.path("secret");
        replace_private(&file, secret).unwrap();
        let mut command = Command::new("prlimit");
        command.args(["--as=200000000", CRYPTSETUP, "open", "--test-passphrase", "--key-file"]);
        command.arg(file).arg(&path).output().unwrap().status.code()
    };
    assert_eq!(open(key.expose_secret().as_bytes()), Some(0));
    assert_eq!(open(PASSPHRASE), Some(3), "out of memory");
}

#[tokio::test]
async fn externally_removed_or_replaced_slot_is_detected() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let (_, gone) = rig.protect(&path).await;
    let (_, changed) = rig.protect(&path).await;
    for slot in ["31", "30"] {
        assert_success(&cryptsetup(
            &["luksKillSlot", "-q", "--key-file", "-", path_str(&path), slot],
            PASSPHRASE,
        ));
    }
    add_key(&path, 30, b"somebody else's", 1000, "sha256");
    for verification in [&gone, &changed] {
        let error = rig.provider.fingerprint(&path, verification.key().id).await.unwrap_err();
        assert!(matches!(error, VolumeError::VerificationFailed { .. }), "{error:?}");
    }
    let settled = rig.provider.recover(&path).await.unwrap();
    assert_eq!(
        settled,
        [RecoveryOutcome::NoSlot(gone.key()), RecoveryOutcome::NoSlot(changed.key())]
    );
    assert_eq!(tokens(&path).len(), 0, "a header has room for 32, and each takes some");
    assert!(opens(&path, Some(30), b"somebody else's"));
}

#[tokio::test]
async fn fingerprint_is_unaffected_by_changes_to_other_slots() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let (_, verification) = rig.protect(&path).await;
    add_key(&path, 5, b"another user's", 1000, "sha256");
    assert_success(&cryptsetup(
        &["luksKillSlot", "-q", "--key-file", "-", path_str(&path), "5"],
        PASSPHRASE,
    ));
    assert_success(&cryptsetup(&["config", "-q", "--label", "home", path_str(&path)], b""));
    assert_success(&cryptsetup(
        &["config", "-q", "--key-slot", "31", "--priority", "prefer", path_str(&path)],
        b"",
    ));
    import_token(&path, &json!({ "type": "somebody's", "keyslots": ["0"] }));
    let backup = rig.path("backup");
    let args = ["--header-backup-file", path_str(&backup), path_str(&path)];
    assert_success(&cryptsetup(&[&["luksHeaderBackup"][..], &args].concat(), b""));
    assert_success(&cryptsetup(&[&["luksHeaderRestore", "-q"][..], &args].concat(), b""));
    let now = rig.provider.fingerprint(&path, verification.key().id).await.unwrap();
    assert_eq!(now, verification.fingerprint());
}

#[tokio::test]
async fn wrong_passphrase_is_reported_and_changes_nothing() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let before = dump(&path);
    for wrong in [&PASSPHRASE[1..], b"wrong\nkey file", b"correct horse, battery staple "] {
        let key = new_key();
        let name = new_name(1);
        let error = rig.provider.add_recovery_key(&path, &secret(wrong), &key, name).await;
        assert!(matches!(error, Err(VolumeError::WrongSecret { .. })), "{error:?}");
    }
    assert_eq!(dump(&path), before);
}

#[tokio::test]
async fn any_bytes_can_unlock_a_volume() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let mut unlock = passphrase();
    let all: Vec<u8> = (0..=255).cycle().take(5000).collect();
    for bytes in [&b"\n"[..], b" two\nlines\n", &all] {
        let next = secret(bytes);
        rig.provider.add_unlock(&path, &unlock, &next).await.unwrap();
        assert!(opens(&path, None, bytes), "{bytes:?}");
        unlock = next;
    }
    let name = new_name(1);
    rig.provider.add_recovery_key(&path, &unlock, &new_key(), name).await.unwrap();
}

#[tokio::test]
async fn volume_without_a_free_slot_is_reported_and_unchanged() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    for slot in 1..32 {
        add_key(&path, slot, b"full", 1000, "sha256");
    }
    let before = dump(&path);
    let checked = rig.provider.check_key_capacity(&path).await;
    assert!(matches!(checked, Err(VolumeError::NoFreeSlot { .. })), "{checked:?}");
    let added = rig.provider.add_recovery_key(&path, &passphrase(), &new_key(), new_name(1)).await;
    assert!(matches!(added, Err(VolumeError::NoFreeSlot { .. })), "{added:?}");
    let added = rig.provider.add_unlock(&path, &passphrase(), &secret(b"one more")).await;
    assert!(matches!(added, Err(VolumeError::NoFreeSlot { .. })), "{added:?}");
    assert_eq!(dump(&path), before);
    assert_eq!(rig.provider.inspect(&path).await.unwrap().slots.free, 0);
}

#[tokio::test]
async fn volume_without_a_free_token_is_reported_and_unchanged() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    for _ in 0..32 {
        import_token(&path, &json!({ "type": "somebody's", "keyslots": [] }));
    }
    let before = dump(&path);
    let checked = rig.provider.check_key_capacity(&path).await;
    assert!(matches!(checked, Err(VolumeError::NoFreeToken { .. })), "{checked:?}");
    let added = rig.provider.add_recovery_key(&path, &passphrase(), &new_key(), new_name(1)).await;
    assert!(matches!(added, Err(VolumeError::NoFreeToken { .. })), "{added:?}");
    assert_eq!(dump(&path), before);
}

#[tokio::test]
async fn full_header_is_reported_and_unchanged() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    let fresh = dump(&path).to_string().len();
    // The metadata of one key takes about 480 of the 12287 available bytes.
    for left in [400, 550] {
        std::fs::copy(&path, rig.path("full")).unwrap();
        let path = rig.path("full");
        let token = |text: &str| json!({ "type": "somebody's", "keyslots": [], "text": text });
        let length = 12287 - fresh - left - token("").to_string().len() - r#""0":"#.len();
        import_token(&path, &token(&"x".repeat(length)));
        let before = dump(&path);
        let takes = rig.provider.check_key_capacity(&path).await;
        let name = new_name(u32::MAX);
        let added = rig.provider.add_recovery_key(&path, &passphrase(), &new_key(), name).await;
        if left == 400 {
            let error = takes.unwrap_err().to_string();
            assert!(error.contains("has 400 bytes left"), "{error}");
            assert!(matches!(added, Err(VolumeError::HeaderFull { .. })), "{added:?}");
            let added = rig.provider.add_unlock(&path, &passphrase(), &secret(b"one more")).await;
            assert!(added.is_ok(), "it needs no token: {added:?}");
            let before = dump(&path);
            let added = rig.provider.add_tpm(&path, &passphrase()).await;
            assert!(matches!(added, Err(VolumeError::HeaderFull { .. })), "{added:?}");
            assert_eq!(dump(&path), before, "systemd-cryptenroll would leave a slot behind");
        } else {
            takes.unwrap();
            added.unwrap();
            assert_ne!(dump(&path), before);
        }
    }
}

#[tokio::test]
async fn read_only_volume_is_reported_before_a_key_is_generated() {
    let rig = Fixture::new();
    let path = rig.luks2("volume");
    rig.provider.check_key_capacity(&path).await.unwrap();
    let mut permissions = path.metadata().unwrap().permissions();
    permissions.set_readonly(true);
    std::fs::set_permissions(&path, permissions).unwrap();
    let checked = rig.provider.check_key_capacity(&path).await;
    let Err(VolumeError::Blocked { blocker: EncryptionBlocker::ReadOnly, .. }) = checked else {
        panic!("{checked:?}")
    };
}

#[tokio::test]
async fn empty_or_oversized_unlock_secret_is_rejected() {
    use holdfast_agent::volume::{MAX_UNLOCK_SECRET_BYTES, UnlockOrigin};
    use holdfast_core::crypto::Secret;
    for (length, taken) in [
        (0, false),
        (1, true),
        (MAX_UNLOCK_SECRET_BYTES, true),
        (MAX_UNLOCK_SECRET_BYTES + 1, false),
    ] {
        let created = UnlockSecret::new(UnlockOrigin::KeyFile, Secret::new(vec![b'x'; length]));
        assert_eq!(created.is_ok(), taken, "{length}");
    }
}
