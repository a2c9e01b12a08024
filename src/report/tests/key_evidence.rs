//! Tests of the evidence that the servers have a working key, which may be another device's.

use holdfast_core::domain::ComplianceStatus::{Compliant, NoRecoveryKey, Unknown};
use holdfast_core::domain::*;

use crate::Fleet;
use holdfast_state::testing::*;
use holdfast_state::*;

/// A state machine with a report table that follows its changes of devices.
struct Site {
    rig: Rig,
    fleet: Fleet,
}

impl Site {
    /// Returns a site in which devices 1 and 2 have escrowed and verified keys 1 and 2 of their
    /// volumes 1 and 2.
    fn new() -> Self {
        let mut rig = Rig::ready();
        let text = PolicyText::new("[all]\nencrypt_fixed_data = \"required\"".to_owned()).unwrap();
        let set = SetCompliancePolicy::new(0, text).unwrap();
        rig.accept(operator(ROOT), CommandBody::SetCompliancePolicy(set));

        let fleet = Fleet::read(rig.store(), at(rig.now)).unwrap();
        let mut site = Self { rig, fleet };
        for d in [1, 2] {
            site.rig.escrow(escrow_of(d, d, d, 0, d));
            site.report(d, vec![verified(d, d, 1, site.rig.now)]);
        }

        site
    }

    fn report(&mut self, d: u8, volumes: Vec<VolumeCompliance>) {
        self.rig.now += 1;
        self.rig.accept(agent(d), CommandBody::ReportCompliance(report_of(d, volumes)));

        let store = self.rig.store();
        let key = device(d).as_bytes().to_vec();
        let value = store.get(Table::Devices, &key).unwrap();
        let change = ChangedRecord { table: Table::Devices, key: key.into(), value };
        self.fleet.apply_changes(store, &[change], at(self.rig.now)).unwrap();
        self.rig.now += 1;
    }

    /// Lets device 2 report its own volume, and the locked volume `v` with key `p` in its header.
    fn report_locked(&mut self, v: u8, p: u8) {
        let locked = VolumeCompliance { verified_key: None, ..verified(v, p, 1, 0) };
        self.report(2, vec![verified(2, 2, 1, self.rig.now), locked]);
    }

    /// Returns the status of a device, on which the query and the report table must agree.
    fn status(&self, d: u8) -> ComplianceStatus {
        let store = self.rig.store();
        let known = query::device(store, device(d)).unwrap().unwrap();
        let (_, policy) = query::compliance_policy(store).unwrap();
        let judged = query::verdict(store, &known, &policy, &Default::default(), at(self.rig.now));

        assert_eq!(self.fleet.mark(device(d)).unwrap().status, judged.unwrap().verdict.status);
        self.fleet.mark(device(d)).unwrap().status
    }
}

#[test]
fn verification_is_evidence_for_45_days() {
    let mut site = Site::new();
    let verified_at = site.rig.now;

    for (days, status) in [(44, Compliant), (45, Unknown)] {
        site.rig.now = verified_at + days * DAY_MS;
        site.report(1, vec![verified(1, 1, 1, verified_at)]);
        assert_eq!([site.status(1), site.status(2)], [status, Unknown], "device 2 is silent");
    }
}

#[test]
fn key_of_another_system_counts_while_that_system_verifies_it() {
    let mut site = Site::new();
    site.report_locked(1, 1);
    site.report(1, vec![verified(1, 1, 1, site.rig.now)]);
    assert_eq!([site.status(1), site.status(2)], [Compliant, Compliant]);

    // The other system replaces its key while device 2 is switched off.
    site.rig.escrow(escrow_of(1, 1, 3, 1, 3));
    site.report(1, vec![verified(1, 3, 2, site.rig.now)]);
    assert_eq!(site.status(2), Compliant);

    site.report_locked(1, 1);
    assert_eq!(site.status(2), Unknown, "a copy of the disk has the replaced key");

    site.report_locked(1, 3);
    site.report(1, vec![verified(1, 3, 2, site.rig.now)]);
    assert_eq!(site.status(2), Compliant);

    site.rig.now += MAX_UNVERIFIED_DAYS * DAY_MS;
    site.report_locked(1, 3);
    assert_eq!(site.status(2), Unknown);

    site.report(1, vec![verified(1, 3, 2, site.rig.now)]);
    assert_eq!(site.status(2), Compliant, "without another report of device 2");
}

#[test]
fn claim_of_a_key_is_no_evidence() {
    let mut site = Site::new();
    site.report_locked(9, 9);
    assert_eq!(site.status(2), NoRecoveryKey, "the servers do not have the key");

    site.report(2, vec![verified(9, 1, 1, site.rig.now)]);
    assert_eq!(site.status(2), NoRecoveryKey, "the key belongs to another volume");
}

#[test]
fn escrow_does_not_make_an_old_report_recent() {
    let mut site = Site::new();
    site.rig.now += 35 * DAY_MS;
    site.rig.escrow(Escrow { volume_kind: VolumeKind::RemovableData, ..escrow_of(1, 9, 9, 0, 9) });
    site.fleet = Fleet::read(site.rig.store(), at(site.rig.now)).unwrap();

    assert_eq!(site.status(1), Unknown);
}

#[test]
fn claim_of_another_device_does_not_change_the_evidence_for_a_loss() {
    let mut rig = Rig::ready();
    let now = rig.now;
    let system =
        |p| VolumeCompliance { kind: VolumeKind::OperatingSystem, ..verified(1, p, 1, now) };
    for d in [1, 2] {
        rig.escrow(escrow_of(d, 1, d, 0, d));
        rig.accept(agent(d), CommandBody::ReportCompliance(report_of(d, vec![system(d)])));
    }

    rig.now += 100 * DAY_MS;
    let facts = query::device_evidence(rig.store(), device(1)).unwrap().unwrap();

    assert_eq!(facts.device.volumes[0].moved_to, Some(device(2)));
    assert_eq!(facts.last_verdict.verdict.status, Compliant);
}
