//! Tests of reports that list the keys of other devices.

use holdfast_core::domain::*;

use crate::testing::*;
use crate::tests::enrolment::{expect_enrolled, issued_certificate};
use crate::*;

const SYSTEM: VolumeKind = VolumeKind::OperatingSystem;
const DATA: VolumeKind = VolumeKind::FixedData;

/// A state machine, and the number of the last request.
struct Site {
    rig: Rig,
    requests: u64,
}

/// Returns volume `v`, whose header lists key `v`.
fn attached(v: u8, kind: VolumeKind) -> VolumeCompliance {
    VolumeCompliance { kind, ..compliance(v, EncryptionState::Encrypted) }
}

fn verified(v: u8, kind: VolumeKind) -> VolumeCompliance {
    let key = VerifiedKey { protector: protector(v), version: version(1), at: at(5) };
    VolumeCompliance { verified_key: Some(key), ..attached(v, kind) }
}

impl Site {
    /// Creates device 1, which has verified keys for system volume 1 and data
    /// volume 2.
    fn new() -> Self {
        let mut site = Self { rig: Rig::ready(), requests: 1000 };
        site.rig.accept(operator(ROOT), agent_ca(1, 0xca));
        site.rig.accept(operator(ROOT), issue_for(1, group("berlin", 999)));
        site.enrol(1, 0x11);

        for (v, volume_kind) in [(1, SYSTEM), (2, DATA)] {
            let escrow = Escrow { volume_kind, ..escrow_of(1, v, v, 0, v) };
            site.send(1, 0x11, CommandBody::Escrow(escrow));
        }

        site.report(1, 0x11, vec![verified(1, SYSTEM), verified(2, DATA)]);
        site
    }

    /// Enrols a device. Those with odd numbers are on one computer.
    fn enrol(&mut self, device_number: u8, certificate: u8) {
        expect_enrolled(
            self.rig
                .run(node(1), enrol_on(firmware(device_number % 2), 1, device_number, certificate)),
        );
    }

    fn send(&mut self, device_number: u8, certificate: u8, body: CommandBody) -> Accepted {
        self.requests += 1;
        self.rig
            .send_with(agent(device_number), issued_certificate(certificate), self.requests, body)
            .outcome
            .unwrap()
    }

    /// Sends a report, and returns the numbers of the keys that are in use and replaceable.
    fn report(
        &mut self,
        device_number: u8,
        certificate: u8,
        volumes: Vec<VolumeCompliance>,
    ) -> [Vec<u8>; 2] {
        let response = self.send(
            device_number,
            certificate,
            CommandBody::ReportCompliance(report_of(device_number, volumes)),
        );

        let Accepted::Reported { in_use, replaceable, .. } = response else { panic!() };
        [in_use, replaceable].map(|ids| (0..9).filter(|p| ids.contains(&protector(*p))).collect())
    }

    fn key(&self, key_number: u8) -> KeySummary {
        query::key(self.rig.store(), protector(key_number), KeyVersion::NONE)
            .unwrap()
            .unwrap()
            .summary
    }

    fn record(&self, device_number: u8) -> Device {
        query::device(self.rig.store(), device(device_number)).unwrap().unwrap()
    }
}

#[test]
fn attached_disk_changes_nothing_about_its_key_until_the_key_is_removed() {
    let mut site = Site::new();
    let before = (site.record(1), site.key(1));
    site.enrol(2, 0x22);

    let disks = || vec![attached(1, DATA), attached(2, DATA), attached(7, DATA)];
    assert_eq!(site.report(2, 0x22, disks()), [vec![1, 2], vec![]], "key 7 is unknown");
    assert_eq!((site.record(1), site.key(1)), before);
    assert!(site.record(2).volumes.iter().all(|volume| volume.key.is_none()));

    let elsewhere = VolumeCompliance { volume: volume(8), ..attached(1, DATA) };
    assert_eq!(site.report(2, 0x22, vec![elsewhere]), [Vec::<u8>::new(), vec![]]);

    let replaced = VolumeCompliance { recovery_keys: [protector(8)].into(), ..attached(2, DATA) };
    site.report(2, 0x22, vec![replaced]);
    assert_eq!([1, 2].map(|p| site.key(p).volume_moved), [false, true]);
}

#[test]
fn keys_of_a_retired_or_merged_device_are_replaceable() {
    let reason = name("sold");
    let retire = StateChange { device: device(1), transition: Transition::Retire, reason };
    let merge = CommandBody::MergeDevice { old: device(1), new: device(2), automatic: false };
    for change in [CommandBody::ChangeDeviceState(retire), merge] {
        let mut site = Site::new();
        site.enrol(2, 0x22);
        assert_eq!(site.report(2, 0x22, vec![attached(2, DATA)]), [vec![2], vec![]]);

        site.rig.accept(operator(ROOT), change);
        assert_eq!(site.report(2, 0x22, vec![attached(2, DATA)]), [vec![], vec![2]]);
    }
}

#[test]
fn reinstallation_may_replace_keys_unless_the_earlier_system_exists() {
    let mut site = Site::new();
    assert_eq!(site.report(1, 0x11, vec![attached(2, DATA)]), [vec![], vec![2]], "its own key");

    site.enrol(3, 0x22);
    let both = |kind| vec![attached(1, kind), attached(2, DATA)];
    assert_eq!(site.report(3, 0x22, both(DATA)), [vec![1, 2], vec![]]);
    assert_eq!(site.report(3, 0x22, both(SYSTEM)), [vec![], vec![1, 2]]);
    assert_eq!(site.report(3, 0x22, vec![attached(2, DATA)]), [vec![], vec![2]]);

    site.rig.now += 1;
    site.report(1, 0x11, Vec::new());
    assert_eq!(site.report(3, 0x22, vec![attached(2, DATA)]), [vec![2], vec![]]);
}
