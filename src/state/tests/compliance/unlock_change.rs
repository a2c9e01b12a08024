//! Tests of the reports about added and removed unlock methods.

use holdfast_core::domain::*;

use crate::testing::*;
use crate::tests::devices::users::report;
use crate::*;

pub(in crate::tests) fn change() -> UnlockChange {
    UnlockChange {
        device: device(1),
        volume: volume(1),
        added: vec![KeySlot { method: UnlockMethod::Password, number: Some(1) }],
        removed: vec![KeySlot { method: UnlockMethod::TpmPin, number: Some(0) }],
        account: Some(user("eve")),
        is_automatic: false,
        detected_at: Timestamp::from_millis(5),
    }
}

/// Reports a change, and returns the number of its notification.
fn notification(rig: &mut Rig, change: UnlockChange) -> Option<u64> {
    rig.accept(agent(1), CommandBody::ReportUnlockChange(change));
    assert_eq!(rig.last_audit().action, AuditAction::UnlockChange);
    rig.last_audit().details.number(Detail::Notification)
}

#[test]
fn change_is_audited_once_even_after_its_request_is_forgotten() {
    let mut rig = Rig::ready().remembering(2);
    rig.accept(agent(1), report(1, &["ivan"], &[]));
    let body = CommandBody::ReportUnlockChange(change());

    let sent = rig.send(agent(1), 7001, body.clone());
    assert_eq!(sent.outcome, Ok(Accepted::Done { changed: true }));
    let record = rig.last_audit();
    assert_eq!((&record.user, record.volume), (&Some(user("eve")), Some(volume(1))));
    let text = record.details.to_string();
    assert!(text.contains("added password in key slot 1, removed tpm-pin from key slot 0"));

    for _ in 0..3 {
        rig.accept(agent(1), report(1, &["ivan", "olga"], &[]));
    }
    let again = rig.send(agent(1), 7001, body.clone());
    assert_eq!(again.outcome, Ok(Accepted::Done { changed: false }));
    assert_eq!(rig.last_audit(), record);

    assert_eq!(rig.refuse(agent(2), body), Rejection::ForeignDevice);
}

#[test]
fn users_are_notified_of_five_changes_a_day_and_of_no_automatic_change() {
    let mut rig = Rig::ready();
    assert_eq!(notification(&mut rig, change()), None, "the device has no users yet");

    rig.accept(agent(1), report(1, &["ivan"], &[]));
    assert_eq!(notification(&mut rig, UnlockChange { is_automatic: true, ..change() }), None);

    for expected in [1, 2, 3, 4, 5].map(Some).into_iter().chain([None, None]) {
        assert_eq!(notification(&mut rig, UnlockChange { account: None, ..change() }), expected);
        rig.accept(agent(1), report(1, &["ivan"], &[]));
    }

    rig.now += DAY_MS;
    assert_eq!(notification(&mut rig, change()), Some(1));
}
