//! Mixes the commands of all subjects that concern devices, which no single model does, and checks
//! that the result does not depend on how the log is batched.

use std::ops::Range;

use holdfast_core::domain::*;
use holdfast_core::testing::cases;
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

fn any_volume(volume_number: u8) -> impl Strategy<Value = VolumeCompliance> {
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
            kind: if volume_number <= 2 {
                VolumeKind::OperatingSystem
            } else {
                VolumeKind::FixedData
            },
            mount_point: name(&format!("/{mount}")),
            stale_tpm_digest: if unlocks.contains(&StaleTpm) { hash } else { 0 },
            unlocks: unlocks.into_iter().collect(),
            findings: Vec::from_iter(finding),
            recovery_keys: keys.into_iter().map(protector).collect(),
            recovery_keys_complete: is_complete,
            volume_key_hash: hash,
            ..compliance(volume_number, state)
        },
    )
}

/// Returns a report or an escrow.
fn any_contact() -> impl Strategy<Value = (Actor, CommandBody)> {
    let volumes =
        [1, 2, 3, 4].map(|volume_number| prop::option::weighted(0.4, any_volume(volume_number)));
    let kinds = (select(ProtectorKind::ALL.to_vec()), select(VolumeKind::ALL.to_vec()));

    (0..4_u8, 1..4_u8, 1..5_u8, 1..9_u8, volumes, kinds).prop_map(
        |(
            choice,
            device_number,
            volume_number,
            key_number,
            volumes,
            (protector_kind, volume_kind),
        )| {
            let escrow = escrow_of(
                device_number,
                volume_number,
                key_number,
                (device_number == volume_number).into(),
                key_number,
            );
            let report = ReportCompliance {
                run: Some(u64::from(key_number % 2 + 1)),
                host_name: name(&format!(
                    "pc-{}",
                    if key_number == 8 { volume_number } else { device_number }
                )),
                users: vec![user(if key_number == 7 { "ivan" } else { "eve" })],
                ..report_of(device_number, volumes.into_iter().flatten().collect())
            };

            match choice {
                0 => (
                    agent(device_number),
                    CommandBody::Escrow(Escrow { protector_kind, volume_kind, ..escrow }),
                ),
                _ => (agent(device_number), CommandBody::ReportCompliance(report)),
            }
        },
    )
}

/// The number of a command, and the numbers of the device, volume and key that it concerns.
#[derive(Debug, Clone, Copy)]
struct Arguments {
    number: u8,
    device_number: u8,
    volume_number: u8,
    key_number: u8,
}

/// Returns the command that the arguments select.
fn command(arguments: Arguments) -> (Actor, CommandBody) {
    use Transition::{LiftHold, MarkFound, MarkLost, PlaceHold, Retire};

    let Arguments { number, device_number, volume_number, key_number } = arguments;
    let is_odd = key_number % 2 == 1;
    let reason = name("INC-3");
    let disk = volume(volume_number);
    let other = if volume_number == 4 { DeviceId::of_name("pc-1") } else { device(volume_number) };
    let device = device(device_number);
    let volume = is_odd.then_some(disk);
    let root = |body| (operator(ROOT), body);

    match number {
        0 => root(CommandBody::DismissFindings { device, volume, reason }),
        1 => (
            operator(HUGO),
            request_device_exemption(device_number, ExemptionSubject::Volume(disk)),
        ),
        2 => root(decide_device_exemption(device_number, volume_number, is_odd)),
        3 => root(CommandBody::OrderTpmEnrolment { device, volume }),
        4 => root(CommandBody::OrderRotation { device, volume }),
        5 => (operator(ADA), disclose_of(key_number, 0, None)),
        6 => (
            operator(ADA),
            CommandBody::FindKeys(FindQuery::Term(term(&format!("pc-{volume_number}")))),
        ),
        7 => {
            (operator(MIA), CommandBody::ImportKeys(vec![imported(other, key_number, key_number)]))
        }
        8 => root(CommandBody::MergeDevice { old: other, new: device, automatic: key_number == 1 }),
        9 => root(CommandBody::UnmergeDevice { old: other }),
        10 if key_number > 2 => {
            root(CommandBody::EndClaim { claimant: device, device: is_odd.then_some(other) })
        }
        10 => root(CommandBody::EndInheritance { volume: disk, device: is_odd.then_some(device) }),
        11 => root(if is_odd {
            add_to_group(device_number, "vip")
        } else {
            remove_from_group(device_number, "vip")
        }),
        12 => root(change_state(device_number, Retire)),
        13 => root(CommandBody::DeleteDevice { device, reason }),
        14 => (node(1), CommandBody::Retention(RetentionStep::AdvanceDeletion(device))),
        15 => (node(1), CommandBody::RetireSilentDevices(vec![device, other])),
        16 => root(change_state(
            device_number,
            [MarkLost, MarkFound, PlaceHold, LiftHold][usize::from(volume_number - 1)],
        )),
        17 => (operator(HUGO), request_approval(device_number)),
        18 => (operator(ADA), decide_approval(1, is_odd)),
        19 => (person("eve"), self_service_request(device_number, "eve", &[])),
        20 => (
            agent(device_number),
            request_device_exemption(device_number, ExemptionSubject::User(user("eve"))),
        ),
        21 => root(if is_odd { assign("CORP\\eve") } else { remove("CORP\\eve") }),
        22 => root(erasure::erase("eve", &[])),
        23 => (node(1), CommandBody::ApplyDueChanges),
        _ => (node(1), erasure::step()),
    }
}

