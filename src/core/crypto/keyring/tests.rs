use super::*;
use crate::crypto::testing::{CLUSTER, CertificateSpec, DEVICE, TestCa, now, rng};
use crate::crypto::{CertificateError, StatementVerifier, seal};

fn root() -> RootKey {
    RootKey::from_bytes([0x4b; 32])
}

fn parts(ca: &TestCa) -> KeyringParts {
    let signer = ca.issue(&CertificateSpec::escrow_signer()).material();
    let authority = ca.authority();
    KeyringParts::create(&root(), CLUSTER, &signer, &authority, now(), &mut rng()).unwrap()
}

fn binding() -> Binding {
    Binding {
        cluster: CLUSTER,
        device: DEVICE,
        volume: VolumeId::from_bytes([2; 16]),
        protector: ProtectorId::from_bytes([3; 16]),
        protector_kind: ProtectorKind::Luks2RecoveryKey,
        version: KeyVersion::new(1),
    }
}

#[test]
fn every_epoch_decrypts_and_clients_accept_its_public_key() {
    let ca = TestCa::new("node");
    let mut parts = parts(&ca);
    let verifier = StatementVerifier::new(CLUSTER, ca.authority());

    let mut sealed = Vec::new();
    for _ in 0..3 {
        let key = parts.current(CLUSTER).unwrap();
        let signature = &parts.epochs.last().unwrap().signature;
        verifier.verify_escrow_key(&key, &parts.signer.chain, signature, now()).unwrap();

        sealed.push(seal(&key, &binding(), Part::Key, b"secret", &mut rng()).unwrap());
        parts
            .epochs
            .push(parts.next_epoch(Epoch::new(0), None, &root(), CLUSTER, &mut rng()).unwrap());
    }

    let unlocked = UnlockedKeyring::unlock(&root(), CLUSTER, &parts, &mut rng()).unwrap();
    assert_eq!(unlocked.newest_epoch(), Some(Epoch::new(4)));
    for (sealed, epoch) in sealed.iter().zip(1..) {
        assert_eq!(sealed.epoch, Epoch::new(epoch));
        let opened = unlocked.open(&binding(), Part::Key, sealed).unwrap();
        assert_eq!(opened.expose_secret(), b"secret");
    }

    let unknown = Sealed { epoch: Epoch::new(5), ..sealed[0].clone() };
    let error = unlocked.open(&binding(), Part::Key, &unknown).unwrap_err();
    assert!(matches!(error, CryptoError::UnknownEpoch(epoch) if epoch.get() == 5));
}

#[test]
fn suite_is_signed_and_survives_rotation_and_a_new_root_key() {
    let ca = TestCa::new("node");
    let mut parts = parts(&ca);
    let first = parts.current(CLUSTER).unwrap();

    for suite in [Some(CipherSuite::XWing), None] {
        let next = parts.next_epoch(Epoch::new(0), suite, &root(), CLUSTER, &mut rng());
        parts.epochs.push(next.unwrap());
    }

    let suites: Vec<_> = parts.epochs.iter().map(|epoch| epoch.public_key.suite()).collect();
    assert_eq!(suites, [CipherSuite::X25519, CipherSuite::XWing, CipherSuite::XWing]);

    let verifier = StatementVerifier::new(CLUSTER, ca.authority());
    let verify = |key: &EscrowPublicKey| {
        verifier.verify_escrow_key(key, &parts.signer.chain, &parts.epochs[2].signature, now())
    };
    let newest = parts.current(CLUSTER).unwrap();
    verify(&newest).unwrap();

    // A server must not be able to present the X25519 half of the key as the whole.
    let half = KemPublicKey::new("key", CipherSuite::X25519, &newest.key.bytes()[1184..]).unwrap();
    let stripped = verify(&EscrowPublicKey { key: half, ..newest });
    assert!(matches!(stripped, Err(CryptoError::BadSignature)));

    let new_root = RootKey::from_bytes([0x4c; 32]);
    let rewrapped = parts.rewrap(&root(), &new_root, CLUSTER, &mut rng()).unwrap();
    let unlocked = UnlockedKeyring::unlock(&new_root, CLUSTER, &rewrapped, &mut rng()).unwrap();

    let old = seal(&first, &binding(), Part::Key, b"secret", &mut rng()).unwrap();
    let new = unlocked.reseal(&newest, &binding(), Part::Key, &old, &mut rng()).unwrap();
    assert_eq!((old.size(), new.size()), (176, 1264));
    assert_eq!(unlocked.open(&binding(), Part::Key, &new).unwrap().expose_secret(), b"secret");
}

