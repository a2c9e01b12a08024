//! Tests of findings and volume keys. The tests of `holdfast-report` check the resulting verdicts.

use holdfast_core::domain::*;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};

use crate::testing::*;
use crate::*;

fn report(d: u8, volumes: Vec<VolumeCompliance>) -> CommandBody {
    CommandBody::ReportCompliance(report_of(d, volumes))
}

fn dismiss(d: u8, v: Option<u8>) -> CommandBody {
    CommandBody::DismissFindings { device: device(d), volume: v.map(volume), reason: name("INC-3") }
}

fn findings(rig: &Rig, d: u8) -> Vec<FindingRecord> {
    query::device(rig.store(), device(d)).unwrap().unwrap().volumes.remove(0).findings
}

#[test]
fn a_volume_key_on_16_machines_is_shared_until_that_is_dismissed() {
    let mut rig = Rig::ready();
    for d in 1..=16 {
        let system = VolumeCompliance {
            kind: VolumeKind::OperatingSystem,
            volume_key_hash: 7,
            ..compliance(d, EncryptionState::Encrypted)
        };
        rig.accept(agent(d), report(d, vec![system]));
        assert_eq!(findings(&rig, 1).len(), usize::from(d == 16));
    }
    assert_eq!(rig.refuse(operator(ROOT), dismiss(1, Some(2))), Rejection::UnknownVolume);
    for changed in [true, false] {
        assert_eq!(rig.accept(operator(ROOT), dismiss(1, None)), Accepted::Done { changed });
    }
    assert_eq!([1, 2].map(|d| findings(&rig, d)[0].is_dismissed), [true, false]);
}

#[test]
fn repaired_findings_are_forgotten_when_a_volume_has_more_than_16() {
    let mut rig = Rig::ready();
    for id in 1..=17 {
        let (method, name) = (UnlockMethod::ExposedKey, Text::default());
        let mut volume = compliance(1, EncryptionState::Encrypted);
        volume.findings.push(Finding { id, method, name, is_remembered: false });
        rig.accept(agent(1), report(1, vec![volume]));
        assert_eq!(findings(&rig, 1).len() as u64, if id <= 16 { id } else { 1 });
    }
}

fn any_volume(v: u8) -> impl Strategy<Value = VolumeCompliance> {
    use EncryptionState::{Encrypted, Encrypting, NotEncrypted, Unknown};
    use UnlockMethod::{ExposedKey, KnownPassword, Other, StaleTpm, Tpm};
    let finding = (0..3_u64, select(vec![ExposedKey, KnownPassword, Other]), any::<bool>())
        .prop_map(|(id, method, is_remembered)| Finding {
            id,
            method,
            name: Text::default(),
            is_remembered,
        });
    let state = select(vec![Encrypted, Encrypted, Encrypted, Encrypting, NotEncrypted, Unknown]);
    let unlocks = subsequence(vec![ExposedKey, KnownPassword, Other, StaleTpm, Tpm], 0..3);
    let keys = (prop::collection::btree_set(1..9_u8, 0..3), any::<bool>());
    (state, unlocks, prop::option::of(finding), keys, 0..3_u64, 0..3_u8).prop_map(
        move |(state, unlocks, finding, (keys, is_complete), hash, mount)| VolumeCompliance {
            kind: if v <= 2 { VolumeKind::OperatingSystem } else { VolumeKind::FixedData },
            mount_point: name(&format!("/{mount}")),
            stale_tpm_digest: if unlocks.contains(&StaleTpm) { hash } else { 0 },
            unlocks: unlocks.into_iter().collect(),
            findings: Vec::from_iter(finding),
            recovery_keys: keys.into_iter().map(protector).collect(),
            recovery_keys_complete: is_complete,
            volume_key_hash: hash,
            ..compliance(v, state)
        },
    )
}

fn any_command() -> impl Strategy<Value = (Actor, CommandBody)> {
    let volumes = [1, 2, 3, 4].map(|v| prop::option::weighted(0.4, any_volume(v)));
    let kinds = (select(ProtectorKind::ALL.to_vec()), select(VolumeKind::ALL.to_vec()));
    (0..16_u8, 1..4_u8, 1..5_u8, 1..9_u8, volumes, kinds).prop_map(
        |(choice, d, v, p, volumes, (protector_kind, volume_kind))| {
            let (device, is_odd) = (device(d), p % 2 == 1);
            let (subject, volume) =
                (ExemptionSubject::Volume(volume(v)), is_odd.then(|| volume(v)));
            match choice {
                0 | 1 => (operator(ROOT), dismiss(d, is_odd.then_some(v))),
                2 => (operator(HUGO), request_device_exemption(d, subject)),
                3 => (operator(ROOT), decide_device_exemption(d, v, is_odd)),
                4 => (operator(ROOT), CommandBody::OrderTpmEnrolment { device, volume }),
                5 => (operator(ADA), disclose_of(p, 0, None)),
                6 | 7 => {
                    let escrow = Escrow { protector_kind, volume_kind, ..escrow_of(d, v, p, 0, p) };
                    (agent(d), CommandBody::Escrow(escrow))
                }
                _ => (agent(d), report(d, volumes.into_iter().flatten().collect())),
            }
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 16, failure_persistence: None, ..ProptestConfig::default()
    })]

    #[test]
    fn findings_do_not_depend_on_how_the_log_is_batched(
        commands in prop::collection::vec(any_command(), 40),
    ) {
        let (mut single, mut batched) = (Rig::ready(), Rig::ready());
        let apply = |(actor, body)| single.run(actor, body).outcome;
        let outcomes: Vec<_> = commands.iter().cloned().map(apply).collect();
        prop_assert_eq!(batched.batch(commands), outcomes);
        prop_assert_eq!(batched.machine.meta(), single.machine.meta());
    }
}
