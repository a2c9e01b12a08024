//! Tests of the audit log's hash chain, as an external verifier checks it.

use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;

fn chain() -> (Vec<AuditRecord>, AuditPosition) {
    let mut rig = Rig::ready();
    for expected in 0..6 {
        rig.escrow(escrow_of(1, 1, 1, expected, u8::try_from(expected).unwrap()));
    }

    let records = query::audit_records(rig.store(), 0, u64::MAX, 100).unwrap();
    (records, rig.machine.meta().audit)
}

#[test]
fn the_chain_is_dense_from_1_and_leads_to_the_head() {
    let (records, head) = chain();

    assert_eq!(records[0].sequence, 1);
    assert_eq!(records[0].previous_hash, [0; 32]);
    assert_eq!(verify_chain(AuditPosition::default(), &records), Ok(head));
    assert_eq!(verify_chain(records[3].head(), &records[4..]), Ok(head));
}

#[test]
fn first_record_since_a_time_is_found() {
    let mut rig = Rig::ready();
    for expected in 0..6 {
        rig.now += u64::from(expected % 3) * 1000;
        rig.escrow(escrow_of(1, 1, 1, expected, u8::try_from(expected).unwrap()));
    }

    let records = query::audit_records(rig.store(), 0, u64::MAX, 100).unwrap();
    let times: Vec<_> = records.iter().map(|record| record.time).collect();
    let last = rig.machine.meta().audit.sequence;

    for time in times.iter().flat_map(|time| [*time, at(time.as_millis() + 1)]).chain([at(0)]) {
        let expected = times.iter().filter(|other| **other < time).count() as u64 + 1;
        let start = query::audit_span(rig.store(), time..at(u64::MAX), last).unwrap().start;
        assert_eq!(start, expected, "{time}");
    }
}

#[test]
fn modified_record_fails_at_the_next_record_or_at_its_known_hash() {
    let (good, head) = chain();
    let hashes: Vec<_> = good.iter().map(AuditRecord::hash).collect();

    for index in 0..good.len() {
        let mut bad = good.clone();
        bad[index].version = version(77);

        match verify_chain(AuditPosition::default(), &bad) {
            Err(error) => assert_eq!(error.sequence, bad[index].sequence + 1),
            Ok(other) => assert!(index + 1 == good.len() && other != head),
        }

        let before = verify_chain(AuditPosition::default(), &bad[..index]).unwrap();
        let error = verify_hashed_record(before, at(0), &bad[index], hashes[index]).unwrap_err();
        assert_eq!((error.sequence, error.fault), (bad[index].sequence, ChainFault::KnownHash));
    }
}

#[test]
fn missing_duplicated_moved_or_backdated_record_is_reported() {
    let (good, _) = chain();
    let check = |bad: &[AuditRecord]| verify_chain(AuditPosition::default(), bad).unwrap_err();

    let mut bad = good.clone();
    bad.remove(4);
    let error = ChainError { sequence: 5, fault: ChainFault::Sequence(6) };
    assert_eq!(check(&bad), error);

    let mut bad = good.clone();
    bad.insert(4, good[3].clone());
    assert_eq!(check(&bad), ChainError { sequence: 5, fault: ChainFault::Sequence(4) });

    let mut bad = good.clone();
    bad.swap(4, 5);
    assert_eq!(check(&bad), error);

    let mut bad = good;
    bad[4].time = at(1);
    assert_eq!(check(&bad), ChainError { sequence: 5, fault: ChainFault::Time });
}

#[test]
fn backdated_record_with_a_matching_hash_is_reported() {
    let (mut records, _) = chain();
    let head = records[3].head();
    let time = records[3].time;
    let verify = |record: &AuditRecord| verify_hashed_record(head, time, record, record.hash());

    assert_eq!(verify(&records[4]), Ok(records[4].head()));

    records[4].time = at(1);
    assert_eq!(verify(&records[4]), Err(ChainError { sequence: 5, fault: ChainFault::Time }));
}