#[test]
fn corrupt_agent_ca_is_reported_and_does_not_block_decryption() {
    let mut parts = parts(&TestCa::new("node"));
    let key = parts.current(CLUSTER).unwrap();
    let sealed = seal(&key, &binding(), Part::Key, b"secret", &mut rng()).unwrap();
    let unlock = |parts: &KeyringParts| {
        UnlockedKeyring::unlock(&root(), CLUSTER, parts, &mut rng()).unwrap()
    };

    assert!(unlock(&parts).agent_ca().unwrap().is_none());

    let ca = AgentCaParts::create(&root(), CLUSTER, 1, now(), &mut rng()).unwrap();
    parts.agent_cas.push(ca.clone());
    assert_eq!(unlock(&parts).agent_ca().unwrap().unwrap().number(), 1);

    // The same CA under another number.
    parts.agent_cas.push(AgentCaParts { number: 2, ..ca });
    let unlocked = unlock(&parts);
    assert!(matches!(unlocked.agent_ca(), Err(CryptoError::DamagedKeyring(_))));
    assert!(unlocked.open(&binding(), Part::Key, &sealed).is_ok());
}

#[test]
fn wrong_root_key_is_reported_as_wrong_root_key() {
    let parts = parts(&TestCa::new("node"));
    let wrong = RootKey::from_bytes([0x4c; 32]);

    let error = UnlockedKeyring::unlock(&wrong, CLUSTER, &parts, &mut rng()).unwrap_err();
    assert!(matches!(error, CryptoError::WrongRootKey));

    let error = parts.next_epoch(Epoch::new(0), None, &wrong, CLUSTER, &mut rng()).unwrap_err();
    assert!(matches!(error, CryptoError::WrongRootKey));
}

#[test]
fn a_public_key_that_does_not_belong_to_its_private_key_fails_the_self_test() {
    let mut parts = parts(&TestCa::new("node"));
    let mut other = parts.epochs[0].public_key.bytes().to_vec();
    other[3] ^= 1;
    parts.epochs[0].public_key = KemPublicKey::new("key", CipherSuite::X25519, &other).unwrap();

    let error = UnlockedKeyring::unlock(&root(), CLUSTER, &parts, &mut rng()).unwrap_err();
    assert!(matches!(error, CryptoError::SelfTest(epoch) if epoch.get() == 1), "{error}");
}

#[test]
fn a_damaged_keyring_or_one_without_its_first_epoch_does_not_unlock() {
    let good = parts(&TestCa::new("node"));
    let unlock = |parts: &KeyringParts| {
        UnlockedKeyring::unlock(&root(), CLUSTER, parts, &mut rng()).unwrap_err()
    };

    let mut damaged = good.clone();
    damaged.epochs[0].private_key = damaged.signer.private_key.clone();
    assert!(matches!(unlock(&damaged), CryptoError::DamagedKeyring(_)));

    let mut headless = good.clone();
    headless.epochs[0].epoch = Epoch::new(2);
    assert!(matches!(unlock(&headless), CryptoError::BadEpochs));

    let empty = KeyringParts { epochs: Vec::new(), ..good };
    assert!(matches!(unlock(&empty), CryptoError::BadEpochs));
}

#[test]
fn only_the_clusters_escrow_signer_can_create_a_keyring() {
    let ca = TestCa::new("node");
    let create = |material: &SigningMaterial| {
        KeyringParts::create(&root(), CLUSTER, material, &ca.authority(), now(), &mut rng())
            .unwrap_err()
    };

    let foreign = TestCa::new("node").issue(&CertificateSpec::escrow_signer()).material();
    let error = create(&foreign);
    assert!(matches!(error, CryptoError::Signer(CertificateError::ForeignCa("node"))), "{error}");

    let node = ca.issue(&CertificateSpec::node(1)).material();
    assert!(matches!(create(&node), CryptoError::Signer(CertificateError::WrongPurpose)));

    let expired = ca.issue(&CertificateSpec::escrow_signer().expired()).material();
    assert!(matches!(create(&expired), CryptoError::Signer(CertificateError::Expired)));

    let mut mixed = ca.issue(&CertificateSpec::escrow_signer()).material();
    mixed.private_key = ca.issue(&CertificateSpec::escrow_signer()).material().private_key;
    assert!(matches!(create(&mixed), CryptoError::KeyMismatch));

    let mut garbage = ca.issue(&CertificateSpec::escrow_signer()).material();
    garbage.private_key = Secret::new(b"garbage".to_vec());
    assert!(matches!(create(&garbage), CryptoError::BadPrivateKey));
}

#[test]
fn debug_of_key_material_prints_none_of_it() {
    let ca = TestCa::new("node");
    let parts = parts(&ca);
    let unlocked = UnlockedKeyring::unlock(&root(), CLUSTER, &parts, &mut rng()).unwrap();
    assert_eq!(format!("{unlocked:?}"), "UnlockedKeyring(1 epochs, [redacted])");

    let material = ca.issue(&CertificateSpec::escrow_signer()).material();
    assert_eq!(format!("{material:?}"), "SigningMaterial([redacted])");
}
