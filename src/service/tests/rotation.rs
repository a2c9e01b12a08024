//! Tests of new epochs, re-encryption, and the self-test of stored keys.

use holdfast_auth::Operation;
use holdfast_core::crypto::Part;
use holdfast_core::domain::{CipherSuite, Epoch, KeyVersion, ProtectorId, SuiteChoice, VolumeId};
use holdfast_state::{CommandBody, Escrow, Rejection, query};

use crate::testing::*;
use crate::{ResealStep, Rotated, Sealing, SelfTest, ServiceError};

const ONE: Epoch = Epoch::new(1);
const TWO: Epoch = Epoch::new(2);

async fn rotate(bench: &Bench, current: Epoch) -> Result<Rotated, ServiceError> {
    let permit = bench.permit(&alice(), Operation::RotateEscrowKey).unwrap();
    bench.root_key.rotate(&permit, current, Epoch::new(0), SuiteChoice::default()).await
}

async fn reseal(bench: &Bench) -> ResealStep {
    let permit = bench.permit(&alice(), Operation::ResealKeys).unwrap();
    bench.root_key.reseal(&permit, None).await.unwrap()
}

fn published_epoch(bench: &Bench) -> Epoch {
    let permit = bench.permit_stale(&agent(), Operation::GetEscrowKey).unwrap();
    bench.escrow.escrow_key(&permit).unwrap().key.epoch
}

/// Escrows `keys` more keys as successive versions of one volume.
async fn escrow_more(bench: &Bench, keys: u8) {
    for n in 1..=keys {
        escrow_one(bench, VolumeId::from_bytes([0x77; 16]), n, n).await;
    }
}

/// Escrows key number `n` as the given version of `volume`.
async fn escrow_one(bench: &Bench, volume: VolumeId, version: u8, n: u8) {
    let permit = bench.permit_stale(&agent(), Operation::GetEscrowKey).unwrap();
    let key = bench.escrow.escrow_key(&permit).unwrap().key;

    let mut escrow = bench.sealed(b"x");
    escrow.volume = volume;
    escrow.protector = ProtectorId::from_bytes([n + 100; 16]);
    escrow.expected_version = KeyVersion::new(u32::from(version) - 1);
    let binding = holdfast_core::crypto::Binding {
        cluster: key.cluster,
        device: escrow.device,
        volume: escrow.volume,
        protector: escrow.protector,
        protector_kind: escrow.protector_kind,
        version: KeyVersion::new(version.into()),
    };

    let text = format!("key {n}");
    let mut rng = holdfast_core::crypto::testing::rng();
    let sealed = holdfast_core::crypto::seal(&key, &binding, Part::Key, text.as_bytes(), &mut rng);
    escrow.key = sealed.unwrap();
    escrow.package = None;

    let permit = bench.permit(&agent(), Operation::EscrowRecoveryKey).unwrap();
    bench.escrow.escrow(&permit, request(120 + n), escrow).await.unwrap();
}

async fn tested(bench: &Bench) -> SelfTest {
    bench.context.self_test(&bench.sealing).await.unwrap().unwrap()
}

#[tokio::test]
async fn new_epoch_is_published_and_older_keys_still_decrypt() {
    let bench = Bench::ready().await;
    let key = luks2_key();
    bench.escrow(key.as_bytes()).await;

    assert_eq!(
        rotate(&bench, ONE).await.unwrap(),
        Rotated { epoch: TWO, suite: CipherSuite::X25519, changed: true }
    );
    assert_eq!(published_epoch(&bench), TWO);

    let (recovery, _) = bench.recovery();
    let permit = bench.permit(&alice(), Operation::DiscloseKey).unwrap();
    let opened = recovery.disclose(&permit, request(20), disclosure()).await.unwrap();
    assert_eq!(opened.recovery_key.expose_secret(), key.as_bytes());
}

#[tokio::test]
async fn rotation_above_an_epoch_skips_the_numbers_lost_in_a_restore() {
    let bench = Bench::ready().await;
    let permit = bench.permit(&alice(), Operation::RotateEscrowKey).unwrap();
    let above = async |epoch| {
        bench.root_key.rotate(&permit, ONE, Epoch::new(epoch), SuiteChoice::default()).await
    };

    let created = Rotated { epoch: Epoch::new(5), suite: CipherSuite::X25519, changed: true };
    assert_eq!(above(4).await.unwrap(), created);
    assert_eq!(above(4).await.unwrap(), Rotated { changed: false, ..created });
    assert_eq!(published_epoch(&bench), created.epoch);

    let mut lost = bench.sealed(b"x");
    lost.key.epoch = TWO;
    let permit = bench.permit(&agent(), Operation::EscrowRecoveryKey).unwrap();
    let refused = bench.escrow.escrow(&permit, request(9), lost).await;
    let is_unknown = matches!(
        refused,
        Err(ServiceError::Rejected(Rejection::UnknownEpoch(epoch))) if epoch == TWO
    );
    assert!(is_unknown, "sealed to a key that is lost");
}

