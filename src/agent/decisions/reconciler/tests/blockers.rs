//! Tests for conditions that block a new key, and for recovery once they are resolved.

use super::*;

/// Returns a reconciler with a protected volume whose key is due for rotation.
async fn with_rotation_due(fs: &SimFs, world: &World) -> TestReconciler {
    let mut reconciler = start(fs, world);
    let id = round(&mut reconciler).await.volume_id.unwrap();
    assert!(reconciler.request_rotation(id).unwrap());
    reconciler
}

#[tokio::test]
async fn no_key_is_escrowed_without_a_free_key_slot() {
    let fs = disk();
    let world = World::new();
    let mut reconciler = with_rotation_due(&fs, &world).await;

    world.0.lock().full = true;
    for _ in 0..3 {
        let report = round(&mut reconciler).await;
        let summary = report.summary();
        assert!(report.protected && matches!(report.waiting, WaitReason::Volume(_)), "{report:?}");
        assert!(summary.contains("no key slot of /dev/vdb is free: remove one"), "{summary}");
        assert_eq!(world.0.lock().current.get(), 1, "the help desk has a key that opens nothing");
    }

    world.0.lock().full = false;
    let report = round(&mut reconciler).await;
    assert_protected(&world, &report);
    assert_eq!(report.version, 2);
}

#[tokio::test]
async fn wrong_secret_is_reported_until_another_is_supplied() {
    let fs = disk();
    let world = World::new();
    let mut reconciler = with_rotation_due(&fs, &world).await;

    world.0.lock().wrong = true;
    for _ in 0..2 {
        let report = round(&mut reconciler).await;
        assert!(matches!(report.waiting, WaitReason::Person(_)), "{report:?}");
        assert!(report.summary().contains("the secret given does not open it"), "{report:?}");
    }

    world.0.lock().wrong = false;
    world.0.lock().no_secret = false;
    reconciler.try_again();
    assert_protected(&world, &round(&mut reconciler).await);
}

#[tokio::test]
async fn supplied_secret_is_retained_until_the_report_is_answered() {
    let fs = disk();
    let world = World::new();
    let mut reconciler = start(&fs, &world);
    round(&mut reconciler).await;
    let before = world.0.lock().forgotten;

    reconciler.report_follows = true;
    round(&mut reconciler).await;
    assert_eq!(world.0.lock().forgotten, before);

    reconciler.report_follows = false;
    round(&mut reconciler).await;
    assert_eq!(world.0.lock().forgotten, before + 1);
}

#[tokio::test]
async fn unreadable_volume_reports_its_last_verified_key() {
    let fs = disk();
    let world = World::new();
    let mut reconciler = start(&fs, &world);
    let before = round(&mut reconciler).await;
    drop(reconciler);

    world.0.lock().unreadable = true;
    let report = start(&fs, &world).round(&[Path::new(PATH)]).await.unwrap().remove(0);

    let summary = report.summary();
    assert!(
        summary.contains("can't be read now") && !summary.contains("not protected"),
        "{summary}"
    );
    assert_eq!((report.key_id, report.version), (before.key_id, before.version));
}

#[tokio::test]
async fn interrupted_key_addition_is_retried_in_the_next_round() {
    let fs = disk();
    let world = World::new();
    let mut reconciler = with_rotation_due(&fs, &world).await;

    world.0.lock().interrupts_next_add = true;
    let report = round(&mut reconciler).await;
    assert!(report.protected && matches!(report.waiting, WaitReason::Retry(_)), "{report:?}");

    let report = round(&mut reconciler).await;
    assert_protected(&world, &report);
    assert_eq!(report.version, 2, "the key in hand was still good");
}

#[tokio::test]
async fn key_that_fails_verification_is_replaced() {
    let fs = disk();
    let world = World::new();
    let mut reconciler = with_rotation_due(&fs, &world).await;

    world.0.lock().corrupts_next_key = true;
    let report = round(&mut reconciler).await;
    assert!(report.protected && report.summary().contains("does not open its slot"), "{report:?}");
    assert_eq!(report.version, 1, "the key before it stays");

    let report = round(&mut reconciler).await;
    assert_protected(&world, &report);
    assert_eq!(report.version, 3);
}

