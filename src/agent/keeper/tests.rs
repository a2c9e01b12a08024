#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that can't go on has failed"
)]

mod bitlocker;
mod lost;
mod obstacles;
mod orders;
mod world;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_core::clock::Clock;
use holdfast_core::domain::{KeyVersion, ProtectorId, Timestamp};
use holdfast_core::fs::sim::{SimFs, Survivors};
use tokio::sync::Notify;

use self::world::{Disk, PATH, World};
use super::*;
use crate::testing::{DEVICE, NOW, dir, disk, report};

type TestKeeper = Keeper<World, World, World>;

/// How old a key may become.
const AGE: Duration = Duration::from_secs(90 * 24 * 3600);
const HOUR: Duration = Duration::from_secs(3600);

/// A clock that a test moves.
#[derive(Debug)]
struct Hands(AtomicU64);

impl Hands {
    fn pass(&self, time: Duration) {
        let ms = u64::try_from(time.as_millis()).unwrap();
        self.0.fetch_add(ms, Ordering::Relaxed);
    }
}

impl Clock for Hands {
    fn now(&self) -> Timestamp {
        Timestamp::from_millis(self.0.load(Ordering::Relaxed))
    }
}

fn device() -> Device {
    let host_name = Text::name("host_name", "fd-0007").unwrap();
    Device { id: DEVICE, host_name, users: Vec::new() }
}

/// The agent as it starts on this machine, at this time.
fn start_at(fs: &SimFs, world: &World, now: Arc<Hands>) -> TestKeeper {
    let volumes = dir().parent().unwrap().join("volumes");
    let parts = Parts {
        provider: world.clone(),
        servers: world.clone(),
        unlocks: world.clone(),
        spool: Spool::open(fs.clone(), dir(), DEVICE).unwrap(),
        ledger: Ledger::open(fs.clone(), &volumes).unwrap(),
        clock: now,
    };
    Keeper::new(device(), Rules { rotate_after: Some(AGE), ..Rules::default() }, parts)
}

fn start(fs: &SimFs, world: &World) -> TestKeeper {
    start_at(fs, world, Arc::new(Hands(AtomicU64::new(NOW.as_millis()))))
}

/// Rounds until no encryption is under way any more.
async fn round(keeper: &mut TestKeeper) -> VolumeReport {
    loop {
        let mut reports = keeper.round(&[Path::new(PATH)]).await.unwrap();
        match reports.remove(0) {
            VolumeReport { waiting: Waiting::Encryption { .. }, .. } => keeper.work_done().await,
            report => return report,
        }
    }
}

fn is_done(report: &VolumeReport) -> bool {
    report.protected && report.waiting == Waiting::Nothing
}

/// Encrypted, and by exactly the key that the help desk would disclose.
fn assert_protected(world: &World, report: &VolumeReport) {
    assert!(is_done(report), "{}", report.sentence());
    let inner = world.0.lock();
    assert_eq!(inner.disk, Disk::Encrypted);
    let own: Vec<_> = inner.slots.iter().map(|(_, text)| text.clone()).collect();
    assert_eq!(own, [inner.disclosed()]);
    assert!(inner.passphrase, "nobody can open it day to day");
}

#[tokio::test]
async fn a_plain_volume_is_escrowed_then_encrypted_and_opens_by_what_was_escrowed() {
    let (fs, world) = (disk(), World::new());
    let mut keeper = start(&fs, &world);
    let report = round(&mut keeper).await;
    assert_protected(&world, &report);
    assert_eq!(report.version, 1);
    // Nothing is left to be done, also after a start.
    drop(keeper);
    let report = round(&mut start(&fs, &world)).await;
    assert_protected(&world, &report);
    assert_eq!(world.0.lock().current.get(), 1);
}

#[tokio::test]
async fn an_agent_that_is_killed_before_or_after_any_step_goes_on_at_its_next_start() {
    let mut died = 0;
    for step in 0.. {
        let (fs, world) = (disk(), World::new());
        world.0.lock().dies_at = Some(step);
        let mut keeper = start(&fs, &world);
        if is_done(&round(&mut keeper).await) {
            break;
        }
        died += 1;
        drop(keeper);
        world.0.lock().dies_at = None;
        let fs = fs.crash(Survivors::None);
        let report = round(&mut start(&fs, &world)).await;
        assert_protected(&world, &report);
    }
    // Two for each: the servers, the header, two halves of the encryption, the secret that is let in.
    assert_eq!(died, 10);
}

