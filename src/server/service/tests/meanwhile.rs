//! Rotating, resealing and changing the root key while devices go on to escrow: whatever is committed in between, no escrow is taken
//! back, and everything opens by the root key that counts.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_auth::Operation;
use holdfast_core::crypto::testing::{CLUSTER, DEVICE};
use holdfast_core::crypto::{
    Binding, EscrowPublicKey, Part, RootKey, UnlockedKeyring, seal, system_rng,
};
use holdfast_core::domain::{
    Actor, Epoch, KeyVersion, ProtectorId, ProtectorKind, VolumeId, sealed_digest,
};
use holdfast_state::{
    Command, CommandBody, Escrow, Keyring, Rejection, Reseal, ResealedKey, Rotate, SealedKey, query,
};
use proptest::prelude::*;

use super::harness::*;
use crate::service::keyring_parts::{epoch_record, keyring_parts};
use crate::service::rotation::binding_of;
use crate::service::{NewRootKey, ServiceError};

/// What an operator does.
#[derive(Debug, Clone, Copy)]
enum Work {
    Rotate,
    Reseal,
    Rekey,
}

/// What others do between the moment when a server has read the state and the commit of what it has made of that.
#[derive(Debug, Clone, Default)]
struct Meanwhile {
    /// Volumes that devices escrow a new key of, and whether that is sealed to the first epoch still.
    escrows: Vec<(u8, bool)>,
    /// Another server makes an epoch.
    rotates: bool,
    /// Another server seals all keys to the newest epoch.
    reseals: bool,
}

/// A cluster, and each key that was acknowledged.
struct Story {
    bench: Bench,
    root: Arc<RootKey>,
    versions: BTreeMap<u8, u8>,
    keys: BTreeMap<ProtectorId, Vec<u8>>,
    /// The epochs that they were sealed to when that was last looked at.
    epochs: BTreeMap<ProtectorId, Epoch>,
}

impl Story {
    async fn begin() -> Self {
        let bench = Bench::ready().await;
        let root = Arc::new(bench.root_key());
        let (versions, keys, epochs) = Default::default();
        Self { bench, root, versions, keys, epochs }
    }

    fn keyring(&self) -> Keyring {
        query::keyring(self.bench.node.view()).unwrap().unwrap()
    }

    /// A device's next escrow of a volume, as it stands in the log.
    fn escrow(&mut self, volume: u8, old_epoch: bool) -> Command {
        let keyring = self.keyring();
        let epoch = if old_epoch { keyring.epochs.first() } else { keyring.epochs.last() };
        let epoch = epoch.unwrap();
        let to = EscrowPublicKey { cluster: CLUSTER, epoch: epoch.epoch, key: epoch.public_key };
        let version = self.versions.entry(volume).or_default();
        *version += 1;
        let version = *version;
        let protector = ProtectorId::from_bytes([volume * 64 + version; 16]);
        let binding = Binding {
            cluster: CLUSTER,
            device: DEVICE,
            volume: VolumeId::from_bytes([volume + 1; 16]),
            protector,
            protector_kind: ProtectorKind::Luks2RecoveryKey,
            version: KeyVersion::new(version.into()),
        };
        let key = format!("volume {volume}, key {version}").into_bytes();
        let sealed = seal(&to, &binding, Part::Key, &key, &mut system_rng()).unwrap();
        self.keys.insert(protector, key);
        let escrow = Escrow {
            volume: binding.volume,
            protector,
            expected_version: KeyVersion::new(u32::from(version) - 1),
            key: sealed,
            package: None,
            ..self.bench.sealed(b"x")
        };
        self.command(Actor::Agent(DEVICE), CommandBody::Escrow(escrow))
    }

    fn command(&self, actor: Actor, body: CommandBody) -> Command {
        Command {
            address: None,
            actor,
            certificate: None,
            roles: Default::default(),
            request_id: holdfast_core::domain::RequestId::new(uuid::Uuid::new_v4()),
            time: self.bench.context.now(),
            body,
        }
    }

    /// What another server makes of the state as it is now.
    fn of_others(&self, meanwhile: &Meanwhile) -> Vec<Command> {
        let (keyring, alice) = (self.keyring(), alice().actor().clone());
        let parts = keyring_parts(&keyring);
        let mut commands = Vec::new();
        if meanwhile.reseals {
            let newest = parts.current(CLUSTER).unwrap();
            let mut rng = system_rng();
            let opener = UnlockedKeyring::unlock(&self.root, CLUSTER, &parts, &mut rng).unwrap();
            let stored = query::sealed_keys(self.bench.node.view(), None, 60).unwrap();
            let anew = |key: &SealedKey| ResealedKey {
                at: key.at,
                replaces: sealed_digest(&key.sealed, None),
                sealed: opener
                    .reseal(
                        &newest,
                        &binding_of(key, CLUSTER),
                        Part::Key,
                        &key.sealed,
                        &mut system_rng(),
                    )
                    .unwrap(),
                package: None,
            };
            let keys = stored.iter().map(anew).collect();
            let body = CommandBody::Reseal(Reseal { epoch: newest.epoch, keys });
            commands.push(self.command(alice.clone(), body));
        }
        if meanwhile.rotates {
            let made =
                parts.next_epoch(Epoch::new(0), &self.root, CLUSTER, &mut system_rng()).unwrap();
            let epoch = epoch_record(made);
            let body = CommandBody::Rotate(Rotate { root_check: keyring.root_check, epoch });
            commands.push(self.command(alice, body));
        }
        commands
    }

