//! A model of physical machines and disks. It knows which passwords open which disk, and checks
//! that no stored copy of one is disclosed without an approval while the disk's machine is
//! restricted.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_core::testing::property_config;
use proptest::prelude::*;

use super::holders::{correct, data_disk, evidence, foreign_copy, import, key_named, lose};
use super::*;

const MACHINES: u8 = 3;
const DISKS: u8 = 4;
/// The offset from a password's id to the id that an import derives for it.
const DERIVED: u8 = 100;

/// An event on a disk, or on the machine that has the disk.
#[derive(Debug, Clone, Copy)]
enum Event {
    /// The agent adds a key, and cannot remove the earlier ones.
    Escrow,
    /// The agent escrows the disk's first password, which another tool has added.
    EscrowForeign,
    /// That password is imported with its id, under the name of any machine.
    Import(u8),
    /// That password is imported without its id, under another spelling of its machine's name.
    ImportWithoutId,
    /// An administrator moves the imported copies to the name of any machine.
    Correct(u8),
    MergeImports(u8),
    MoveTo(u8),
    Reinstall,
    /// The agent stops reporting its key ids and its name.
    Withdraw,
    DualControl,
    Lose,
    /// An administrator marks the record that was imported under the machine's name.
    LoseImported,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        3 => Just(Event::Escrow),
        2 => Just(Event::EscrowForeign),
        2 => (0..MACHINES).prop_map(Event::Import),
        2 => Just(Event::ImportWithoutId),
        2 => (0..MACHINES).prop_map(Event::Correct),
        1 => (0..MACHINES).prop_map(Event::MergeImports),
        2 => (0..MACHINES).prop_map(Event::MoveTo),
        3 => Just(Event::Reinstall),
        2 => Just(Event::Withdraw),
        1 => Just(Event::DualControl),
        1 => Just(Event::Lose),
        1 => Just(Event::LoseImported),
    ]
}

#[derive(Default)]
struct Computer {
    /// The record of the present installation.
    record: u8,
    is_restricted: bool,
    is_lost: bool,
}

#[derive(Default)]
struct Disk {
    machine: u8,
    /// The ids in the disk's header. The first password has the disk's number.
    passwords: Vec<u8>,
    /// The stored keys that open the disk.
    copies: BTreeSet<(u8, KeyVersion)>,
    disclosures: BTreeSet<u64>,
}

struct World {
    rig: Rig,
    machines: BTreeMap<u8, Computer>,
    disks: BTreeMap<u8, Disk>,
    /// The last number that was used for a record or a key.
    serial: u8,
}

fn host(machine: u8) -> String {
    format!("host-{machine}.corp.example")
}

/// Returns true if an imported record exists, and is neither merged nor lost. A lost record that is
/// merged with another machine's would deny the agent of that machine.
fn is_free_import(rig: &Rig, id: DeviceId) -> bool {
    let record = query::device(rig.store(), id).unwrap();
    record.is_some_and(|record| record.merged_into.is_none() && record.lost.is_none())
}

impl World {
    fn new() -> Self {
        let mut rig = Rig::ready();
        rig.enact(set_policy(0, |policy| {
            policy.dual_control = [group_name("vip")].into();
            policy.requester_hour = 999;
            policy.requester_day = 9999;
            policy.cluster_hour = 9999;
        }));

        let disk = |number| Disk {
            machine: number % MACHINES,
            passwords: vec![number],
            ..Disk::default()
        };
        let disks = (1..=DISKS).map(|number| (number, disk(number))).collect();
        let mut world = Self { rig, machines: BTreeMap::new(), disks, serial: DISKS };
        for machine in 0..MACHINES {
            world.install(machine);
        }
        world
    }

    fn install(&mut self, machine: u8) {
        self.serial += 1;
        self.machines.insert(machine, Computer { record: self.serial, ..Computer::default() });
        self.report(machine);
    }

    fn report(&mut self, machine: u8) {
        let attached = self.disks.iter().filter(|(_, disk)| disk.machine == machine);
        let volumes = attached.map(|(number, disk)| data_disk(*number, &disk.passwords)).collect();

        let device_number = self.machines[&machine].record;
        let report = ReportCompliance {
            host_name: name(&host(machine)),
            ..report_of(device_number, volumes)
        };
        self.rig.accept(agent(device_number), CommandBody::ReportCompliance(report));
    }

