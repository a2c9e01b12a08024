//! Mixes the commands of all subjects that concern devices, which no single model does, and checks
//! that the result does not depend on how the log is batched.

use std::ops::Range;

use holdfast_core::domain::*;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;

use super::access::oidc::person;
use super::cluster::settings::edit;
use super::devices::users::{assign, remove};
use super::recovery::self_service::self_service_request;
use super::retention::erasure;
use crate::testing::*;
use crate::*;

fn any_volume(v: u8) -> impl Strategy<Value = VolumeCompliance> {
    use EncryptionState::{Encrypted, Encrypting, NotEncrypted, Unknown};
    use UnlockMethod::{ExposedKey, KnownPassword, Other, StaleTpm, Tpm, TpmPin};
    let finding = (0..3_u64, select(vec![ExposedKey, KnownPassword, Other]), any::<bool>())
        .prop_map(|(id, method, is_remembered)| Finding {
            id,
            method,
            name: Text::default(),
            is_remembered,
        });
    let state = select(vec![Encrypted, Encrypted, Encrypted, Encrypting, NotEncrypted, Unknown]);
    let unlocks = subsequence(vec![ExposedKey, KnownPassword, Other, StaleTpm, Tpm, TpmPin], 0..3);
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

/// Returns a report or an escrow.
fn any_contact() -> impl Strategy<Value = (Actor, CommandBody)> {
    let volumes = [1, 2, 3, 4].map(|v| prop::option::weighted(0.4, any_volume(v)));
    let kinds = (select(ProtectorKind::ALL.to_vec()), select(VolumeKind::ALL.to_vec()));
    (0..4_u8, 1..4_u8, 1..5_u8, 1..9_u8, volumes, kinds).prop_map(
        |(choice, d, v, p, volumes, (protector_kind, volume_kind))| {
            let escrow = escrow_of(d, v, p, (d == v).into(), p);
            let report = ReportCompliance {
                run: Some(u64::from(p % 2 + 1)),
                host_name: name(&format!("pc-{}", if p == 8 { v } else { d })),
                users: vec![user(if p == 7 { "ivan" } else { "eve" })],
                ..report_of(d, volumes.into_iter().flatten().collect())
            };
            match choice {
                0 => (
                    agent(d),
                    CommandBody::Escrow(Escrow { protector_kind, volume_kind, ..escrow }),
                ),
                _ => (agent(d), CommandBody::ReportCompliance(report)),
            }
        },
    )
}

/// Returns the command with this number for device `d`, volume `v` and key `p`.
fn command((number, d, v, p): (u8, u8, u8, u8)) -> (Actor, CommandBody) {
    use Transition::{LiftHold, MarkFound, MarkLost, PlaceHold, Retire};
    let (is_odd, reason, disk) = (p % 2 == 1, name("INC-3"), volume(v));
    let other = if v == 4 { DeviceId::of_name("pc-1") } else { device(v) };
    let (device, volume) = (device(d), is_odd.then_some(disk));
    let root = |body| (operator(ROOT), body);
    match number {
        0 => root(CommandBody::DismissFindings { device, volume, reason }),
        1 => (operator(HUGO), request_device_exemption(d, ExemptionSubject::Volume(disk))),
        2 => root(decide_device_exemption(d, v, is_odd)),
        3 => root(CommandBody::OrderTpmEnrolment { device, volume }),
        4 => root(CommandBody::OrderRotation { device, volume }),
        5 => (operator(ADA), disclose_of(p, 0, None)),
        6 => (operator(ADA), CommandBody::FindKeys(FindQuery::Term(term(&format!("pc-{v}"))))),
        7 => (operator(MIA), CommandBody::ImportKeys(vec![imported(other, p, p)])),
        8 => root(CommandBody::MergeDevice { old: other, new: device, automatic: p == 1 }),
        9 => root(CommandBody::UnmergeDevice { old: other }),
        10 => root(CommandBody::EndInheritance { volume: disk, device: is_odd.then_some(device) }),
        11 => root(if is_odd { add_to_group(d, "vip") } else { remove_from_group(d, "vip") }),
        12 => root(change_state(d, Retire)),
        13 => root(CommandBody::DeleteDevice { device, reason }),
        14 => (node(1), CommandBody::Retention(RetentionStep::ScheduleDeletion(device))),
        15 => (node(1), CommandBody::RetireSilentDevices(vec![device, other])),
        16 => root(change_state(d, [MarkLost, MarkFound, PlaceHold, LiftHold][usize::from(v - 1)])),
        17 => (operator(HUGO), request_approval(d)),
        18 => (operator(ADA), decide_approval(1, is_odd)),
        19 => (person("eve"), self_service_request(d, "eve", &[])),
        20 => (agent(d), request_device_exemption(d, ExemptionSubject::User(user("eve")))),
        21 => root(if is_odd { assign("CORP\\eve") } else { remove("CORP\\eve") }),
        22 => root(erasure::erase("eve", &[])),
        23 => (node(1), CommandBody::ApplyDueChanges),
        _ => (node(1), erasure::step()),
    }
}

/// Applies random sequences of the commands with these numbers. The given share are agents' calls.
fn check(numbers: Range<u8>, contact_percent: u32) {
    let others = (numbers, 1..4_u8, 1..5_u8, 1..9_u8).prop_map(command);
    let any = prop_oneof![contact_percent => any_contact(), 100 - contact_percent => others];
    let batch = (prop::collection::vec(any, 8), select(vec![0_u64, 0, 1, 7, 30]));
    let (batches, mut runner) = (prop::collection::vec(batch, 10), TestRunner::deterministic());
    for _ in 0..10 {
        let mut single = Rig::ready();
        single.enact(edit("device.retire_after_days=30 retention.retired_device_days=30"));
        single.accept(operator(ROOT), CommandBody::CreateGroup(group_name("vip")));
        for d in 1..4 {
            single.escrow(escrow_of(d, d, d, 0, d));
        }
        let mut batched = single.fork();
        for (commands, days) in batches.new_tree(&mut runner).unwrap().current() {
            single.now += days * DAY_MS;
            batched.now = single.now;
            let apply = |(actor, body)| single.run(actor, body).outcome;
            let outcomes: Vec<_> = commands.iter().cloned().map(apply).collect();
            assert_eq!(batched.batch(commands.clone()), outcomes, "{commands:?}");
            assert_eq!(batched.machine.meta(), single.machine.meta(), "{commands:?}");
        }
    }
}

#[test]
fn findings_and_orders_do_not_depend_on_batching() {
    check(0..7, 60);
}

#[test]
fn links_and_deletions_do_not_depend_on_batching() {
    check(5..17, 15);
}

#[test]
fn users_and_erasures_do_not_depend_on_batching() {
    check(16..26, 15);
}
