//! Tests of the disclosure quotas.

use super::*;

fn small(parts: &mut PolicyParts) {
    parts.requester_hour = 3;
    parts.requester_day = 5;
    parts.cluster_hour = 4;
}

fn exceeded(scope: QuotaScope, limit: u32, until_ms: u64) -> Rejection {
    Rejection::QuotaExceeded { scope, limit, until: at(until_ms) }
}

#[test]
fn a_cluster_begins_with_the_policy_of_its_bootstrap() {
    let record = query::disclosure_policy(Rig::ready().store()).unwrap().unwrap();
    assert_eq!((record.revision, record.policy), (0, DisclosurePolicy::default()));
}

#[test]
fn each_quota_reports_its_scope_and_when_capacity_returns() {
    let mut rig = rig_with_controls(small);
    rig.now = 500_000 * HOUR;

    for _ in 0..3 {
        rig.accept(operator(HUGO), by_hugo(1));
    }
    let refused = rig.refuse(operator(HUGO), by_hugo(1));
    assert_eq!(refused, exceeded(QuotaScope::RequesterHour, 3, 500_001 * HOUR + MINUTE));

    rig.accept(operator(ADA), by_hugo(1));
    let refused = rig.refuse(operator(ADA), by_hugo(1));
    assert_eq!(refused, exceeded(QuotaScope::ClusterHour, 4, 500_001 * HOUR + MINUTE));

    rig.now = 500_001 * HOUR + MINUTE - 1;
    rig.refuse(operator(HUGO), by_hugo(1));

    rig.now += 1;
    for _ in 0..2 {
        rig.accept(operator(HUGO), by_hugo(1));
    }
    let refused = rig.refuse(operator(HUGO), by_hugo(1));
    assert_eq!(refused, exceeded(QuotaScope::RequesterDay, 5, 500_025 * HOUR));

    rig.now = 500_025 * HOUR;
    rig.accept(operator(HUGO), by_hugo(1));
}

#[test]
fn rejected_and_repeated_disclosures_are_not_counted() {
    let mut rig = rig_with_controls(small);
    rig.send(operator(HUGO), 7, by_hugo(1)).outcome.unwrap();

    for _ in 0..5 {
        let again = rig.send(operator(HUGO), 7, by_hugo(1)).outcome.unwrap();
        assert!(matches!(again, Accepted::Disclosed { repeated: true, .. }));
        rig.refuse(operator(HUGO), by_hugo(9));
    }

    rig.accept(operator(HUGO), by_hugo(1));
    rig.accept(operator(HUGO), by_hugo(1));
    rig.refuse(operator(HUGO), by_hugo(1));
}

#[test]
fn sliding_window_prevents_a_double_quota_at_the_boundary() {
    let mut rig = rig_with_controls(|parts| parts.requester_hour = 4);
    let start = 500_000 * HOUR + 30 * MINUTE;
    rig.now = start;
    rig.accept(operator(HUGO), by_hugo(1));

    rig.now = start + 59 * MINUTE;
    for _ in 0..3 {
        rig.accept(operator(HUGO), by_hugo(1));
    }

    rig.now = start + 61 * MINUTE;
    rig.accept(operator(HUGO), by_hugo(1));
    rig.refuse(operator(HUGO), by_hugo(1));
}

#[test]
fn node_with_a_slow_clock_does_not_reset_a_quota() {
    let mut rig = rig_with_controls(|parts| parts.requester_hour = 3);
    let now = 500_000 * HOUR;
    for n in 0..3 {
        // One node's clock is correct, and the other's is an hour behind.
        rig.now = if n % 2 == 0 { now } else { now - HOUR };
        rig.accept(operator(HUGO), by_hugo(1));
    }

    for behind in [0, HOUR, 10 * HOUR, now] {
        rig.now = now - behind;
        let refused = rig.refuse(operator(HUGO), by_hugo(1));
        let Rejection::QuotaExceeded { until, .. } = refused else { panic!("{refused:?}") };
        assert_eq!(until.as_millis(), now + HOUR + MINUTE);
        assert_eq!(rig.machine.meta().time, at(now));
    }
}

#[test]
fn only_administrators_set_the_policy_and_stale_revisions_fail() {
    let mut rig = rig_with_controls(small);

    for operator_name in [HUGO, ADA, ODO] {
        let refused = rig.refuse(operator(operator_name), set_policy(1, |_| {}));
        assert!(matches!(refused, Rejection::NotGranted { .. }), "{operator_name}: {refused}");
    }

    let refused = rig.refuse(operator(RUTH), set_policy(0, |_| {}));
    assert_eq!(refused, Rejection::PolicyChanged(1));

    let changed = rig.accept(operator(RUTH), set_policy(1, |_| {}));
    assert_eq!(changed, Accepted::Done { changed: true });
    let record = rig.last_audit();
    assert_eq!(record.action, AuditAction::DisclosurePolicy);
    let both = "3600 seconds, previously 3 an hour and 5 a day, all 4 an hour";
    assert!(record.details.to_string().contains(both), "{}", record.details);

    let same = rig.accept(operator(ROOT), set_policy(2, |_| {}));
    assert_eq!(same, Accepted::Done { changed: false });
    let stored = query::disclosure_policy(rig.store()).unwrap().unwrap();
    assert_eq!((stored.revision, stored.set_by), (2, operator(RUTH)));
}

#[test]
fn lowered_quota_counts_earlier_disclosures() {
    let mut rig = rig_with_controls(|_| {});
    for _ in 0..10 {
        rig.accept(operator(HUGO), by_hugo(1));
    }

    rig.accept(operator(ROOT), set_policy(0, small));
    rig.refuse(operator(HUGO), by_hugo(1));

    rig.accept(operator(ROOT), set_policy(1, |parts| parts.requester_hour = 11));
    rig.accept(operator(HUGO), by_hugo(1));
    rig.refuse(operator(HUGO), by_hugo(1));
}
