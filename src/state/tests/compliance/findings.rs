//! Tests of findings and volume keys. The tests of `holdfast-report` check the resulting verdicts.

use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;

fn report(device_number: u8, volumes: Vec<VolumeCompliance>) -> CommandBody {
    CommandBody::ReportCompliance(report_of(device_number, volumes))
}

fn dismiss(device_number: u8, volume_number: Option<u8>) -> CommandBody {
    CommandBody::DismissFindings {
        device: device(device_number),
        volume: volume_number.map(volume),
        reason: name("INC-3"),
    }
}

fn findings(rig: &Rig, device_number: u8) -> Vec<FindingRecord> {
    query::device(rig.store(), device(device_number)).unwrap().unwrap().volumes.remove(0).findings
}

#[test]
fn a_volume_key_on_16_machines_is_shared_until_that_is_dismissed() {
    let mut rig = Rig::ready();
    for device_number in 1..=16 {
        let system = VolumeCompliance {
            kind: VolumeKind::OperatingSystem,
            volume_key_hash: 7,
            ..compliance(device_number, EncryptionState::Encrypted)
        };
        rig.accept(agent(device_number), report(device_number, vec![system]));
        assert_eq!(findings(&rig, 1).len(), usize::from(device_number == 16));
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
        let method = UnlockMethod::ExposedKey;
        let name = Text::default();
        let mut volume = compliance(1, EncryptionState::Encrypted);
        volume.findings.push(Finding { id, method, name, is_remembered: false });

        rig.accept(agent(1), report(1, vec![volume]));
        assert_eq!(findings(&rig, 1).len() as u64, if id <= 16 { id } else { 1 });
    }
}

#[test]
fn index_of_volume_keys_stays_as_small_as_the_record_of_the_device() {
    let mut rig = Rig::ready();
    for number in 1..=200 {
        let data = compliance(number, EncryptionState::Encrypted);
        let data = VolumeCompliance { volume_key_hash: number.into(), ..data };
        rig.accept(agent(1), report(1, vec![data]));
    }

    let volumes = query::device(rig.store(), device(1)).unwrap().unwrap().volumes;
    let entries = rig.store().scan(Table::VolumeKeys, &[], &[], 200).unwrap();
    assert_eq!([volumes.len(), entries.len()], [limits::MAX_DEVICE_VOLUMES; 2]);
}
