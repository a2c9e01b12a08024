//! A model of physical machines and disks. It knows which passwords open which disk, and which
//! machines have ever had anything in common. No stored copy of a password may be disclosed without an
//! approval while its machine is restricted, and none may need one because of an unconnected machine.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_core::testing::property_config;
use proptest::prelude::*;
use proptest::sample::Index;

use super::holders::{correct, data_disk, evidence, foreign_copy, import, key_named, lose};
use super::sources::add_holder;
use super::*;

/// The first machines, of which those with an odd number have no agent.
const MACHINES: u8 = 4;
const DISKS: u8 = 5;
/// The offset from a password's id to the id that an import derives for it.
const DERIVED: u8 = 128;

/// An event on a disk, or on the machine that has the disk.
#[derive(Debug, Clone, Copy)]
enum Event {
    /// The machine adds a key, and cannot remove the earlier ones.
    AddKey,
    /// The agent escrows the disk's first password, which another tool has added.
    EscrowForeign,
    /// A source lists that password with its id, under the name of any machine.
    Import(Index),
    /// That password is imported without its id, under another spelling of its machine's name.
    ImportWithoutId,
    /// An administrator moves the imported copies to the name of any machine.
    Correct(Index),
    MergeImports(Index),
    MoveTo(Index),
    Reinstall,
    Rename,
    /// The agent stops reporting its key ids and its name.
    Withdraw,
    DualControl,
    Lose,
    /// An administrator marks the record that was imported under the machine's name.
    LoseImported,
    /// A new machine gets the name of the lost one, before or after an administrator declares that.
    Replace {
        has_agent: bool,
        is_declared_first: bool,
    },
    /// A backup is restored. The first restore also brings the data of version 3 up to date.
    Restore,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        3 => Just(Event::AddKey),
        2 => Just(Event::EscrowForeign),
        1 => any::<Index>().prop_map(Event::Import),
        1 => Just(Event::ImportWithoutId),
        1 => any::<Index>().prop_map(Event::Correct),
        1 => any::<Index>().prop_map(Event::MergeImports),
        3 => any::<Index>().prop_map(Event::MoveTo),
        2 => Just(Event::Reinstall),
        2 => Just(Event::Rename),
        1 => Just(Event::Withdraw),
        1 => Just(Event::DualControl),
        2 => Just(Event::Lose),
        1 => Just(Event::LoseImported),
        4 => any::<(bool, bool)>().prop_map(|(has_agent, is_declared_first)| Event::Replace {
            has_agent,
            is_declared_first
        }),
        2 => Just(Event::Restore),
    ]
}

#[derive(Default)]
struct Computer {
    /// The number in the machine's name.
    name: u8,
    /// The record of the present installation; `None` if a directory has the machine's keys.
    agent: Option<u8>,
    /// The record that was marked as lost, until a replacement has got the name.
    marked: Option<DeviceId>,
    is_restricted: bool,
    is_lost: bool,
    /// Whether any record of the machine has ever been restricted.
    was_restricted: bool,
    /// A number that all machines have that are connected in any way.
    component: u8,
}

#[derive(Default)]
struct Disk {
    machine: u8,
    /// When the disk came into its machine, which is the date that a source gives its keys there.
    since: Timestamp,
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
    /// The machines that have been stated under a name that is not theirs, by that name.
    misnamed: BTreeSet<(u8, u8)>,
    /// The last number that was used for a machine, a record, a disk or a key.
    serial: u8,
}

fn host(name: u8) -> String {
    format!("host-{name}.corp.example")
}

impl World {
    fn new(version: StateVersion) -> Self {
        let mut rig = Rig::ready().fork_as(version);
        rig.enact(set_policy(0, |policy| {
            policy.dual_control = [group_name("vip")].into();
            policy.requester_hour = 999;
            policy.requester_day = 9999;
            policy.cluster_hour = 9999;
        }));

        let (machines, disks, misnamed) = Default::default();
        let mut world = Self { rig, machines, disks, misnamed, serial: MACHINES };
        for number in 0..DISKS {
            world.add_disk(number % MACHINES);
        }
        for machine in 0..MACHINES {
            world.add_machine(machine, machine, machine % 2 == 0);
        }
        world
    }

    const fn next_number(&mut self) -> u8 {
        self.serial += 1;
        self.serial
    }

    fn is_current(&self) -> bool {
        self.rig.machine.meta().version() == StateVersion::NEWEST
    }

