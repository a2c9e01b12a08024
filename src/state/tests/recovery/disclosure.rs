//! Tests of disclosure: permissions, the named user, quotas, key states and retries.

use holdfast_core::domain::limits::{DEFAULT_REQUESTER_PER_HOUR, DISCLOSURE_RETRY_WINDOW_MS};
use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;

fn with_key() -> Rig {
    let mut rig = Rig::ready();
    rig.escrow(escrow_of(1, 1, 1, 0, 1));
    rig
}

#[test]
fn a_disclosure_is_recorded_with_reason_user_ticket_and_version() {
    let mut rig = with_key();

    let applied = rig.run(operator(HUGO), disclose_of(1, 0, Some("eve")));

    let record = rig.last_audit();
    assert_eq!(applied.audit, record.head());
    assert_eq!(record.action, AuditAction::Disclose);
    assert_eq!(record.outcome, AuditOutcome::Ok);
    assert_eq!(record.reason.unwrap().code(), "LOST_PIN");
    assert_eq!(record.user, Some(user("eve")));
    assert_eq!(record.ticket.as_str(), "INC-7");
    assert_eq!(record.version, version(1));
    assert_eq!((record.device, record.volume), (Some(device(1)), Some(volume(1))));
}

#[test]
fn only_the_help_desk_may_disclose() {
    let mut rig = with_key();
    for actor in [operator(ROOT), operator(ODO), operator("nobody"), agent(1), node(1)] {
        let refused = rig.refuse(actor.clone(), disclose_of(1, 0, Some("eve")));
        assert_eq!(refused, Rejection::NotGranted { actor, action: AuditAction::Disclose });
    }
}

#[test]
fn a_refused_disclosure_and_a_search_by_key_id_are_found_by_the_device() {
    let mut rig = with_key();
    let audited_ids = |rig: &Rig| {
        let record = rig.last_audit();
        (record.device, record.volume, record.protector)
    };
    let whole = (Some(device(1)), Some(volume(1)), Some(protector(1)));

    assert_eq!(rig.refuse(operator(HUGO), disclose_of(1, 0, None)), Rejection::UserRequired);
    assert_eq!(audited_ids(&rig), whole);

    rig.refuse(operator("nobody"), disclose_of(1, 0, Some("eve")));
    assert_eq!(audited_ids(&rig), whole);

    rig.find(FindQuery::Protector(protector(1)));
    assert_eq!(audited_ids(&rig), whole);

    rig.refuse(operator(ADA), disclose_of(9, 0, None));
    assert_eq!(audited_ids(&rig), (None, None, Some(protector(9))), "there is no such key");
}

#[test]
fn help_desk_must_name_the_user_and_advanced_help_desk_need_not() {
    let mut rig = with_key();
    let body = disclose_of(1, 0, None);
    assert_eq!(rig.refuse(operator(HUGO), body.clone()), Rejection::UserRequired);

    let CommandBody::Disclose(disclose) = disclose_of(1, 0, None) else { unreachable!() };
    let user = Some(User::new("", "eve").unwrap());
    let without_domain = CommandBody::Disclose(Disclose { user, ..disclose });
    assert_eq!(rig.refuse(operator(HUGO), without_domain), Rejection::UserRequired);

    rig.accept(operator(ADA), body.clone());
    rig.accept(operator(ROOT), grant(HUGO, Role::AdvancedHelpDesk));
    rig.accept(operator(HUGO), body);
}

#[test]
fn the_newest_key_becomes_due_for_rotation_on_its_volume_too() {
    let mut rig = with_key();
    assert!(rig.disclose(1, 0).rotation_due);

    let report = CommandBody::ReportCompliance(report_of(1, vec![]));
    let Accepted::Reported { rotation_due, newest, .. } = rig.accept(agent(1), report) else {
        panic!("a report has another answer");
    };

    assert_eq!(rotation_due, [volume(1)]);
    let newest: Vec<_> = newest.iter().map(|(id, key)| (*id, key.unwrap().version.get())).collect();
    assert_eq!(newest, [(volume(1), 1)]);
}

#[test]
fn a_superseded_key_becomes_disclosed_and_nothing_has_to_rotate() {
    let mut rig = with_key();
    rig.escrow(escrow_of(1, 1, 2, 1, 2));

    let old = rig.disclose(1, 1);
    assert_eq!((old.status, old.rotation_due), (KeyStatus::Superseded, false));
    assert!(old.disclosed_at.is_some());

    let stored = query::device(rig.store(), device(1)).unwrap().unwrap();
    assert!(stored.rotation_due().is_empty());
}