#[tokio::test]
async fn only_key_stays_in_memory_until_an_unlock_method_is_added() {
    let fs = disk();
    let world = World::new();
    let mut reconciler = start(&fs, &world);

    world.0.lock().no_tpm = true;
    let report = round(&mut reconciler).await;
    assert!(report.summary().contains("the TPM is broken"), "{}", report.summary());
    assert!(!world.0.lock().passphrase);

    // Nothing else unlocks the volume, and the user has not called the help desk.
    world.0.lock().no_tpm = false;
    world.0.lock().no_secret = true;
    assert_protected(&world, &round(&mut reconciler).await);
}

#[tokio::test]
async fn passphrase_is_added_after_the_disclosed_key_was_rotated() {
    let fs = disk();
    let world = World::new();
    // The machine saves no key and restarts during the encryption, so the help desk discloses the
    // key.
    world.0.lock().crash_at = Some(6);
    round(&mut start(&fs, &world)).await;
    assert_eq!(world.0.lock().disk, Disk::Encrypting { done: 1 });

    let disclosed = world.0.lock().disclosed();
    world.0.lock().crash_at = None;
    world.0.lock().secret_known = false;
    world.0.lock().typed = Some(vec![disclosed.clone()]);
    let mut reconciler = start(&fs, &world);
    request_rotation_via_report(&world, &mut reconciler).await;

    let report = round(&mut reconciler).await;
    assert!(report.summary().contains("no regular unlock method"), "{}", report.summary());
    assert_eq!((report.version, world.0.lock().opens(&disclosed)), (2, false));

    world.0.lock().secret_known = true;
    assert_protected(&world, &round(&mut reconciler).await);
}

#[tokio::test]
async fn rotation_blocked_by_a_failed_unlock_method_reports_that_cause() {
    let fs = disk();
    let world = World::new();
    // The key was stored in a file, so it is due for rotation.
    world.0.lock().can_save_key = true;
    world.0.lock().no_tpm = true;
    world.0.lock().no_secret = true;
    let mut reconciler = start(&fs, &world);

    let report = round(&mut reconciler).await;
    assert!(report.summary().contains("the TPM is broken"), "{}", report.summary());
    assert!(world.0.lock().kept.is_some(), "nothing else opens it");

    world.0.lock().no_tpm = false;
    round(&mut reconciler).await;
    assert!(world.0.lock().passphrase);
}

#[tokio::test]
async fn key_in_memory_is_verified_at_the_normal_interval() {
    let fs = disk();
    let world = World::new();
    let now = Arc::new(ManualClock(AtomicU64::new(NOW.as_millis())));
    let mut reconciler = start_at(&fs, &world, now.clone());
    world.0.lock().no_tpm = true;
    round(&mut reconciler).await;

    now.advance(24 * HOUR);
    let report = round(&mut reconciler).await;
    assert_eq!(report.verified_at_ms, Some(NOW.as_millis() + 24 * 3_600_000));

    world.0.lock().slots[0].1 = "something else".to_owned();
    reconciler.request_verification();
    let report = round(&mut reconciler).await;
    assert!(!report.protected, "{report:?}");
}

#[tokio::test]
async fn manually_started_encryption_is_left_alone() {
    for done in [0, 1] {
        let fs = disk();
        let world = World::started_manually(done);
        let mut reconciler = start(&fs, &world);

        for _ in 0..2 {
            let report = round(&mut reconciler).await;
            let summary = report.summary();
            assert!(
                !report.protected && matches!(report.waiting, WaitReason::Volume(_)),
                "{summary}"
            );
            assert!(summary.contains("cryptsetup reencrypt --resume-only"), "{summary}");
            assert_eq!(world.0.lock().disk, Disk::Encrypting { done });
        }

        // The administrator has finished the encryption.
        world.0.lock().disk = Disk::Encrypted;
        assert_protected(&world, &round(&mut reconciler).await);
    }
}