    fn add_disk(&mut self, machine: u8) {
        let number = self.next_number();
        let since = at(self.rig.now);
        self.disks
            .insert(number, Disk { machine, since, passwords: vec![number], ..Disk::default() });
    }

    fn add_machine(&mut self, machine: u8, name: u8, has_agent: bool) {
        let agent = has_agent.then(|| self.next_number());
        self.machines
            .insert(machine, Computer { name, agent, component: machine, ..Computer::default() });
        self.report(machine);
    }

    fn connect(&mut self, machine: u8, other: u8) {
        let [old, new] = [machine, other].map(|number| self.machines[&number].component);
        for computer in self.machines.values_mut().filter(|computer| computer.component == old) {
            computer.component = new;
        }
    }

    /// Returns the name of the selected machine, and connects `machine` with all that have had it.
    fn any_name(&mut self, machine: u8, selected: Index) -> u8 {
        let name = self.machines.values().nth(selected.index(self.machines.len())).unwrap().name;
        self.misnamed.insert((name, machine));
        self.connect_misnamed(name);
        name
    }

    fn connect_misnamed(&mut self, name: u8) {
        let namesakes = self.machines.iter().filter(|(_, computer)| computer.name == name);
        for namesake in namesakes.map(|(number, _)| *number).collect::<Vec<_>>() {
            for (_, machine) in self.misnamed.clone().range((name, 0)..=(name, u8::MAX)) {
                self.connect(*machine, namesake);
            }
        }
    }

    /// Returns the record that a source's keys of a machine are stored under.
    fn imported_record(&self, machine: u8) -> Option<Device> {
        let host = host(self.machines[&machine].name);
        let disks = self.disks.values().filter(|disk| disk.machine == machine);
        let time = disks.map(|disk| disk.since).max()?;

        let stated = DeviceId::of_name(&host);
        let is_stored = query::device(self.rig.store(), stated).unwrap().is_some();
        let route = query::route_import(
            self.rig.store(),
            stated,
            (stated, is_stored),
            &name(&host),
            time,
            None,
        );
        query::device(self.rig.store(), route.unwrap().record).unwrap()
    }

    /// Returns the record on which an administrator sets a machine's restrictions.
    fn main_record(&self, machine: u8) -> Option<DeviceId> {
        let imported = || self.imported_record(machine).map(|record| record.id);
        self.machines[&machine].agent.map(device).or_else(imported)
    }

    /// Imports a password of a disk, as the servers do for a source that lists it under `host`.
    fn list(&mut self, disk_number: u8, password: u8, host: &str, source_volume: Option<VolumeId>) {
        let is_current = self.is_current();
        let disk = self.disks.get_mut(&disk_number).unwrap();
        let key = ImportedKey { source_volume, created: disk.since, ..key_named(host, password) };

        // A server compares no import with a foreign copy, which any device can escrow.
        let is_stored =
            disk.copies.iter().any(|(id, version)| *id == password && !version.is_foreign());
        if !is_stored {
            import(&mut self.rig, key);
            disk.copies.insert((password, KeyVersion::IMPORTED));
        } else if is_current {
            add_holder(&mut self.rig, &key);
        }
    }

    /// Lets a machine's agent report, or else a sync read its keys from the directory.
    fn report(&mut self, machine: u8) {
        let Computer { name: number, agent: record, .. } = self.machines[&machine];
        let attached = self.disks.iter().filter(|(_, disk)| disk.machine == machine);
        let attached: Vec<_> = attached.map(|(id, disk)| (*id, disk.passwords.clone())).collect();

        let Some(record) = record else {
            for (disk, passwords) in attached {
                for password in passwords {
                    self.list(disk, password, &host(number), Some(volume(disk)));
                }
            }
            return;
        };

        let volumes = attached.iter().map(|(disk, keys)| data_disk(*disk, keys)).collect();
        let report =
            ReportCompliance { host_name: name(&host(number)), ..report_of(record, volumes) };
        self.rig.accept(agent(record), CommandBody::ReportCompliance(report));
    }

    /// Returns true if more than a name connects each key of a disk with its machine.
    fn has_ids(&self, disk: u8) -> bool {
        self.disks[&disk].copies.iter().all(|(key_id, _)| *key_id < DERIVED)
    }