    fn apply(&mut self, disk_number: u8, event: Event) {
        let disk = self.disks.get_mut(&disk_number).unwrap();
        let machine = disk.machine;
        let device_number = self.machines[&machine].record;
        let rig = &mut self.rig;

        match event {
            Event::Import(named) => {
                import(rig, key_named(&host(named), disk_number));
                disk.copies.insert((disk_number, KeyVersion::IMPORTED));
            }
            Event::ImportWithoutId => {
                import(rig, key_named(&format!("HOST-{machine}"), disk_number + DERIVED));
                disk.copies.insert((disk_number + DERIVED, KeyVersion::IMPORTED));
            }
            Event::Correct(named) => {
                for (key_id, _) in disk.copies.iter().filter(|copy| copy.1 == KeyVersion::IMPORTED)
                {
                    correct(rig, &key_named(&host(named), *key_id));
                }
            }
            Event::MergeImports(named) => {
                let old = DeviceId::of_name(&host(named));
                let merge =
                    CommandBody::MergeDevice { old, new: device(device_number), automatic: true };
                if is_free_import(rig, old) {
                    rig.run(operator(ROOT), merge);
                }
            }
            _ if self.machines[&machine].is_lost => {}
            Event::Escrow => {
                self.serial += 1;
                let current =
                    record(rig, device_number).volume(volume(disk_number)).unwrap().key_version();
                let receipt = rig.escrow(escrow_of(
                    device_number,
                    disk_number,
                    self.serial,
                    current.get(),
                    1,
                ));

                disk.passwords.push(self.serial);
                disk.copies.insert((self.serial, receipt.version));
                self.report(machine);
            }
            Event::EscrowForeign => {
                disk.copies.insert((
                    disk_number,
                    rig.escrow(foreign_copy(device_number, disk_number, disk_number)).version,
                ));
            }
            Event::MoveTo(target) => {
                // Only a name connects a key without an id to its disk.
                let has_ids = disk.copies.iter().all(|(key_id, _)| *key_id < DERIVED);
                if has_ids && !self.machines[&target].is_lost {
                    disk.machine = target;
                    self.report(machine);
                    self.report(target);
                }
            }
            Event::Reinstall => {
                rig.enact(mark(device_number, Transition::Retire));
                self.install(machine);
            }
            Event::Withdraw => report(rig, device_number, vec![data_disk(disk_number, &[])]),
            Event::LoseImported => {
                let imported = DeviceId::of_name(&host(machine));
                if is_free_import(rig, imported) {
                    rig.enact(lose(imported));
                    let lost =
                        Computer { record: device_number, is_restricted: true, is_lost: true };
                    self.machines.insert(machine, lost);
                }
            }
            Event::DualControl | Event::Lose => {
                let is_lost = matches!(event, Event::Lose);
                rig.enact(if is_lost {
                    lose(device(device_number))
                } else {
                    add_to_group(device_number, "vip")
                });
                self.machines.insert(
                    machine,
                    Computer { record: device_number, is_restricted: true, is_lost },
                );
            }
        }
    }

    /// Requests every stored copy of every password.
    fn check_disclosures(&mut self) {
        let is_any_restricted = self.machines.values().any(|machine| machine.is_restricted);
        for disk in
            self.disks.values_mut().filter(|disk| is_any_restricted || disk.disclosures.is_empty())
        {
            for (key_id, version) in &disk.copies {
                let applied =
                    self.rig.run(operator(ADA), disclose_of(*key_id, version.get(), None));
                if self.machines[&disk.machine].is_restricted || applied.outcome.is_err() {
                    assert_eq!(applied.outcome, Err(Rejection::ApprovalRequired), "key {key_id}");
                } else {
                    disk.disclosures.insert(applied.audit.sequence);
                }
            }
        }
    }

    fn check_evidence(&self) {
        for disk in self.disks.values() {
            let evidence = evidence(&self.rig, device(self.machines[&disk.machine].record));
            assert!(disk.disclosures.is_subset(&evidence.disclosures.into_keys().collect()));
        }
    }
}

proptest! {
    #![proptest_config(property_config(64))]

    #[test]
    fn no_record_discloses_a_key_of_a_restricted_machine_without_an_approval(
        events in prop::collection::vec((1..=DISKS, event()), 1..30),
    ) {
        let mut world = World::new();
        for (disk, event) in events {
            world.apply(disk, event);
            world.check_disclosures();
        }
        world.check_evidence();
    }
}