#[tokio::test]
async fn repeated_rotation_creates_no_further_epoch() {
    let bench = Bench::ready().await;
    rotate(&bench, ONE).await.unwrap();

    let again = rotate(&bench, ONE).await.unwrap();
    assert_eq!(again, Rotated { epoch: TWO, suite: CipherSuite::X25519, changed: false });

    let refused = rotate(&bench, Epoch::new(5)).await;
    assert!(matches!(refused, Err(ServiceError::Rejected(Rejection::KeyringChanged))));
}

#[tokio::test]
async fn rotation_to_another_suite_is_not_mistaken_for_a_repetition() {
    let bench = Bench::ready().await;
    rotate(&bench, ONE).await.unwrap();

    let permit = bench.permit(&alice(), Operation::RotateEscrowKey).unwrap();
    let choice = SuiteChoice { suite: Some(CipherSuite::XWing), allow_downgrade: false };
    let to_x_wing = |current| bench.root_key.rotate(&permit, current, Epoch::new(0), choice);

    let refused = to_x_wing(ONE).await;
    assert!(matches!(refused, Err(ServiceError::Rejected(Rejection::KeyringChanged))));

    let created = Rotated { epoch: Epoch::new(3), suite: CipherSuite::XWing, changed: true };
    assert_eq!(to_x_wing(TWO).await.unwrap(), created);
    assert_eq!(to_x_wing(TWO).await.unwrap(), Rotated { changed: false, ..created });
}

#[tokio::test]
async fn sealed_node_neither_rotates_nor_reseals() {
    let mut bench = Bench::ready().await;
    std::fs::remove_file(bench.dir.path().join("root.key")).unwrap();
    bench.restart().await;

    assert!(matches!(rotate(&bench, ONE).await, Err(ServiceError::Sealed(_))));

    let permit = bench.permit(&alice(), Operation::ResealKeys).unwrap();
    let refused = bench.root_key.reseal(&permit, None).await;
    assert!(matches!(refused, Err(ServiceError::Sealed(_))));
}

#[tokio::test]
async fn unsealed_node_does_not_publish_an_epoch_it_cannot_unlock() {
    let bench = Bench::ready().await;
    // An epoch with a corrupt private key, as a faulty node could have stored it.
    let keyring = query::keyring(bench.node.state_store()).unwrap().unwrap();
    let mut epoch = keyring.epochs[0].clone();
    epoch.epoch = TWO;
    let rotate =
        holdfast_state::Rotate { root_check: keyring.root_check, epoch, allow_downgrade: false };

    let command = holdfast_state::Command {
        salt: Default::default(),
        address: None,
        actor: alice().actor().clone(),
        certificate: None,
        claims: Default::default(),
        request_id: request(30),
        time: bench.context.now(),
        body: CommandBody::Rotate(rotate),
    };
    bench.node.propose(command).await.unwrap().outcome.unwrap();
    assert_eq!(query::keyring(bench.node.state_store()).unwrap().unwrap().epochs.len(), 2);

    crate::refresh_sealing(&bench.context, &bench.sealing).await.unwrap();
    assert_eq!(published_epoch(&bench), ONE);
    assert_eq!(bench.sealing.newest_unlocked_epoch(), Some(ONE), "it goes on with what it had");
}

#[tokio::test]
async fn reseal_moves_all_keys_to_the_newest_epoch_in_bounded_steps() {
    let bench = Bench::ready().await;
    let key = luks2_key();
    bench.escrow(key.as_bytes()).await;
    escrow_more(&bench, 100).await;
    rotate(&bench, ONE).await.unwrap();

    let permit = bench.permit(&alice(), Operation::ResealKeys).unwrap();
    let mut after = None;
    let mut resealed = 0;
    let mut steps = 0;
    loop {
        let step = bench.root_key.reseal(&permit, after).await.unwrap();
        assert!(step.resealed <= 64 && step.failed == 0 && step.changed_meanwhile == 0);
        resealed += step.resealed;
        steps += 1;
        after = step.next;
        if after.is_none() {
            break;
        }
    }

    assert_eq!((resealed, steps), (101, 2));
    for stored in query::sealed_keys(bench.node.state_store(), None, 999).unwrap() {
        assert_eq!(stored.sealed.epoch, TWO);
        assert!(stored.package.is_none_or(|package| package.epoch == TWO));
    }

    let (recovery, _) = bench.recovery();
    let permit = bench.permit(&alice(), Operation::DiscloseKey).unwrap();
    let opened = recovery.disclose(&permit, request(20), with_package()).await.unwrap();
    assert_eq!(opened.recovery_key.expose_secret(), key.as_bytes());
    assert_eq!(opened.package.unwrap().expose_secret(), b"package");
    assert_eq!(reseal(&bench).await.resealed, 0, "there is nothing left");
}