#[tokio::test]
async fn a_rotation_that_is_cut_off_anywhere_ends_with_one_key_that_is_newer() {
    let mut died = 0;
    for step in 0.. {
        let (fs, world) = (disk(), World::new());
        let mut keeper = start(&fs, &world);
        round(&mut keeper).await;
        let old = world.0.lock().disclosed();
        order_rotation(&world, &mut keeper).await;
        let steps = world.0.lock().steps();
        world.0.lock().dies_at = Some(steps + step);
        let done = is_done(&round(&mut keeper).await);
        drop(keeper);
        world.0.lock().dies_at = None;
        let report = round(&mut start(&fs.crash(Survivors::None), &world)).await;
        assert_protected(&world, &report);
        assert!(report.version >= 2 && !world.0.lock().opens(&old));
        if done {
            break;
        }
        died += 1;
    }
    // Two for each: the servers, the key that is added, proven, and the one that goes.
    assert_eq!(died, 8);
}

/// An order to rotate comes with the answer to a report.
async fn order_rotation(world: &World, keeper: &mut TestKeeper) {
    world.0.lock().rotation_due = true;
    keeper.put_report(report("fd-0007")).unwrap();
    keeper.deliver().await.unwrap();
    world.0.lock().rotation_due = false;
}

#[tokio::test]
async fn without_servers_a_plain_volume_stays_as_it_is_and_nothing_fails() {
    let (fs, world) = (disk(), World::new());
    let mut keeper = start(&fs, &world);
    world.0.lock().servers_up = false;
    for _ in 0..3 {
        let report = round(&mut keeper).await;
        assert!(!report.protected && report.sentence().contains("nobody is there"), "{report:?}");
        assert_eq!(world.0.lock().disk, Disk::Plain);
    }
    world.0.lock().servers_up = true;
    assert_protected(&world, &round(&mut keeper).await);
}

#[tokio::test]
async fn servers_that_go_after_the_key_was_sealed_hold_the_gate_shut() {
    let (fs, world) = (disk(), World::new());
    let mut keeper = start(&fs, &world);
    // Sealing works, and then nobody answers.
    world.0.lock().dies_at = Some(0);
    let report = round(&mut keeper).await;
    assert!(matches!(report.waiting, Waiting::Escrow(Some(_))), "{report:?}");
    assert_eq!((world.0.lock().disk, keeper.spool().waiting().count()), (Disk::Plain, 1));
    world.0.lock().dies_at = None;
    let report = round(&mut keeper).await;
    assert_protected(&world, &report);
    assert_eq!(report.version, 1, "the key in hand was still good");
}

#[tokio::test]
async fn a_receipt_that_does_not_verify_opens_no_gate() {
    let (fs, world) = (disk(), World::new());
    let mut keeper = start(&fs, &world);
    world.0.lock().forged = true;
    let report = round(&mut keeper).await;
    assert!(report.sentence().contains("another key id"), "{}", report.sentence());
    assert_eq!(world.0.lock().disk, Disk::Plain);
}

#[tokio::test]
async fn a_key_package_is_sealed_with_its_key() {
    let (fs, world) = (disk(), World::new());
    world.0.lock().package = Some(vec![7; 300]);
    assert_protected(&world, &round(&mut start(&fs, &world)).await);
    assert_eq!(world.0.lock().sealed_package, Some(vec![7; 300]));
}

#[tokio::test]
async fn a_version_that_somebody_else_has_taken_is_followed_by_a_new_key() {
    let (fs, world) = (disk(), World::new());
    let mut keeper = start(&fs, &world);
    world.0.lock().current = KeyVersion::new(6);
    let report = round(&mut keeper).await;
    assert_protected(&world, &report);
    assert_eq!(report.version, 7);
}

#[tokio::test]
async fn an_agent_that_has_lost_all_it_knew_makes_a_new_key() {
    let world = World::new();
    round(&mut start(&disk(), &world)).await;
    let old = world.0.lock().disclosed();
    let report = round(&mut start(&disk(), &world)).await;
    assert_protected(&world, &report);
    assert_eq!((report.version, world.0.lock().opens(&old)), (2, false));
}