    fn apply(&mut self, selected: Index, event: Event) {
        self.rig.now += 2 * DAY_MS;
        let disk = *self.disks.keys().nth(selected.index(self.disks.len())).unwrap();
        let machine = self.disks[&disk].machine;
        let Computer { name, agent, is_lost, .. } = self.machines[&machine];

        match (event, agent) {
            (Event::Restore, _) => self.restore(),
            (Event::Import(named), _) => {
                let name = self.any_name(machine, named);
                self.list(disk, disk, &host(name), None);
            }
            (Event::ImportWithoutId, _) => {
                self.list(disk, disk + DERIVED, &format!("HOST-{name}"), None);
            }
            (Event::Correct(named), _) => {
                let name = self.any_name(machine, named);
                let copies = self.disks[&disk].copies.iter();
                for (key_id, _) in copies.filter(|copy| copy.1 == KeyVersion::IMPORTED) {
                    let key = ImportedKey { created: at(0), ..key_named(&host(name), *key_id) };
                    correct(&mut self.rig, &key);
                }
            }
            (Event::Replace { has_agent, is_declared_first }, _) => {
                self.replace(machine, has_agent, is_declared_first);
            }
            _ if is_lost => {}
            (Event::AddKey, _) => self.add_key(disk),
            (Event::MoveTo(target), _) => self.move_disk(disk, target),
            (Event::Rename, _) => self.rename(machine),
            (Event::DualControl | Event::Lose | Event::LoseImported, _) => {
                self.restrict(machine, event)
            }
            (_, None) => {}
            (Event::EscrowForeign, Some(record)) => {
                let version = self.rig.escrow(foreign_copy(record, disk, disk)).version;
                self.disks.get_mut(&disk).unwrap().copies.insert((disk, version));
            }
            (Event::MergeImports(named), Some(record)) => {
                let old = DeviceId::of_name(&host(self.any_name(machine, named)));
                if self.is_free_import(old) {
                    let merge =
                        CommandBody::MergeDevice { old, new: device(record), automatic: true };
                    self.rig.run(operator(ROOT), merge);
                }
            }
            (Event::Reinstall, Some(record)) => {
                self.rig.enact(mark(record, Transition::Retire));
                let agent = Some(self.next_number());
                let computer = self.machines.get_mut(&machine).unwrap();
                (computer.agent, computer.is_restricted) = (agent, false);
                self.report(machine);
            }
            (Event::Withdraw, Some(record)) => {
                report(&mut self.rig, record, vec![data_disk(disk, &[])]);
            }
        }
    }

    /// Returns true if an imported record exists, and is neither merged nor lost. A lost record that
    /// is merged with another machine's would deny the agent of that machine.
    fn is_free_import(&self, id: DeviceId) -> bool {
        let record = query::device(self.rig.store(), id).unwrap();
        record.is_some_and(|record| record.merged_into.is_none() && record.lost.is_none())
    }

    fn add_key(&mut self, disk_number: u8) {
        let password = self.next_number();
        let disk = self.disks.get_mut(&disk_number).unwrap();
        disk.passwords.push(password);

        if let Some(agent) = self.machines[&disk.machine].agent {
            let current =
                record(&self.rig, agent).volume(volume(disk_number)).unwrap().key_version();
            let receipt =
                self.rig.escrow(escrow_of(agent, disk_number, password, current.get(), 1));
            disk.copies.insert((password, receipt.version));
        }
        self.report(self.disks[&disk_number].machine);
    }

    fn move_disk(&mut self, disk: u8, target: Index) {
        let machine = self.disks[&disk].machine;
        let (&target, computer) =
            self.machines.iter().nth(target.index(self.machines.len())).unwrap();

        // Version 3 does not notice that a directory lists a stored key under another computer.
        let is_noticed = computer.agent.is_some() || self.is_current();

        // A disk that was once stated under a reused name stays the earlier machine's.
        let is_reused =
            self.machines.values().filter(|other| other.name == computer.name).count() > 1;
        let is_ambiguous = is_reused
            && computer.agent.is_none()
            && self.misnamed.iter().any(|(name, _)| *name == computer.name);
        if is_noticed && !is_ambiguous && self.has_ids(disk) && !computer.is_lost {
            let moved = self.disks.get_mut(&disk).unwrap();
            (moved.machine, moved.since) = (target, at(self.rig.now));
            self.connect(machine, target);
            self.report(machine);
            self.report(target);
        }
    }