    async fn work(&mut self, work: Work, meanwhile: &Meanwhile) {
        let mut commands = self.of_others(meanwhile);
        commands.extend(meanwhile.escrows.iter().map(|(volume, old)| self.escrow(*volume, *old)));
        *self.bench.staged().meanwhile.lock() = commands;
        let operator = &self.bench.operator;
        let done = match work {
            Work::Rotate => {
                let permit = self.bench.permit(&alice(), Operation::RotateEscrowKey).unwrap();
                let newest = self.keyring().epochs.last().map_or(Epoch::new(1), |last| last.epoch);
                operator.rotate(&permit, newest, newest).await.map(drop)
            }
            Work::Reseal => {
                let permit = self.bench.permit(&alice(), Operation::ResealKeys).unwrap();
                operator.reseal(&permit, None).await.map(|step| assert_eq!(step.failed, 0))
            }
            Work::Rekey => {
                let permit = self.bench.permit(&alice(), Operation::RekeyRootKey).unwrap();
                let root = Arc::new(RootKey::generate(&mut system_rng()));
                let current = RootKey::from_slice(self.root.expose_secret()).unwrap();
                let new = NewRootKey { current, root: Arc::clone(&root), shares: None };
                let done = operator.rekey(&permit, new).await;
                done.map(|_| self.root = root)
            }
        };
        match done {
            Ok(()) | Err(ServiceError::Rejected(Rejection::KeyringChanged)) => {}
            Err(error) => panic!("{work:?}: {error}"),
        }
        // Those that no proposal has taken along, since there was nothing to do.
        let rest = std::mem::take(&mut *self.bench.staged().meanwhile.lock());
        for command in rest {
            self.bench.node.propose(command).await.unwrap().outcome.unwrap();
        }
    }

    /// Every key that was ever acknowledged is there, the newest of each volume is current, all open by the root key that counts, and
    /// none has gone back to an older epoch.
    fn check(&mut self) {
        let view = self.bench.node.view();
        let parts = keyring_parts(&self.keyring());
        let unlocked =
            UnlockedKeyring::unlock(&self.root, CLUSTER, &parts, &mut system_rng()).unwrap();
        let stored = query::sealed_keys(view, None, usize::MAX).unwrap();
        let found = stored.iter().map(|key| {
            let opened = unlocked.open(&binding_of(key, CLUSTER), Part::Key, &key.sealed).unwrap();
            (key.at.protector, opened.expose_secret().to_vec())
        });
        assert_eq!(found.collect::<BTreeMap<_, _>>(), self.keys);
        let epochs: BTreeMap<_, _> =
            stored.iter().map(|key| (key.at.protector, key.sealed.epoch)).collect();
        assert!(self.epochs.iter().all(|(key, before)| epochs[key] >= *before));
        self.epochs = epochs;
        for (volume, version) in &self.versions {
            let volume = VolumeId::from_bytes([volume + 1; 16]);
            let newest = query::key_history(
                view,
                DEVICE,
                Some(volume),
                None,
                1,
                &holdfast_core::domain::Reach::ALL,
            )
            .unwrap()
            .remove(0);
            assert_eq!(newest.version, KeyVersion::new((*version).into()));
        }
    }
}

fn steps() -> impl Strategy<Value = Vec<(Work, Meanwhile)>> {
    let work =
        prop_oneof![1 => Just(Work::Rotate), 3 => Just(Work::Reseal), 2 => Just(Work::Rekey)];
    let escrows = prop::collection::vec((0_u8..3, any::<bool>()), 0..4);
    let others = prop::bool::weighted(0.3);
    let meanwhile = (escrows, others, others).prop_map(|(escrows, rotates, reseals)| Meanwhile {
        escrows,
        rotates,
        reseals,
    });
    prop::collection::vec((work, meanwhile), 1..10)
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 48,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn no_rotation_reseal_or_rekey_takes_back_an_escrow_that_was_committed_meanwhile(
        steps in steps(),
    ) {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let mut story = Story::begin().await;
            for (work, meanwhile) in &steps {
                story.work(*work, meanwhile).await;
                story.check();
            }
        });
    }
}