#[tokio::test]
async fn a_key_slot_that_was_changed_is_replaced_by_a_new_key() {
    let (fs, world) = (disk(), World::new());
    let now = Arc::new(Hands(AtomicU64::new(NOW.as_millis())));
    let mut keeper = start_at(&fs, &world, now.clone());
    round(&mut keeper).await;
    world.0.lock().slots[0].1 = "something else".to_owned();
    // It is looked at once a day, or when somebody wants it.
    assert_eq!(round(&mut keeper).await.version, 1);
    now.pass(24 * HOUR);
    let report = round(&mut keeper).await;
    assert_protected(&world, &report);
    assert_eq!(report.version, 2);
    assert!(report.news.unwrap().what.contains("(version 1) has changed"));
    world.0.lock().slots[0].1 = "something else".to_owned();
    keeper.order_proof();
    assert_eq!(round(&mut keeper).await.version, 3);
    world.0.lock().slots.clear();
    let report = round(&mut keeper).await;
    assert!(report.news.as_ref().unwrap().what.contains("(version 3) is gone"), "{report:?}");
    assert_eq!(report.version, 4);
}

#[tokio::test]
async fn a_key_that_is_still_there_is_proven_anew_every_day() {
    let (fs, world) = (disk(), World::new());
    let now = Arc::new(Hands(AtomicU64::new(NOW.as_millis())));
    let mut keeper = start_at(&fs, &world, now.clone());
    let first = NOW.as_millis();
    assert_eq!(round(&mut keeper).await.proven_at_ms, Some(first));
    now.pass(23 * HOUR);
    assert_eq!(round(&mut keeper).await.proven_at_ms, Some(first));
    now.pass(HOUR);
    let report = round(&mut keeper).await;
    assert_eq!((report.proven_at_ms, report.version), (Some(first + 24 * 3_600_000), 1));
    // A clock that was put back by years says nothing about a proof.
    now.0.store(1_000, Ordering::Relaxed);
    assert_eq!(round(&mut keeper).await.proven_at_ms, Some(1_000));
}

#[tokio::test]
async fn a_key_is_replaced_when_it_is_old_or_when_somebody_wants_it() {
    let (fs, world) = (disk(), World::new());
    let now = Arc::new(Hands(AtomicU64::new(NOW.as_millis())));
    let mut keeper = start_at(&fs, &world, now.clone());
    let id = round(&mut keeper).await.volume_id.unwrap();
    now.pass(AGE - HOUR);
    assert_eq!(round(&mut keeper).await.version, 1);
    now.pass(HOUR);
    let report = round(&mut keeper).await;
    assert_protected(&world, &report);
    assert_eq!(report.version, 2);
    assert!(keeper.order_rotation(id).unwrap());
    assert!(!keeper.order_rotation(VolumeId::new(uuid::Uuid::new_v4())).unwrap());
    let report = round(&mut keeper).await;
    assert_protected(&world, &report);
    assert_eq!(report.version, 3);
    assert_eq!(round(&mut keeper).await.version, 3, "once is enough");
}

#[tokio::test]
async fn a_volume_that_nobody_can_open_gets_no_new_key_and_stays_protected_by_the_one_before() {
    let (fs, world) = (disk(), World::new());
    let mut keeper = start(&fs, &world);
    let id = round(&mut keeper).await.volume_id.unwrap();
    world.0.lock().secret_known = false;
    keeper.order_rotation(id).unwrap();
    for _ in 0..3 {
        let report = round(&mut keeper).await;
        assert!(report.protected && matches!(report.waiting, Waiting::Person(_)), "{report:?}");
        assert_eq!(
            world.0.lock().current.get(),
            1,
            "the help desk would have a key that opens nothing"
        );
    }
    world.0.lock().secret_known = true;
    assert_eq!(round(&mut keeper).await.version, 2);
}

#[tokio::test]
async fn a_way_in_that_cannot_be_had_holds_up_no_rotation() {
    let (fs, world) = (disk(), World::new());
    let mut keeper = start(&fs, &world);
    let id = round(&mut keeper).await.volume_id.unwrap();
    let old = world.0.lock().disclosed();
    keeper.order_rotation(id).unwrap();
    world.0.lock().no_tpm = true;
    let report = round(&mut keeper).await;
    assert!(report.protected && report.sentence().contains("the TPM is broken"), "{report:?}");
    assert_eq!((report.version, world.0.lock().opens(&old)), (2, false));
}

