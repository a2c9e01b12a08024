//! Tests of mass recovery, in which two administrators suspend the quotas for a limited time.

use holdfast_core::domain::limits::{MASS_RECOVERY_MS, MASS_RECOVERY_PROPOSAL_TTL_MS};

use super::*;

fn one_an_hour(parts: &mut PolicyParts) {
    with_dual_control(parts);
    parts.requester_hour = 1;
    parts.cluster_hour = 1;
}

fn confirm(number: u64) -> CommandBody {
    CommandBody::ConfirmMassRecovery(number)
}

fn end(number: u64) -> CommandBody {
    CommandBody::EndMassRecovery(number)
}

#[test]
fn mass_recovery_suspends_quotas_and_is_named_in_audit_records() {
    let mut rig = rig_with_controls(one_an_hour);
    rig.accept(operator(HUGO), by_hugo(1));
    let number = proposed(&mut rig, 60);
    assert_eq!(
        rig.last_audit().details.to_string(),
        "mass recovery 1 for 3600 seconds: the update of 19 July"
    );
    rig.refuse(operator(HUGO), by_hugo(1));
    rig.accept(operator(RUTH), confirm(number));
    let start = rig.now;
    assert_eq!(rig.machine.meta().mass_recovery_until, at(start + HOUR));
    for _ in 0..300 {
        rig.accept(operator(HUGO), by_hugo(1));
        assert_eq!(rig.last_audit().details.to_string(), "mass recovery 1");
    }
    rig.now = start + HOUR - 1;
    rig.accept(operator(HUGO), by_hugo(1));
    rig.now += 1;
    // Disclosures during the mass recovery are not charged to any quota, and the one before it, an
    // hour ago, has left the window.
    rig.now += MINUTE;
    rig.accept(operator(HUGO), by_hugo(1));
    assert_eq!(rig.last_audit().details, AuditDetails::default());
    rig.refuse(operator(HUGO), by_hugo(1));
}

#[test]
fn one_administrator_cannot_suspend_the_quotas() {
    let mut rig = rig_with_controls(one_an_hour);
    let number = proposed(&mut rig, 60);
    assert_eq!(rig.refuse(operator(ROOT), confirm(number)), Rejection::SecondPersonRequired);
    for who in [operator(HUGO), operator(ADA), operator(ODO), agent(1), node(1)] {
        for body in [start_mass_recovery(60), confirm(number), end(number)] {
            let refused = rig.refuse(who.clone(), body);
            assert!(matches!(refused, Rejection::NotGranted { .. }), "{who}: {refused}");
        }
    }
    assert_eq!(rig.machine.meta().mass_recovery_until, at(0));
}

#[test]
fn only_the_latest_proposal_can_be_confirmed_once_and_in_time() {
    let mut rig = rig_with_controls(one_an_hour);
    let first = proposed(&mut rig, 60);
    // A newer proposal replaces the first, so the confirming administrator must have seen the
    // newest.
    let second = proposed(&mut rig, 600);
    for wrong in [first, second + 1, 0] {
        assert_eq!(rig.refuse(operator(RUTH), confirm(wrong)), Rejection::NoMassRecovery);
    }
    rig.now += MASS_RECOVERY_PROPOSAL_TTL_MS;
    assert_eq!(rig.refuse(operator(RUTH), confirm(second)), Rejection::NoMassRecovery);
    let third = proposed(&mut rig, 60);
    rig.accept(operator(RUTH), confirm(third));
    let until = at(rig.now + HOUR);
    assert_eq!(
        rig.refuse(operator(ROOT), start_mass_recovery(5)),
        Rejection::MassRecoveryOn(until)
    );
    rig.now += 30 * MINUTE;
    // Confirming again does not extend the mass recovery.
    assert_eq!(rig.refuse(operator(RUTH), confirm(third)), Rejection::NoMassRecovery);
    assert_eq!(rig.machine.meta().mass_recovery_until, until);
}

#[test]
fn any_administrator_can_end_or_withdraw_a_mass_recovery() {
    let mut rig = rig_with_controls(one_an_hour);
    let number = proposed(&mut rig, 60);
    rig.accept(operator(RUTH), end(number));
    assert_eq!(rig.refuse(operator(RUTH), confirm(number)), Rejection::NoMassRecovery);
    let number = proposed(&mut rig, 60);
    rig.accept(operator(RUTH), confirm(number));
    rig.accept(operator(HUGO), by_hugo(1));
    rig.accept(operator(ROOT), end(number));
    assert_eq!(rig.last_audit().action, AuditAction::MassRecoveryEnd);
    rig.accept(operator(HUGO), by_hugo(1));
    rig.refuse(operator(HUGO), by_hugo(1));
    assert_eq!(rig.refuse(operator(ROOT), end(number)), Rejection::NoMassRecovery);
    let found = query::mass_recovery(rig.store()).unwrap().unwrap();
    assert_eq!(found.ended, Some((operator(ROOT), at(rig.now))));
    // An expired mass recovery does not need to be ended.
    let number = proposed(&mut rig, 60);
    rig.accept(operator(RUTH), confirm(number));
    rig.now += HOUR;
    assert_eq!(rig.refuse(operator(ROOT), end(number)), Rejection::NoMassRecovery);
}

#[test]
fn mass_recovery_keeps_dual_control() {
    let mut rig = rig_with_controls(one_an_hour);
    let number = proposed(&mut rig, 60);
    rig.accept(operator(RUTH), confirm(number));
    assert_eq!(rig.refuse(operator(HUGO), by_hugo(4)), Rejection::ApprovalRequired);
    let approval = requested(&mut rig, HUGO, 4);
    rig.accept(operator(ADA), decide_approval(approval, true));
    rig.accept(operator(HUGO), disclose_by(4, approval));
    assert_eq!(rig.last_audit().details.to_string(), "approval 1 by operator/ada, mass recovery 1");
}

#[test]
fn mass_recovery_duration_is_capped_by_the_state_machine() {
    let mut rig = rig_with_controls(one_an_hour);
    let number = proposed(&mut rig, 100_000);
    rig.accept(operator(RUTH), confirm(number));
    let until = rig.now + *MASS_RECOVERY_MS.end();
    assert_eq!(rig.machine.meta().mass_recovery_until, at(until));
}

#[test]
fn mass_recovery_does_not_override_a_seal() {
    let mut rig = rig_with_controls(one_an_hour);
    let number = proposed(&mut rig, 60);
    rig.accept(operator(RUTH), confirm(number));
    rig.accept(operator(ROOT), seal("incident"));
    assert_eq!(rig.refuse(operator(HUGO), by_hugo(1)), Rejection::Sealed);
}

#[test]
fn repeated_proposal_and_confirmation_are_idempotent() {
    let mut rig = rig_with_controls(one_an_hour);
    let first = rig.send(operator(ROOT), 7, start_mass_recovery(60)).outcome;
    assert_eq!(rig.send(operator(ROOT), 7, start_mass_recovery(60)).outcome, first);
    let confirmed = Ok(Accepted::Done { changed: true });
    assert_eq!(rig.send(operator(RUTH), 8, confirm(1)).outcome, confirmed);
    let until = rig.machine.meta().mass_recovery_until;
    rig.now += MINUTE;
    assert_eq!(rig.send(operator(RUTH), 8, confirm(1)).outcome, confirmed);
    assert_eq!(rig.machine.meta().mass_recovery_until, until);
    rig.accept(operator(ROOT), end(1));
    assert_eq!(rig.send(operator(RUTH), 8, confirm(1)).outcome, confirmed);
    assert_eq!(rig.machine.meta().mass_recovery_until, at(0));
}
