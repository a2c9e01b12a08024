//! Servers that have lost the key of a volume.

use super::*;

#[tokio::test]
async fn a_volume_whose_key_the_servers_have_lost_is_not_protected_until_it_has_another_one() {
    // None of its keys, another one of the same version, later ones, and none before another one of the same version.
    for newest in [&[0][..], &[1], &[5], &[0, 1]] {
        let (fs, world) = (disk(), World::new());
        let mut keeper = start(&fs, &world);
        assert!(round(&mut keeper).await.protected);
        world.0.lock().secret_known = false;
        for version in newest {
            world.0.lock().have_newest(*version);
            keeper.put_report(report("fd-0007")).unwrap();
            for _ in 0..2 {
                let report = round(&mut keeper).await;
                let says = report.sentence();
                assert!(!report.protected, "{newest:?}: {says}");
                assert!(says.contains("the servers have lost the key that opens it"), "{says}");
                assert!(says.contains("holdfast-agent protect"), "{says}");
                // Nor after a start.
                drop(keeper);
                keeper = start(&fs, &world);
            }
        }
        world.0.lock().secret_known = true;
        assert_protected(&world, &round(&mut keeper).await);
    }
}

#[tokio::test]
async fn a_key_that_the_servers_have_again_protects_its_volume_again() {
    let (fs, world) = (disk(), World::new());
    let mut keeper = start(&fs, &world);
    round(&mut keeper).await;
    let before = world.0.lock().escrowed.clone();
    world.0.lock().secret_known = false;
    for newest in [0, 1] {
        world.0.lock().have_newest(newest);
        keeper.put_report(report("fd-0007")).unwrap();
        assert!(!round(&mut keeper).await.protected);
        (world.0.lock().escrowed, world.0.lock().current) = (before.clone(), KeyVersion::new(1));
        keeper.put_report(report("fd-0007")).unwrap();
        let report = round(&mut keeper).await;
        assert!(is_done(&report) && report.version == 1, "{}", report.sentence());
    }
}

#[tokio::test]
async fn a_volume_is_protected_by_the_key_before_while_the_servers_have_lost_a_newer_one() {
    let (fs, world) = (disk(), World::new());
    let mut keeper = start(&fs, &world);
    let id = round(&mut keeper).await.volume_id.unwrap();
    let first = world.0.lock().escrowed.clone();
    keeper.order_rotation(id).unwrap();
    // The second is escrowed, and does not come to the volume.
    world.0.lock().cuts_off = true;
    round(&mut keeper).await;
    assert_eq!(world.0.lock().current.get(), 2);
    drop(keeper);
    (world.0.lock().escrowed, world.0.lock().current) = (first, KeyVersion::new(1));
    world.0.lock().secret_known = false;
    let mut keeper = start(&fs, &world);
    keeper.put_report(report("fd-0007")).unwrap();
    let report = round(&mut keeper).await;
    assert!(report.protected && report.version == 1, "{}", report.sentence());
}

#[tokio::test]
async fn the_only_key_of_a_volume_is_escrowed_again_if_the_servers_have_lost_it_before_a_start() {
    for newest in [0, 4] {
        let (fs, world) = (disk(), World::new());
        world.0.lock().keeps = true;
        // Half of it is encrypted then.
        world.0.lock().dies_at = Some(6);
        round(&mut start(&fs, &world)).await;
        assert_eq!(world.0.lock().disk, Disk::Encrypting { done: 1 });
        world.0.lock().dies_at = None;
        world.0.lock().have_newest(newest);
        let mut keeper = start(&fs, &world);
        keeper.put_report(report("fd-0007")).unwrap();
        let report = round(&mut keeper).await;
        assert_protected(&world, &report);
        // Again as the next version, and then a new one: the first has lain in a file.
        assert_eq!(report.version, newest + 2);
    }
}

#[tokio::test]
async fn a_server_that_claims_to_have_the_last_version_stops_a_new_volume_until_the_next_report() {
    let (fs, world) = (disk(), World::begun_by_hand(1));
    world.0.lock().disk = Disk::Encrypted;
    world.0.lock().claimed = Some(KeyVersion::new(u32::MAX));
    let mut keeper = start(&fs, &world);
    let report = round(&mut keeper).await;
    assert!(report.sentence().contains("used up"), "{}", report.sentence());
    keeper.put_report(crate::testing::report("fd-0007")).unwrap();
    let report = round(&mut keeper).await;
    assert_protected(&world, &report);
    assert_eq!(report.version, 1);
}

/// Servers that were restored while the volume is being encrypted, and an agent that knows it.
async fn lost_while_encrypting(fs: &SimFs, world: &World) -> (TestKeeper, Arc<Notify>) {
    let mut keeper = start(fs, world);
    let pause = Arc::new(Notify::new());
    world.0.lock().pause = Some(pause.clone());
    let reports = keeper.round(&[Path::new(PATH)]).await.unwrap();
    assert!(matches!(reports[0].waiting, Waiting::Encryption { .. }), "{reports:?}");
    world.0.lock().have_newest(0);
    keeper.put_report(report("fd-0007")).unwrap();
    keeper.deliver().await.unwrap();
    (keeper, pause)
}

#[tokio::test]
async fn the_only_key_of_a_volume_is_escrowed_again_while_it_is_being_encrypted() {
    // No key can be kept on this machine: its next start would lose it.
    let (fs, world) = (disk(), World::new());
    let (mut keeper, pause) = lost_while_encrypting(&fs, &world).await;
    keeper.round(&[Path::new(PATH)]).await.unwrap();
    let disclosed = world.0.lock().disclosed();
    assert!(world.0.lock().opens(&disclosed));
    pause.notify_one();
    assert_protected(&world, &round(&mut keeper).await);
}

#[tokio::test]
async fn a_refusal_does_not_cost_the_only_key_of_a_volume() {
    let (fs, world) = (disk(), World::new());
    let (mut keeper, pause) = lost_while_encrypting(&fs, &world).await;
    // The agent does not know of these, and is told so when it escrows version 1.
    world.0.lock().have_newest(6);
    keeper.round(&[Path::new(PATH)]).await.unwrap();
    let disclosed = world.0.lock().disclosed();
    assert!(world.0.lock().opens(&disclosed));
    assert_eq!(world.0.lock().current.get(), 7);
    pause.notify_one();
    assert_protected(&world, &round(&mut keeper).await);
}

#[tokio::test]
async fn a_volume_that_vanishes_while_it_is_being_encrypted_is_gone_on_with_when_it_is_back() {
    let (fs, world) = (disk(), World::new());
    let mut keeper = start(&fs, &world);
    let pause = Arc::new(Notify::new());
    world.0.lock().pause = Some(pause.clone());
    keeper.round(&[Path::new(PATH)]).await.unwrap();
    world.0.lock().unseen = true;
    let gone = keeper.round(&[Path::new(PATH)]).await.unwrap().remove(0);
    assert!(matches!(gone.waiting, Waiting::Look(_)) && !gone.protected, "{gone:?}");
    assert_eq!(gone.version, 1, "the key that it is encrypted with is told");
    world.0.lock().unseen = false;
    pause.notify_one();
    assert_protected(&world, &round(&mut keeper).await);
}
