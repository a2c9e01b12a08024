//! Tests of volumes that have the keys of another system.

use super::*;
use crate::providers::bitlocker::fake::{FakeProtector, FakeWindows, NUMERICAL_PASSWORD};
use crate::volume::other_keys::OtherOwner;

#[tokio::test]
async fn volume_of_another_system_is_changed_only_on_an_order() {
    let fs = disk();
    let world = World::new();
    let mut owner = start(&disk(), &world);
    let key = round(&mut owner).await.key_id.unwrap();
    let slots = world.0.lock().slots.clone();

    let mut second = start(&fs, &world);
    let assert_left = async |second: &mut TestReconciler, owner| {
        assert_eq!(round(second).await.waiting, WaitReason::OtherSystem(owner));
        let inner = world.0.lock();
        assert!(inner.slots == slots && inner.current.get() == 1);
    };

    // A response that was saved before the agent started permits nothing.
    world.0.lock().other_keys.replaceable.insert(key);
    assert_left(&mut second, OtherOwner::Unconfirmed).await;

    world.0.lock().other_keys = Default::default();
    second.put_report(report("fd-0007")).unwrap();
    assert_left(&mut second, OtherOwner::Unconfirmed).await;

    world.0.lock().other_keys.in_use.insert(key);
    assert_left(&mut second, OtherOwner::Active).await;

    second.take_over(&world.inspect(Path::new(PATH)).await.unwrap()).unwrap();
    drop(second);
    assert_protected(&world, &round(&mut start(&fs, &world)).await);

    let slots = world.0.lock().slots.clone();
    assert!(matches!(round(&mut owner).await.waiting, WaitReason::OtherSystem(_)));
    assert_eq!(world.0.lock().slots, slots, "the first owner does not take the volume back");
}

#[tokio::test]
async fn bitlocker_volume_of_a_second_windows_is_left_unchanged() {
    let windows = FakeWindows::new();
    let servers = World::new();
    let password = "427438-052107-078254-570911-549054-504603-100254-219252";
    for letter in ["C:", "D:"] {
        let name = "Holdfast recovery key, version 7";
        let theirs = FakeProtector::new(NUMERICAL_PASSWORD, name, password);
        windows.with(letter, |volume| volume.protectors.push(theirs));
    }

    let mut reconciler = bitlocker::start(&disk(), &windows, &servers);
    let reports = reconciler.round(&[Path::new("C:"), Path::new("D:")]).await.unwrap();

    assert_eq!(reports[1].waiting, WaitReason::OtherSystem(OtherOwner::Unconfirmed));
    windows.with("D:", |volume| assert_eq!(volume.passwords(), [password]));
    // The system volume came from an image, or Windows was installed into it again.
    windows.with("C:", |volume| assert_eq!(volume.passwords(), [servers.0.lock().disclosed()]));
}

#[tokio::test]
async fn interrupted_change_of_another_system_is_left_to_that_system() {
    let world = World::new();
    let mut owner = start(&disk(), &world);
    round(&mut owner).await;
    let interrupted = KeyName { id: ProtectorId::from_bytes([9; 16]), version: KeyVersion::new(2) };
    world.0.lock().incomplete = Some(interrupted);

    start(&disk(), &world).recover(&[Path::new(PATH)]).await;
    assert_eq!(world.0.lock().incomplete, Some(interrupted));

    owner.recover(&[Path::new(PATH)]).await;
    assert_eq!(world.0.lock().incomplete, None);
}