#[tokio::test]
async fn undecryptable_key_is_left_unchanged_and_counted() {
    let bench = Bench::ready().await;
    let mut damaged = bench.sealed(b"x");
    let mut ciphertext = damaged.key.ciphertext.to_vec();
    ciphertext[0] ^= 1;
    damaged.key.ciphertext = ciphertext.into();

    let permit = bench.permit(&agent(), Operation::EscrowRecoveryKey).unwrap();
    bench.escrow.escrow(&permit, request(10), damaged.clone()).await.unwrap();
    rotate(&bench, ONE).await.unwrap();

    let step = reseal(&bench).await;
    assert_eq!((step.scanned, step.resealed, step.failed), (1, 0, 1));
    let stored = query::sealed_keys(bench.node.state_store(), None, 9).unwrap();
    assert_eq!(stored[0].sealed, damaged.key);

    let test = bench.context.self_test(&bench.sealing).await.unwrap().unwrap();
    assert_eq!(test.failed, [PROTECTOR.prefix().to_string()]);
    assert!(test.passed() && test.devices.len() == 1, "{test:?}");
    let counters = bench.context.counters();
    assert_eq!((counters.self_test_failed(), counters.invalid_keys()), (false, 1));
}

#[tokio::test]
async fn key_that_was_damaged_after_its_receipt_fails_the_self_test() {
    let bench = Bench::ready().await;
    bench.escrow(luks2_key().as_bytes()).await;

    let key = query::sealed_keys(bench.node.state_store(), None, 1).unwrap().remove(0);
    let epoch = ONE;
    let mut sealed = key.sealed.clone();
    sealed.ciphertext = sealed.ciphertext.iter().map(|byte| byte ^ 1).collect();
    let replaces = key.received_digest;
    let package = key.package;
    let keys = vec![holdfast_state::ResealedKey { at: key.at, replaces, sealed, package }];
    let body = holdfast_state::CommandBody::Reseal(holdfast_state::Reseal { epoch, keys });

    let permit = bench.permit(&alice(), Operation::ResealKeys).unwrap();
    bench.context.propose(&permit, request(77), body).await.unwrap();

    let test = tested(&bench).await;
    assert_eq!(test.damaged, [PROTECTOR.prefix().to_string()]);
    assert!(!test.passed() && bench.context.counters().self_test_failed());
}

#[tokio::test]
async fn wrongly_bound_key_is_reported_by_the_self_test_until_it_is_superseded() {
    let bench = Bench::ready().await;
    let wrong = Escrow { volume: VolumeId::from_bytes([9; 16]), ..bench.sealed(b"x") };
    let permit = bench.permit(&agent(), Operation::EscrowRecoveryKey).unwrap();
    bench.escrow.escrow(&permit, request(10), wrong.clone()).await.unwrap();

    // Add enough other keys that a random sample is likely to miss it.
    for n in 1..=60 {
        escrow_one(&bench, VolumeId::from_bytes([n + 100; 16]), 1, n).await;
    }

    let is_wrong = |keys: &[String]| *keys == [PROTECTOR.prefix().to_string()];
    let mut tests = 0;
    while tested(&bench).await.failed.is_empty() {
        tests += 1;
        assert!(tests < 200, "it is never found");
    }

    for _ in 0..9 {
        assert!(
            is_wrong(&tested(&bench).await.failed) && bench.context.counters().invalid_keys() == 1
        );
    }

    escrow_one(&bench, wrong.volume, 2, 61).await;
    let mut seen = false;
    for _ in 0..200 {
        let test = tested(&bench).await;
        assert!(test.passed() && test.failed.is_empty(), "{test:?}");
        assert_eq!(
            bench.context.counters().replaced_keys_failed(),
            test.replaced_failed.len() as u64
        );
        seen = is_wrong(&test.replaced_failed);
        if seen {
            break;
        }
    }
    assert!(seen, "old copies of the disk may want it: it is counted apart");
}

#[tokio::test]
async fn stored_keys_are_tested_while_unsealed_and_not_while_sealed() {
    let bench = Bench::ready().await;
    bench.escrow(luks2_key().as_bytes()).await;

    let test = bench.context.self_test(&bench.sealing).await.unwrap().unwrap();
    assert!(test.passed() && test.tested == 1, "{test:?}");
    assert_eq!(bench.context.counters().self_tested_keys(), 1);

    let sealed = Sealing::new(bench.context.cluster(), None, "/data".into());
    assert_eq!(bench.context.self_test(&sealed).await.unwrap(), None);
}

#[tokio::test]
async fn a_rotation_that_would_use_up_the_numbers_of_epochs_is_refused() {
    let bench = Bench::ready().await;
    let permit = bench.permit(&alice(), Operation::RotateEscrowKey).unwrap();
    let above =
        |above| bench.root_key.rotate(&permit, ONE, Epoch::new(above), SuiteChoice::default());

    let Err(ServiceError::Field(error)) = above(100_002).await else { panic!("it is too far") };
    assert_eq!(
        (error.field.as_ref(), error.problem.as_ref()),
        ("above_epoch", "must be 100001 or less")
    );
    assert_eq!(above(100_001).await.unwrap().epoch, Epoch::new(100_002));
}
