//! Tests for servers that have lost the key of a volume.

use super::*;

#[tokio::test]
async fn key_is_sent_again_after_a_restore_without_any_secret() {
    for in_backup in 0..3 {
        let fs = disk();
        let world = World::new();
        let mut reconciler = start(&fs, &world);
        let id = round(&mut reconciler).await.volume_id.unwrap();
        for _ in 0..2 {
            reconciler.request_rotation(id).unwrap();
            round(&mut reconciler).await;
        }

        let slots = world.0.lock().slots.clone();
        world.0.lock().secret_known = false;

        // The second restore shows that the request is kept after it was sent again.
        for _ in 0..2 {
            world.0.lock().restore_to(in_backup);
            drop(reconciler);
            reconciler = start(&fs, &world);

            reconciler.put_report(report("fd-0007")).unwrap();
            let report = round(&mut reconciler).await;
            assert!(is_done(&report) && report.version == 3, "{}", report.summary());
            let inner = world.0.lock();
            assert!(inner.slots == slots && inner.opens(&inner.disclosed()));
        }
    }
}

#[tokio::test]
async fn the_key_on_the_volume_is_sent_again_and_not_a_newer_one_that_was_never_added() {
    let fs = disk();
    let world = World::new();
    let mut reconciler = start(&fs, &world);
    let id = round(&mut reconciler).await.volume_id.unwrap();

    reconciler.request_rotation(id).unwrap();
    world.0.lock().interrupts_next_add = true;
    round(&mut reconciler).await;
    drop(reconciler);

    world.0.lock().restore_to(0);
    world.0.lock().secret_known = false;
    let mut reconciler = start(&fs, &world);
    reconciler.put_report(report("fd-0007")).unwrap();
    let report = round(&mut reconciler).await;

    assert!(report.protected && report.version == 1, "{}", report.summary());
    let inner = world.0.lock();
    assert!(inner.opens(&inner.disclosed()));
}

#[tokio::test]
async fn volume_with_lost_key_is_unprotected_until_it_gets_a_new_key() {
    // The servers have: no key; another key of the same version; later keys; no key and then
    // another key of the same version.
    for newest in [&[0][..], &[1], &[5], &[0, 1]] {
        let fs = disk();
        let world = World::new();
        let mut reconciler = start(&fs, &world);
        assert!(round(&mut reconciler).await.protected);

        world.0.lock().secret_known = false;
        for version in newest {
            world.0.lock().set_newest_version(*version);
            reconciler.put_report(report("fd-0007")).unwrap();

            for _ in 0..2 {
                let report = round(&mut reconciler).await;
                let summary = report.summary();
                assert!(!report.protected, "{newest:?}: {summary}");
                assert!(
                    summary.contains("the servers have lost the key that opens it"),
                    "{summary}"
                );
                assert!(summary.contains("holdfast-agent protect"), "{summary}");

                // The volume is not protected after a restart either.
                drop(reconciler);
                reconciler = start(&fs, &world);
            }
        }

        world.0.lock().secret_known = true;
        assert_protected(&world, &round(&mut reconciler).await);
    }
}

#[tokio::test]
async fn volume_is_protected_again_when_servers_regain_its_key() {
    let fs = disk();
    let world = World::new();
    let mut reconciler = start(&fs, &world);
    round(&mut reconciler).await;
    let before = world.0.lock().escrowed.clone();
    world.0.lock().secret_known = false;

    for newest in [0, 1] {
        world.0.lock().set_newest_version(newest);
        reconciler.put_report(report("fd-0007")).unwrap();
        assert!(!round(&mut reconciler).await.protected);

        world.0.lock().escrowed = before.clone();
        world.0.lock().current = KeyVersion::new(1);
        reconciler.put_report(report("fd-0007")).unwrap();
        let report = round(&mut reconciler).await;
        assert!(is_done(&report) && report.version == 1, "{}", report.summary());
    }
}

#[tokio::test]
async fn previous_key_still_protects_when_servers_lose_a_newer_one() {
    let fs = disk();
    let world = World::new();
    let mut reconciler = start(&fs, &world);
    let id = round(&mut reconciler).await.volume_id.unwrap();
    let first = world.0.lock().escrowed.clone();

    reconciler.request_rotation(id).unwrap();
    // The second key is escrowed, but never added to the volume.
    world.0.lock().interrupts_next_add = true;
    round(&mut reconciler).await;
    assert_eq!(world.0.lock().current.get(), 2);
    drop(reconciler);

    world.0.lock().escrowed = first;
    world.0.lock().current = KeyVersion::new(1);
    world.0.lock().secret_known = false;
    let mut reconciler = start(&fs, &world);
    reconciler.put_report(report("fd-0007")).unwrap();
    let report = round(&mut reconciler).await;

    assert!(report.protected && report.version == 1, "{}", report.summary());
}