/// Like [`command`], for restores, enrolments and the exemptions of users.
fn restore_command(arguments: Arguments) -> (Actor, CommandBody) {
    let Arguments { number, device_number, volume_number, key_number } = arguments;
    let is_odd = key_number % 2 == 1;
    let reason = name("INC-3");
    let root = |body| (operator(ROOT), body);
    let domain = ["CORP", "corp.example", "LAB", ""][usize::from(volume_number - 1)];
    let subject = ExemptionSubject::User(User::new(domain, "eve").unwrap());
    let state_time = at(1_700_000_000_000);

    match number {
        0 => root(CommandBody::Restore { details: note("backup"), state_time, devices: 3 }),
        1 => root(confirm_restore()),
        2 => root(rotate(2)),
        3 | 4 => root(CommandBody::RegisterDevice(Registration {
            key_ids: Default::default(),
            host_name: Default::default(),
            device: device(device_number + volume_number / 2),
            group: is_odd.then(|| group_name("vip")),
            certificate: (key_number > 4).then(|| fingerprint(device_number)),
            firmware_uuid: (volume_number > 1).then(|| firmware(volume_number % 2)),
        })),
        5 => root(issue_for(volume_number, group("vip", 9))),
        6 => (
            node(1),
            enrol_on(firmware(key_number % 2), volume_number, device_number + 3, key_number),
        ),
        7 => root(remove(if is_odd { "CORP\\ivan" } else { "eve" })),
        8 => root(edit(
            ["user.domains=corp.example=CORP,LAB", "self_service.users=recent"]
                [usize::from(is_odd)],
        )),
        9 | 10 => (
            if is_odd { agent(device_number) } else { operator(HUGO) },
            request_device_exemption(device_number, subject),
        ),
        11 => {
            let device = None;
            let approve = is_odd;
            let seen = (device_number > 1).then_some(u64::from(key_number) * 5);
            let decision = DecideExemption { subject, device, approve, days: 7, reason, seen };
            root(CommandBody::DecideExemption(decision))
        }
        _ => command(Arguments { number: [1, 4, 19, 21][usize::from(number - 12)], ..arguments }),
    }
}

/// Returns an import, or an amendment that expects the key at its first holder.
fn any_import() -> impl Strategy<Value = (Actor, CommandBody)> {
    let hosts = || select(vec!["pc-1", "pc-1.corp.example", "pc-1.lab.example", "pc-2"]);
    let source = (select(vec!["", "SN-1", "SN-2"]), prop::option::of(1..3_u8));
    let owner = prop::option::of(select(vec!["eve", "ivan"]));
    let created = select(vec![0, 1, DAY_MS, DAY_MS + 1, 1_700_000_000_000, 1_900_000_000_000]);
    let kind = select(VolumeKind::ALL.to_vec());

    (0..3_u8, 4..8_u8, hosts(), source, owner, created, kind, any::<bool>()).prop_map(
        |(choice, key_number, host, (serial, source), owner, created, volume_kind, disclosed)| {
            let first_host = if key_number == 7 { "pc-1" } else { "pc-1.corp.example" };
            let host = if choice == 0 { first_host } else { host };
            let key = ImportedKey {
                host_name: name(host),
                serial_number: name(serial),
                source_volume: source.map(volume),
                user: owner.map(user),
                created: at(created),
                volume_kind,
                disclosed,
                ..imported(DeviceId::of_name(host), key_number, key_number)
            };

            let keys = vec![key.amendment(key.protector, DeviceId::of_name(first_host))];
            match choice {
                0 => (operator(MIA), CommandBody::ImportKeys(vec![key])),
                _ => (operator(ROOT), CommandBody::AmendImports { keys, correct: choice == 2 }),
            }
        },
    )
}

fn arguments(numbers: Range<u8>) -> impl Strategy<Value = Arguments> {
    (numbers, 1..4_u8, 1..5_u8, 1..9_u8).prop_map(
        |(number, device_number, volume_number, key_number)| Arguments {
            number,
            device_number,
            volume_number,
            key_number,
        },
    )
}

/// Applies random sequences of `others`, with the given share of reports and escrows among them.
fn check(others: impl Strategy<Value = (Actor, CommandBody)>, contact_percent: u32) {
    let any_command =
        prop_oneof![contact_percent => any_contact(), 100 - contact_percent => others];
    let batch = (prop::collection::vec(any_command, 8), select(vec![0_u64, 0, 1, 7, 30]));
    let batches = prop::collection::vec(batch, 10);

    let mut runner = TestRunner::deterministic();
    for _ in 0..cases(10) {
        let mut single = Rig::ready();
        single.enact(edit("device.retire_after_days=30"));
        single.accept(operator(ROOT), CommandBody::CreateGroup(group_name("vip")));
        single.accept(operator(ROOT), agent_ca(1, 1));
        for number in 1..4 {
            single.escrow(escrow_of(number, number, number, 0, number));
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
    check(arguments(0..7).prop_map(command), 60);
}

#[test]
fn links_and_deletions_do_not_depend_on_batching() {
    check(arguments(5..17).prop_map(command), 15);
}

#[test]
fn users_and_erasures_do_not_depend_on_batching() {
    check(arguments(16..26).prop_map(command), 15);
}

#[test]
fn restores_and_registrations_do_not_depend_on_batching() {
    check(arguments(0..16).prop_map(restore_command), 20);
}

#[test]
fn imports_and_amendments_do_not_depend_on_batching() {
    check(prop_oneof![3 => any_import(), 1 => arguments(5..17).prop_map(command)], 10);
}
