//! Another root key, in shares or in a file.

use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;

use holdfast_auth::Operation;
use holdfast_core::crypto::testing::CLUSTER;
use holdfast_core::crypto::{Binding, EscrowPublicKey, Part, RootKey, Share, seal, system_rng};
use holdfast_core::domain::{Actor, Epoch, KeyVersion};
use holdfast_state::{
    Command, CommandBody, Escrow, Keyring, Rejection, Rekey, Rotate, Wrapped, query,
};

use super::harness::*;
use crate::service::keyring_parts::{epoch_record, keyring_parts};
use crate::service::rotation::binding_of;
use crate::service::{NewRootKey, ServiceError, Unfit, check_key_file, refresh_sealing};

struct New {
    root: Arc<RootKey>,
    shares: Vec<Share>,
}

fn new_root() -> New {
    let root = Arc::new(RootKey::generate(&mut system_rng()));
    let shares = Share::split(&root, CLUSTER, (3, 2), &mut system_rng()).unwrap();
    New { root, shares }
}

async fn rekey(bench: &Bench, new: &New, split: bool) -> Result<bool, ServiceError> {
    rekey_with(bench, bench.root_key(), new, split).await
}

async fn rekey_with(
    bench: &Bench,
    current: RootKey,
    new: &New,
    split: bool,
) -> Result<bool, ServiceError> {
    let permit = bench.permit(&alice(), Operation::RekeyRootKey).unwrap();
    let shares = split.then(|| new.shares[0].label().set);
    let new = NewRootKey { current, root: Arc::clone(&new.root), shares };
    bench.operator.rekey(&permit, new).await
}

#[tokio::test]
async fn an_administrator_without_the_present_root_key_changes_nothing_and_is_recorded() {
    let bench = Bench::ready().await;
    let key = luks2_key();
    bench.escrow(key.as_bytes()).await;
    let before = bench.staged().proposed.lock().len();
    let guessed = RootKey::generate(&mut system_rng());
    let refused = rekey_with(&bench, guessed, &new_root(), true).await;
    let Err(ServiceError::Share(misfit)) = refused else { panic!("{refused:?}") };
    assert_eq!(misfit.unfit, Unfit::OtherRootKey);
    assert_eq!(bench.staged().proposed.lock().len(), before);
    bench.context.flush_refusals().await.unwrap();
    let recorded = format!("{:?}", bench.staged().proposed.lock().last().unwrap());
    assert!(recorded.contains("OTHER_ROOT_KEY"), "{recorded}");
    discloses(&bench, 20, &key).await;
}

async fn discloses(bench: &Bench, n: u8, key: &str) {
    let (recovery, _) = bench.recovery();
    let permit = bench.permit(&alice(), Operation::DiscloseKey).unwrap();
    let opened = recovery.disclose(&permit, request(n), disclosure()).await.unwrap();
    assert_eq!(opened.recovery_key.expose_secret(), key.as_bytes());
}

#[tokio::test]
async fn a_new_root_key_opens_everything_and_the_old_one_nothing() {
    let mut bench = Bench::ready().await;
    let key = luks2_key();
    bench.escrow(key.as_bytes()).await;
    let new = new_root();
    assert!(rekey(&bench, &new, true).await.unwrap());
    discloses(&bench, 20, &key).await;
    // The file has the old one: after a restart it is worth nothing.
    bench.restart().await;
    let why = bench.sealing.sealed_because().unwrap();
    assert!(why.contains("2 of its 3 shares") && why.contains("root.key"), "{why}");
    let give = bench.permit(&alice(), Operation::GiveShare).unwrap();
    let mut shares = new.shares.into_iter();
    for (n, unsealed) in [(21, false), (22, true)] {
        let share = shares.next().unwrap();
        let given = bench.operator.give_share(&give, request(n), share).await.unwrap();
        assert_eq!(given.unsealed, unsealed);
    }
    discloses(&bench, 23, &key).await;
    let permit = bench.permit(&alice(), Operation::RotateEscrowKey).unwrap();
    let rotated = bench.operator.rotate(&permit, Epoch::new(1), Epoch::new(0)).await.unwrap();
    assert!(rotated.changed, "the new root key makes epochs");
}

#[tokio::test]
async fn a_rekey_that_is_asked_for_again_changes_nothing() {
    let bench = Bench::ready().await;
    let new = new_root();
    assert!(rekey(&bench, &new, true).await.unwrap());
    assert!(!rekey(&bench, &new, true).await.unwrap());
}