#[test]
fn version_0_means_the_newest_of_the_id_and_an_unknown_one_is_refused() {
    let mut rig = with_key();
    rig.escrow(escrow_of(1, 1, 1, 1, 2));

    assert_eq!(rig.disclose(1, 0).version, version(2));
    assert_eq!(rig.disclose(1, 1).version, version(1));
    assert_eq!(rig.refuse(operator(ADA), disclose_of(1, 3, None)), Rejection::UnknownKey);
    assert_eq!(rig.refuse(operator(ADA), disclose_of(9, 0, None)), Rejection::UnknownKey);
}

#[test]
fn timely_retry_gets_the_first_version_and_is_audited_not_charged() {
    let mut rig = with_key();
    rig.send(operator(ADA), 7, disclose_of(1, 0, None)).outcome.unwrap();
    rig.escrow(escrow_of(1, 1, 1, 1, 2));
    rig.now += DISCLOSURE_RETRY_WINDOW_MS;

    let changed = rig.changes(|rig| {
        let again = rig.send(operator(ADA), 7, disclose_of(1, 0, None)).outcome.unwrap();
        let Accepted::Disclosed { keys, repeated: true, .. } = again else { panic!("{again:?}") };
        assert_eq!(keys[0].version, version(1));
    });

    assert_eq!(changed, [(Table::Meta, 1), (Table::Audit, 1)]);
    assert_eq!(rig.last_audit().outcome, AuditOutcome::Repeated);

    rig.now += 1;
    let late = rig.refuse_as(operator(ADA), 7, disclose_of(1, 0, None));
    assert_eq!(late, Rejection::RepeatTooLate);
}

#[test]
fn a_retry_with_another_body_or_without_the_role_is_refused() {
    let mut rig = with_key();
    rig.send(operator(HUGO), 7, disclose_of(1, 0, Some("eve"))).outcome.unwrap();

    let other = rig.refuse_as(operator(HUGO), 7, disclose_of(1, 0, Some("mallory")));
    assert_eq!(other, Rejection::RequestIdReused);

    rig.accept(operator(ROOT), revoke(HUGO, Role::HelpDesk));
    let revoked = rig.refuse_as(operator(HUGO), 7, disclose_of(1, 0, Some("eve")));
    assert!(matches!(revoked, Rejection::NotGranted { .. }));
}

#[test]
fn the_same_request_id_of_another_caller_is_another_request() {
    let mut rig = with_key();
    rig.send(operator(ADA), 7, disclose_of(1, 0, Some("eve"))).outcome.unwrap();

    let other = rig.send(operator(HUGO), 7, disclose_of(1, 0, Some("eve"))).outcome.unwrap();
    assert!(matches!(other, Accepted::Disclosed { repeated: false, .. }));
}

#[test]
fn only_nodes_report_a_failed_disclosure_and_it_is_audited_once() {
    let mut rig = with_key();
    rig.send(operator(HUGO), 7, disclose_of(1, 0, Some("eve"))).outcome.unwrap();
    let record = rig.last_audit().sequence;
    let body = failed_disclosure();

    let refused = rig.refuse(operator(HUGO), body.clone());
    assert!(matches!(refused, Rejection::NotGranted { .. }), "{refused:?}");

    for _ in 0..2 {
        assert_eq!(rig.send(node(1), 9, body.clone()).outcome, Ok(Accepted::Recorded));
    }

    let failure = rig.last_audit();
    assert_eq!(failure.sequence, record + 2, "the refusal, and one for both");
    assert_eq!((failure.actor, failure.request_id), (Some(operator(HUGO)), Some(request(7))));
    assert_eq!((failure.device, failure.volume), (Some(device(1)), Some(volume(1))));
    assert_eq!(failure.outcome.as_str(), "INTEGRITY_CHECK_FAILED");
}

#[test]
fn quota_of_200_is_per_requester_and_resets_at_the_reported_time() {
    let mut rig = with_key();
    for _ in 0..DEFAULT_REQUESTER_PER_HOUR {
        rig.disclose(1, 0);
    }

    let refused = rig.refuse(operator(ADA), disclose_of(1, 0, None));
    let Rejection::QuotaExceeded { scope: QuotaScope::RequesterHour, limit: 200, until } = refused
    else {
        panic!("{refused:?}");
    };

    rig.now = until.as_millis() - 1;
    assert_eq!(rig.refuse(operator(ADA), disclose_of(1, 0, None)), refused);
    rig.accept(operator(HUGO), disclose_of(1, 0, Some("eve")));

    rig.now += 1;
    rig.disclose(1, 0);
}

#[test]
fn turning_a_node_clock_back_opens_no_new_window() {
    let mut rig = with_key();
    rig.disclose(1, 0);
    let time = rig.machine.meta().time;

    rig.now -= 10 * 3_600_000;
    rig.disclose(1, 0);

    assert_eq!(rig.machine.meta().time, time);
    assert_eq!(rig.last_audit().time, time);
}