#[tokio::test]
async fn only_key_is_escrowed_again_if_lost_before_a_restart() {
    for newest in [0, 4] {
        let fs = disk();
        let world = World::new();
        world.0.lock().can_save_key = true;

        // Crash when half of the volume is encrypted.
        world.0.lock().crash_at = Some(6);
        round(&mut start(&fs, &world)).await;
        assert_eq!(world.0.lock().disk, Disk::Encrypting { done: 1 });

        world.0.lock().crash_at = None;
        world.0.lock().set_newest_version(newest);
        let mut reconciler = start(&fs, &world);
        reconciler.put_report(report("fd-0007")).unwrap();
        let report = round(&mut reconciler).await;

        assert_protected(&world, &report);
        // The key is escrowed again as the next version, and then rotated because it was stored in
        // a file.
        assert_eq!(report.version, newest + 2);
    }
}

#[tokio::test]
async fn claimed_maximum_version_blocks_a_volume_until_the_next_report() {
    let fs = disk();
    let world = World::started_manually(1);
    world.0.lock().disk = Disk::Encrypted;
    world.0.lock().claimed = Some(KeyVersion::new(u32::MAX));

    let mut reconciler = start(&fs, &world);
    let report = round(&mut reconciler).await;
    assert!(report.summary().contains("used up"), "{}", report.summary());

    reconciler.put_report(crate::testing::report("fd-0007")).unwrap();
    let report = round(&mut reconciler).await;
    assert_protected(&world, &report);
    assert_eq!(report.version, 1);
}

/// Restores the servers while the volume is being encrypted, and returns a reconciler that has
/// noticed it.
async fn lost_while_encrypting(fs: &SimFs, world: &World) -> (TestReconciler, Arc<Notify>) {
    let mut reconciler = start(fs, world);
    let pause = Arc::new(Notify::new());
    world.0.lock().pause = Some(pause.clone());

    let reports = reconciler.round(&[Path::new(PATH)]).await.unwrap();
    assert!(matches!(reports[0].waiting, WaitReason::Encryption { .. }), "{reports:?}");

    world.0.lock().set_newest_version(0);
    reconciler.put_report(report("fd-0007")).unwrap();
    reconciler.deliver().await.unwrap();
    (reconciler, pause)
}

#[tokio::test]
async fn only_key_is_escrowed_again_during_encryption() {
    // This machine cannot save keys, so a restart would lose the key.
    let fs = disk();
    let world = World::new();
    let (mut reconciler, pause) = lost_while_encrypting(&fs, &world).await;

    reconciler.round(&[Path::new(PATH)]).await.unwrap();
    let disclosed = world.0.lock().disclosed();
    assert!(world.0.lock().opens(&disclosed));

    pause.notify_one();
    assert_protected(&world, &round(&mut reconciler).await);
}

#[tokio::test]
async fn rejection_does_not_discard_the_only_key() {
    let fs = disk();
    let world = World::new();
    let (mut reconciler, pause) = lost_while_encrypting(&fs, &world).await;

    // The agent does not know about these versions, and learns of them when it escrows version 1.
    world.0.lock().set_newest_version(6);
    reconciler.round(&[Path::new(PATH)]).await.unwrap();

    let disclosed = world.0.lock().disclosed();
    assert!(world.0.lock().opens(&disclosed));
    assert_eq!(world.0.lock().current.get(), 7);

    pause.notify_one();
    assert_protected(&world, &round(&mut reconciler).await);
}

#[tokio::test]
async fn encryption_resumes_when_a_vanished_volume_returns() {
    let fs = disk();
    let world = World::new();
    let mut reconciler = start(&fs, &world);
    let pause = Arc::new(Notify::new());
    world.0.lock().pause = Some(pause.clone());
    reconciler.round(&[Path::new(PATH)]).await.unwrap();

    world.0.lock().unreadable = true;
    let gone = reconciler.round(&[Path::new(PATH)]).await.unwrap().remove(0);
    assert!(matches!(gone.waiting, WaitReason::Inspection(_)) && !gone.protected, "{gone:?}");
    assert_eq!(gone.version, 1, "the key that it is encrypted with is told");

    world.0.lock().unreadable = false;
    pause.notify_one();
    assert_protected(&world, &round(&mut reconciler).await);
}
