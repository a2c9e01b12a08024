//! Tests of the dropping of archived audit records.

use query::ArchiveBlocker;

use super::*;

/// Returns a state machine whose records so far have just outlived their retention period.
fn rig_with_old_records() -> Rig {
    let mut rig = rig_with_keys();
    rig.enact(set("retention.audit_days", "90"));
    rig.now += 90 * DAY_MS;
    rig
}

fn drop_up_to(rig: &Rig, last: u64, feeds: &[Destination]) -> AuditArchive {
    AuditArchive {
        first: rig.machine.meta().audit_start().sequence + 1,
        last: query::audit_records(rig.store(), last, last, 1).unwrap()[0].head(),
        file: stored_file("archive", last),
        feeds: feeds.iter().copied().collect(),
    }
}

fn refuse(rig: &mut Rig, archive: AuditArchive) {
    let refused = rig.refuse(node(1), CommandBody::Retention(RetentionStep::DropAudit(archive)));
    assert_eq!(refused, Rejection::ArchiveNotDroppable);
}

#[test]
fn only_an_old_prefix_with_the_right_hash_is_dropped_and_the_rest_verifies() {
    let mut rig = rig_with_old_records();
    let old = rig.machine.meta().audit.sequence;
    rig.find(FindQuery::Protector(protector(2)));
    let archive = drop_up_to(&rig, old, &[]);

    let too_young = drop_up_to(&rig, old + 1, &[]);
    refuse(&mut rig, too_young);
    refuse(&mut rig, AuditArchive { first: 2, ..archive.clone() });
    let forged = AuditPosition { sequence: old, hash: [1; 32] };
    refuse(&mut rig, AuditArchive { last: forged, ..archive.clone() });

    for expected in [CHANGED, UNCHANGED] {
        assert_eq!(step(&mut rig, RetentionStep::DropAudit(archive.clone())), expected);
    }
    assert_eq!(
        rig.last_audit().details.to_string(),
        format!("from record 1 to record {old}, file archive")
    );

    let meta = rig.machine.meta();
    let rest = query::audit_records(rig.store(), 1, u64::MAX, 99).unwrap();
    assert_eq!((meta.audit_start(), rest[0].sequence), (archive.last, old + 1));
    assert_eq!(verify_chain(meta.audit_start(), &rest).unwrap(), meta.audit);
    assert_eq!(query::audit_records(rig.store(), 2, old, 99).unwrap(), []);

    let first = query::audit_span(rig.store(), at(1)..at(u64::MAX), meta.audit.sequence);
    let first = first.map(|span| span.start);
    assert_eq!(first.unwrap(), old + 1);

    assert_eq!(Digest::recount(rig.store().records()), meta.record_totals());
    rig.disclose(2, 0);
}

#[test]
fn dropping_stops_at_an_undelivered_record_a_hold_and_the_limit() {
    let mut rig = rig_with_old_records();
    let prefix = |rig: &Rig, feeds: &[Destination]| {
        let feeds = feeds.iter().copied().collect();
        let droppable = query::droppable_prefix(rig.store(), &feeds, at(rig.now)).unwrap();
        (droppable.records.len(), droppable.blocker)
    };

    let syslog = [Destination::Syslog];
    rig.accept(node(1), CommandBody::NoteForwarded(Forwarded { syslog: 3, ..Default::default() }));
    assert_eq!(prefix(&rig, &syslog), (3, Some(ArchiveBlocker::Feed(Destination::Syslog))));
    let undelivered = drop_up_to(&rig, 4, &syslog);
    refuse(&mut rig, undelivered);

    // Record 8 is the escrow of device 2.
    rig.accept(operator(ROOT), mark(2, Transition::PlaceHold));
    assert_eq!(prefix(&rig, &[]), (7, Some(ArchiveBlocker::Hold(device(2)))));
    let under_hold = drop_up_to(&rig, 8, &[]);
    refuse(&mut rig, under_hold);

    rig.enact(mark(2, Transition::LiftHold));
    let read = (operator(ODO), CommandBody::AuditRead { details: note("all") });
    rig.batch(vec![read; limits::MAX_ARCHIVED_RECORDS]);
    rig.now += 90 * DAY_MS;
    assert_eq!(prefix(&rig, &[]), (limits::MAX_ARCHIVED_RECORDS, None));

    rig.accept(operator(ROOT), set("retention.audit_days", "off"));
    assert_eq!(prefix(&rig, &[]), (0, None));
}