#[tokio::test]
async fn a_rekey_that_another_server_was_still_doing_is_done_and_the_new_root_key_is_kept() {
    for is_same in [true, false] {
        let bench = Bench::ready().await;
        let (new, other) = (new_root(), new_root());
        let first = rewrapped(&bench, if is_same { &new } else { &other });
        *bench.staged().meanwhile.lock() = vec![command(&bench, 30, first)];
        let done = rekey(&bench, &new, true).await;
        if is_same {
            assert!(!done.unwrap(), "the first request did it");
            let permit = bench.permit(&alice(), Operation::RotateEscrowKey).unwrap();
            bench.operator.rotate(&permit, Epoch::new(1), Epoch::new(0)).await.unwrap();
        } else {
            let refused = matches!(done, Err(ServiceError::Rejected(Rejection::KeyringChanged)));
            assert!(refused, "{done:?}");
        }
    }
}

#[tokio::test]
async fn a_rekey_that_another_server_has_done_leaves_the_new_root_key_here_and_unseals_nobody() {
    let mut bench = Bench::ready().await;
    let new = new_root();
    elsewhere(&bench, 30, rewrapped(&bench, &new)).await;
    assert!(!rekey(&bench, &new, true).await.unwrap());
    let permit = bench.permit(&alice(), Operation::RotateEscrowKey).unwrap();
    bench.operator.rotate(&permit, Epoch::new(1), Epoch::new(0)).await.unwrap();
    bench.restart().await;
    assert!(!rekey(&bench, &new, true).await.unwrap());
    assert!(bench.sealing.sealed_because().is_some(), "that takes shares, which leave a record");
}

fn keyring(bench: &Bench) -> Keyring {
    query::keyring(bench.node.view()).unwrap().unwrap()
}

fn command(bench: &Bench, n: u8, (actor, body): (Actor, CommandBody)) -> Command {
    let (request_id, time) = (request(n), bench.context.now());
    Command {
        address: None,
        actor,
        certificate: None,
        roles: Default::default(),
        request_id,
        time,
        body,
    }
}

/// What another node, or a device that called one, has committed.
async fn elsewhere(bench: &Bench, n: u8, what: (Actor, CommandBody)) {
    let command = command(bench, n, what);
    bench.node.propose(command).await.unwrap().outcome.unwrap();
    refresh_sealing(&bench.context, &bench.sealing).await.unwrap();
}

/// The keyring wrapped by another root key.
fn rewrapped(bench: &Bench, new: &New) -> (Actor, CommandBody) {
    let keyring = keyring(bench);
    let anew = keyring_parts(&keyring);
    let anew = anew.rewrap(&bench.root_key(), &new.root, CLUSTER, &mut system_rng()).unwrap();
    let rekey = Rekey {
        replaces: keyring.root_check,
        root_check: anew.root_check,
        signer: Wrapped(anew.signer.private_key),
        epochs: anew.epochs.into_iter().map(|epoch| Wrapped(epoch.private_key)).collect(),
        agent_cas: Vec::new(),
        shares: Some(new.shares[0].label().set),
    };
    (alice().actor().clone(), CommandBody::Rekey(rekey))
}

#[tokio::test]
async fn a_node_without_the_newest_epoch_records_no_disclosure_of_its_keys_and_calls_none_damaged()
{
    let bench = Bench::ready().await;
    bench.escrow(luks2_key().as_bytes()).await;
    let new = new_root();
    elsewhere(&bench, 30, rewrapped(&bench, &new)).await;
    assert_eq!(bench.sealing.lacks_keys_because(), None, "it opens all that there is");
    let keyring = keyring(&bench);
    let none = Epoch::new(0);
    let made = keyring_parts(&keyring).next_epoch(none, &new.root, CLUSTER, &mut system_rng());
    let made = made.unwrap();
    let to = EscrowPublicKey { cluster: CLUSTER, epoch: made.epoch, key: made.public_key };
    let epoch = epoch_record(made);
    let rotate = CommandBody::Rotate(Rotate { root_check: keyring.root_check, epoch });
    elsewhere(&bench, 31, (alice().actor().clone(), rotate)).await;
    let why = bench.sealing.lacks_keys_because().unwrap();
    assert!(why.contains("epoch 2") && why.contains("2 of its 3 shares"), "{why}");

    let stored = query::sealed_keys(bench.node.view(), None, 9).unwrap().remove(0);
    let opener = bench.sealing.opener().unwrap();
    let key = opener.open(&binding_of(&stored, CLUSTER), Part::Key, &stored.sealed).unwrap();
    let binding = Binding { version: KeyVersion::new(2), ..binding_of(&stored, CLUSTER) };
    let sealed = seal(&to, &binding, Part::Key, key.expose_secret(), &mut system_rng()).unwrap();
    let next = Escrow {
        volume: binding.volume,
        protector: binding.protector,
        expected_version: KeyVersion::new(1),
        key: sealed,
        package: None,
        ..bench.sealed(b"x")
    };
    elsewhere(&bench, 32, (agent().actor().clone(), CommandBody::Escrow(next))).await;
    let proposed = bench.staged().proposed.lock().len();
    let (recovery, _) = bench.recovery();
    let permit = bench.permit(&alice(), Operation::DiscloseKey).unwrap();
    let refused = recovery.disclose(&permit, request(33), disclosure()).await;
    assert!(matches!(refused, Err(ServiceError::Sealed(_))), "another node may have it");
    assert_eq!(bench.staged().proposed.lock().len(), proposed);
    let test = bench.context.self_test(&bench.sealing).await.unwrap().unwrap();
    assert!(test.passed() && test.tested == 0 && test.replaced_failed.is_empty(), "{test:?}");
}