    fn rename(&mut self, machine: u8) {
        let mut disks = self.disks.iter().filter(|(_, disk)| disk.machine == machine);
        let computer = &self.machines[&machine];

        // A directory's computer gets another record, which has none of the old one's groups.
        let is_noticed = computer.agent.is_some() || self.is_current();
        if is_noticed && disks.all(|(number, _)| self.has_ids(*number)) {
            let name = self.next_number();
            let computer = self.machines.get_mut(&machine).unwrap();
            computer.name = name;
            computer.is_restricted &= computer.agent.is_some();
            self.report(machine);
        }
    }

    fn restrict(&mut self, machine: u8, event: Event) {
        let record = match event {
            Event::LoseImported => self.imported_record(machine).map(|record| record.id),
            _ => self.main_record(machine),
        };
        let Some(device) = record.filter(|id| !id.is_name_derived() || self.is_free_import(*id))
        else {
            return;
        };

        let is_lost = !matches!(event, Event::DualControl);
        let dual_control = CommandBody::AddToGroup { device, group: group_name("vip") };
        self.rig.enact(if is_lost { lose(device) } else { dual_control });

        let computer = self.machines.get_mut(&machine).unwrap();
        (computer.is_restricted, computer.was_restricted) = (true, true);
        (computer.is_lost, computer.marked) = (is_lost, is_lost.then_some(device));
    }

    fn replace(&mut self, lost: u8, has_agent: bool, is_declared_first: bool) {
        let is_current = self.is_current();
        let computer = self.machines.get_mut(&lost).unwrap();
        let Some(device) = computer.marked.take_if(|_| is_current) else { return };
        let name = computer.name;

        // An agent that has withdrawn its name cannot stand for that name.
        let record = query::device(self.rig.store(), device).unwrap().unwrap();
        if record.host_name.as_str() != host(name) {
            return;
        }

        let declare = CommandBody::ReuseName { device, since: None };
        if is_declared_first {
            self.rig.enact(declare.clone());
        }
        let machine = self.next_number();
        self.add_disk(machine);
        self.add_machine(machine, name, has_agent);
        self.rig.enact(declare);
        self.connect_misnamed(name);
    }

    fn restore(&mut self) {
        let before = self.request_all();
        self.rig = self.rig.fork().migrated();

        let after = self.request_all();
        assert!(before.is_subset(&after), "the restore has freed {:?}", &before - &after);
        for machine in self.machines.keys().copied().collect::<Vec<_>>() {
            if self.machines[&machine].agent.is_none() {
                self.report(machine);
            }
        }
    }

    /// Requests every stored copy of every password, and returns those that need an approval.
    fn request_all(&mut self) -> BTreeSet<(u8, KeyVersion)> {
        let mut refused = BTreeSet::new();
        for disk in self.disks.values_mut() {
            for &(key_id, version) in &disk.copies {
                let applied = self.rig.run(operator(ADA), disclose_of(key_id, version.get(), None));
                if applied.outcome.is_ok() {
                    disk.disclosures.insert(applied.audit.sequence);
                } else {
                    assert_eq!(applied.outcome, Err(Rejection::ApprovalRequired), "key {key_id}");
                    refused.insert((key_id, version));
                }
            }
        }
        refused
    }

    fn check_disclosures(&mut self) {
        let refused = self.request_all();
        for disk in self.disks.values() {
            let own = &self.machines[&disk.machine];
            let mut connected =
                self.machines.values().filter(|other| other.component == own.component);

            if own.is_restricted {
                assert!(disk.copies.is_subset(&refused), "free: {:?}", &disk.copies - &refused);
            } else if !connected.any(|other| other.was_restricted) {
                assert!(disk.copies.is_disjoint(&refused), "restricted: {:?}", disk.copies);
            }
        }
    }

    fn check_evidence(&self) {
        for disk in self.disks.values() {
            let evidence = evidence(&self.rig, self.main_record(disk.machine).unwrap());
            assert!(disk.disclosures.is_subset(&evidence.disclosures.into_keys().collect()));
        }
    }
}

proptest! {
    #![proptest_config(property_config(64))]

    #[test]
    fn keys_need_an_approval_if_their_machine_is_restricted_and_never_without_a_connection(
        version in prop::sample::select(vec![StateVersion::THIRD, StateVersion::NEWEST]),
        events in prop::collection::vec((any::<Index>(), event()), 1..30),
    ) {
        let mut world = World::new(version);
        for (disk, event) in events {
            world.apply(disk, event);
            world.check_disclosures();
        }
        world.restore();
        world.check_evidence();
    }
}