#[tokio::test]
async fn servers_that_have_another_newest_key_get_a_newer_one() {
    for newest in [0, 1, 9] {
        let (fs, world) = (disk(), World::new());
        let mut keeper = start(&fs, &world);
        let id = round(&mut keeper).await.volume_id.unwrap();
        keeper.order_rotation(id).unwrap();
        assert_eq!(round(&mut keeper).await.version, 2);
        // They were restored from a backup, or another machine has escrowed under this device's identity.
        world.0.lock().have_newest(newest);
        keeper.put_report(report("fd-0007")).unwrap();
        let report = round(&mut keeper).await;
        assert_protected(&world, &report);
        assert_eq!(report.version, newest + 1);
        assert!(report.news.unwrap().what.contains("this device's identity"));
    }
}

#[tokio::test]
async fn what_was_copied_from_another_machine_with_its_disk_opens_nothing_any_more() {
    let (fs, world) = (disk(), World::new());
    let mut keeper = start(&fs, &world);
    round(&mut keeper).await;
    // Its keys have numbers of their own, which may be higher.
    let foreign = KeyName { id: ProtectorId::from_bytes([9; 16]), version: KeyVersion::new(70) };
    world.0.lock().slots.push((foreign, "the other machine's".to_owned()));
    let report = round(&mut keeper).await;
    assert_protected(&world, &report);
    assert_eq!(report.version, 2);
}

#[tokio::test]
async fn nothing_begins_before_it_is_settled_who_opens_the_volume_day_to_day() {
    let (fs, world) = (disk(), World::new());
    let mut keeper = start(&fs, &world);
    world.0.lock().secret_known = false;
    let report = round(&mut keeper).await;
    assert!(report.sentence().contains("holdfast-agent protect"), "{}", report.sentence());
    assert_eq!(world.0.lock().disk, Disk::Plain);
    assert_eq!(world.0.lock().current.get(), 0, "a key was escrowed for nothing");
    world.0.lock().secret_known = true;
    assert_protected(&world, &round(&mut keeper).await);
}

#[tokio::test]
async fn servers_that_refuse_every_key_are_given_a_few_in_each_round() {
    let (fs, world) = (disk(), World::new());
    let mut keeper = start(&fs, &world);
    world.0.lock().refuses_all = true;
    for _ in 0..40 {
        let report = round(&mut keeper).await;
        assert!(matches!(report.waiting, Waiting::Escrow(_)), "{report:?}");
    }
    // They are no reason to take no more keys when the servers have changed their mind.
    world.0.lock().refuses_all = false;
    assert_protected(&world, &round(&mut keeper).await);
}

#[tokio::test]
async fn a_plain_disk_that_comes_to_the_path_of_an_encrypted_one_gets_an_id_of_its_own() {
    let (fs, other) = (disk(), World::new());
    let first = round(&mut start(&fs, &World::new())).await.volume_id;
    let report = round(&mut start(&fs, &other)).await;
    assert_protected(&other, &report);
    assert_ne!(report.volume_id, first);
}

#[tokio::test]
async fn an_encryption_that_has_failed_is_tried_again_later_or_when_somebody_has_done_something() {
    for by_person in [false, true] {
        let (fs, world) = (disk(), World::new());
        let now = Arc::new(Hands(AtomicU64::new(NOW.as_millis())));
        let mut keeper = start_at(&fs, &world, now.clone());
        world.0.lock().dies_at = Some(4);
        round(&mut keeper).await;
        world.0.lock().dies_at = None;
        now.pass(HOUR / 4 - Duration::from_millis(1));
        for _ in 0..2 {
            let report = round(&mut keeper).await;
            assert!(report.sentence().contains("the agent is dead"), "{}", report.sentence());
            assert_eq!(world.0.lock().disk, Disk::Encrypting { done: 0 });
        }
        if by_person {
            keeper.try_again();
        } else {
            now.pass(Duration::from_millis(1));
        }
        assert_protected(&world, &round(&mut keeper).await);
    }
}

#[tokio::test]
async fn a_passphrase_that_cannot_be_let_in_yet_is_not_forgotten() {
    let (fs, world) = (disk(), World::new());
    let mut keeper = start(&fs, &world);
    round(&mut keeper).await;
    // Only the recovery key opens it, and nobody has given that yet.
    world.0.lock().passphrase = false;
    world.0.lock().shut = true;
    world.0.lock().forgotten = 0;
    let report = round(&mut keeper).await;
    assert!(matches!(report.waiting, Waiting::Person(_)), "{report:?}");
    assert_eq!(world.0.lock().forgotten, 0);
    world.0.lock().shut = false;
    assert_protected(&world, &round(&mut keeper).await);
    assert_eq!(world.0.lock().forgotten, 1, "it has served");
}