#[tokio::test]
async fn a_node_that_has_the_old_root_key_goes_on_and_takes_the_new_shares_before_it_restarts() {
    let bench = Bench::ready().await;
    let key = luks2_key();
    bench.escrow(key.as_bytes()).await;
    let new = new_root();
    // Another node did it: this one keeps what it has opened.
    elsewhere(&bench, 30, rewrapped(&bench, &new)).await;
    assert!(bench.sealing.trouble().unwrap().contains("2 of its 3 shares"));
    discloses(&bench, 20, &key).await;
    let permit = bench.permit(&alice(), Operation::RotateEscrowKey).unwrap();
    let refused = bench.operator.rotate(&permit, Epoch::new(1), Epoch::new(0)).await;
    assert!(matches!(refused, Err(ServiceError::Sealed(_))), "another server may do it");
    let give = bench.permit(&alice(), Operation::GiveShare).unwrap();
    let mut shares = new.shares.into_iter();
    for n in [21, 22] {
        bench.operator.give_share(&give, request(n), shares.next().unwrap()).await.unwrap();
    }
    assert_eq!(bench.sealing.trouble(), None);
    assert!(bench.operator.rotate(&permit, Epoch::new(1), Epoch::new(0)).await.unwrap().changed);
}

#[tokio::test]
async fn a_root_key_in_a_new_file_is_read_when_it_is_there() {
    let bench = Bench::ready().await;
    let new = new_root();
    assert!(rekey(&bench, &new, false).await.unwrap());
    put_into_file(&bench, &new);
    let mut bench = bench;
    bench.restart().await;
    assert_eq!(bench.sealing.sealed_because(), None);
}

fn put_into_file(bench: &Bench, new: &New) {
    let path = bench.dir.path().join("root.key");
    std::fs::remove_file(&path).unwrap();
    let mut file = std::fs::File::create(&path).unwrap();
    std::io::Write::write_all(&mut file, new.root.expose_file_text().as_bytes()).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o400)).unwrap();
}

#[tokio::test]
async fn a_root_key_is_kept_until_its_file_has_it() {
    let bench = Bench::ready().await;
    let new = new_root();
    assert!(rekey(&bench, &new, false).await.unwrap());
    refresh_sealing(&bench.context, &bench.sealing).await.unwrap();
    assert!(
        bench.sealing.trouble().unwrap().contains("root.key"),
        "its next start would be sealed"
    );
    assert!(bench.sealing.root_key().unwrap().check(CLUSTER, &keyring(&bench).root_check).is_ok());
    put_into_file(&bench, &new);
    refresh_sealing(&bench.context, &bench.sealing).await.unwrap();
    assert_eq!(bench.sealing.trouble(), None);
    std::fs::remove_file(bench.dir.path().join("root.key")).unwrap();
    // Looked at each hour: that is seen before the next start.
    check_key_file(&bench.context, &bench.sealing).unwrap();
    assert!(bench.sealing.trouble().unwrap().contains("root.key"));
    assert!(bench.sealing.root_key().is_err(), "it is in memory no more");
    assert_eq!(bench.sealing.sealed_because(), None);
}

#[tokio::test]
async fn a_root_key_that_is_kept_gives_way_to_the_next_one_in_the_file() {
    let bench = Bench::ready().await;
    let (kept, next) = (new_root(), new_root());
    assert!(rekey(&bench, &kept, false).await.unwrap());
    put_into_file(&bench, &kept);
    let (actor, mut body) = rewrapped(&bench, &next);
    if let CommandBody::Rekey(rekey) = &mut body {
        rekey.shares = None;
    }
    put_into_file(&bench, &next);
    elsewhere(&bench, 30, (actor, body)).await;
    let permit = bench.permit(&alice(), Operation::RotateEscrowKey).unwrap();
    assert!(bench.operator.rotate(&permit, Epoch::new(1), Epoch::new(0)).await.unwrap().changed);
}

#[tokio::test]
async fn a_node_without_the_old_root_key_changes_nothing() {
    let mut bench = Bench::ready().await;
    let current = bench.root_key();
    std::fs::remove_file(bench.dir.path().join("root.key")).unwrap();
    bench.restart().await;
    let before = bench.staged().proposed.lock().len();
    let refused = rekey_with(&bench, current, &new_root(), true).await;
    assert!(matches!(refused, Err(ServiceError::Sealed(_))), "{refused:?}");
    assert_eq!(bench.staged().proposed.lock().len(), before);
}
