//! Tests of the keys of exact clones.

use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;

/// Clones of device 1. Key `p` has version `p`, and each clone's run has the clone's number.
struct Clones {
    rig: Rig,
    /// The key on each clone's disk.
    keys: Vec<u8>,
    newest: u8,
}

impl Clones {
    fn new(count: usize) -> Self {
        let mut rig = Rig::ready();
        rig.escrow(escrow_of(1, 1, 1, 0, 1));
        Self { rig, keys: vec![1; count], newest: 1 }
    }

    /// Sends the report of a clone. Returns true if the response makes its agent rotate.
    fn report(&mut self, clone: usize) -> bool {
        let key_number = self.keys[clone];
        let key = VerifiedKey {
            protector: protector(key_number),
            version: version(key_number.into()),
            at: at(5),
        };
        let volume = VolumeCompliance {
            recovery_keys: [key.protector].into(),
            verified_key: Some(key),
            ..compliance(1, EncryptionState::Encrypted)
        };
        let report = ReportCompliance { run: Some(clone as u64 + 1), ..report_of(1, vec![volume]) };

        let response = self.rig.accept(agent(1), CommandBody::ReportCompliance(report));
        let Accepted::Reported { rotation_due, newest, .. } = response else { panic!() };
        !rotation_due.is_empty() || newest[0].1.unwrap().protector != key.protector
    }

    fn rotate(&mut self, clone: usize) {
        self.rig.escrow(escrow_of(1, 1, self.newest + 1, self.newest.into(), 1));
        self.newest += 1;
        self.keys[clone] = self.newest;
        self.report(clone);
    }

    fn run(&mut self, clone: usize) {
        if self.report(clone) {
            self.rotate(clone);
        }
    }

    fn is_verified(&self, key_number: u8) -> bool {
        let key =
            query::key(self.rig.store(), protector(key_number), KeyVersion::NONE).unwrap().unwrap();
        matches!(key.summary.status, KeyStatus::Verified(_))
    }

    fn verified(&self) -> Vec<u8> {
        (1..=self.newest).filter(|key_number| self.is_verified(*key_number)).collect()
    }
}

#[test]
fn each_clone_keeps_a_verified_key_until_the_conflict_ends() {
    let mut clones = Clones::new(3);
    // The third clone is switched off before the conflict is detected.
    clones.rotate(2);
    for clone in [0, 1].repeat(3) {
        clones.run(clone);
    }
    let mut keys = clones.keys.clone();
    keys.sort_unstable();

    clones.rig.disclose(clones.newest, 0);
    for clone in [0, 1, 1, 0] {
        assert!(!clones.report(clone));
        assert_eq!(clones.verified(), keys);
    }

    clones.rig.now += 7 * DAY_MS;
    assert!(clones.report(0), "the disclosed key is still due");

    clones.rotate(0);
    assert_eq!(clones.verified(), [clones.newest]);
    let device = query::device(clones.rig.store(), device(1)).unwrap().unwrap();
    assert_eq!(device.volumes[0].run_keys, []);
}

#[test]
fn the_keys_of_seventeen_clones_are_offered() {
    let mut clones = Clones::new(20);

    for clone in 0..20 {
        clones.rotate(clone);
    }
    for clone in [0, 1].repeat(3) {
        clones.run(clone);
    }

    assert_eq!(clones.verified().len(), 17);
}

#[test]
fn disclosure_covers_the_keys_of_the_clone_that_has_the_requested_key() {
    let mut rig = Rig::ready();
    // Each clone has the version of its number of both volumes, with the key id
    // `10 * volume + clone`.
    for (volume_number, clone) in [(1, 1), (2, 1), (1, 2), (2, 2)] {
        rig.escrow(escrow_of(
            1,
            volume_number,
            10 * volume_number + clone,
            u32::from(clone) - 1,
            1,
        ));
    }

    for clone in [1, 2].repeat(3) {
        let volume = |volume_number: u8| VolumeCompliance {
            boot_order: volume_number.into(),
            ..verified(volume_number, 10 * volume_number + clone, clone.into(), 5)
        };
        let report = report_of(1, vec![volume(1), volume(2)]);
        let report = ReportCompliance { run: Some(clone.into()), ..report };
        rig.accept(agent(1), CommandBody::ReportCompliance(report));
    }

    rig.disclose(11, 0);

    let is_disclosed = |key_number| {
        let key =
            query::key(rig.store(), protector(key_number), KeyVersion::NONE).unwrap().unwrap();
        key.summary.disclosed_at.is_some()
    };
    assert_eq!([11, 21, 12, 22].map(is_disclosed), [true, true, false, false]);
}

#[test]
fn many_clones_are_detected_and_their_runs_are_forgotten_after_four_hours() {
    let mut clones = Clones::new(12);
    let record = |clones: &Clones| query::device(clones.rig.store(), device(1)).unwrap().unwrap();

    for clone in (0..12).cycle().take(36) {
        clones.report(clone);
    }
    assert!(record(&clones).id_conflict_at.is_some());

    for (later_ms, runs) in [(0, 8), (4 * 3_600_000, 8), (1, 1)] {
        clones.rig.now += later_ms;
        clones.report(0);
        assert_eq!(record(&clones).runs.len(), runs);
    }
}
