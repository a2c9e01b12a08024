//! Tests of mass recovery, which suspends the quotas for a limited time.

use holdfast_core::domain::limits::MASS_RECOVERY_MS;

use super::*;

fn one_an_hour(parts: &mut PolicyParts) {
    with_dual_control(parts);
    parts.requester_hour = 1;
    parts.cluster_hour = 1;
}

fn end(number: u64) -> CommandBody {
    CommandBody::EndMassRecovery(number)
}

#[test]
fn mass_recovery_suspends_quotas_and_is_named_in_audit_records() {
    let mut rig = rig_with_controls(one_an_hour);
    rig.accept(operator(HUGO), by_hugo(1));

    let id = held(&mut rig, ROOT, start_mass_recovery(60));
    rig.refuse(operator(HUGO), by_hugo(1));

    rig.accept(operator(RUTH), CommandBody::ApproveChange(id));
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
fn one_administrator_cannot_suspend_the_quotas_in_two_person_mode() {
    let mut rig = rig_with_controls(one_an_hour);
    let number = held(&mut rig, ROOT, start_mass_recovery(60));

    assert_eq!(
        rig.refuse(operator(ROOT), CommandBody::ApproveChange(number)),
        Rejection::SecondPersonRequired
    );

    for actor in [operator(HUGO), operator(ADA), operator(ODO), agent(1), node(1)] {
        for body in [start_mass_recovery(60), CommandBody::ApproveChange(number), end(1)] {
            let refused = rig.refuse(actor.clone(), body);
            assert!(matches!(refused, Rejection::NotGranted { .. }), "{actor}: {refused}");
        }
    }

    assert_eq!(rig.machine.meta().mass_recovery_until, at(0));
}

#[test]
fn an_active_mass_recovery_cannot_be_extended() {
    let mut rig = rig_with_controls(one_an_hour);
    rig.enact(start_mass_recovery(60));

    let active = Rejection::MassRecoveryOn(at(rig.now + HOUR));
    assert_eq!(rig.refuse(operator(ROOT), start_mass_recovery(600)), active);
}

#[test]
fn any_administrator_can_end_a_mass_recovery() {
    let mut rig = rig_with_controls(one_an_hour);
    rig.enact(start_mass_recovery(60));
    rig.accept(operator(HUGO), by_hugo(1));

    rig.accept(operator(ROOT), end(1));
    assert_eq!(rig.last_audit().action, AuditAction::MassRecoveryEnd);

    rig.accept(operator(HUGO), by_hugo(1));
    rig.refuse(operator(HUGO), by_hugo(1));
    assert_eq!(rig.refuse(operator(ROOT), end(1)), Rejection::NoMassRecovery);

    let mass_recovery = query::mass_recovery(rig.store()).unwrap().unwrap();
    assert_eq!(mass_recovery.ended, Some((operator(ROOT), at(rig.now))));

    // An expired mass recovery does not need to be ended.
    rig.enact(start_mass_recovery(60));
    rig.now += HOUR;
    assert_eq!(rig.refuse(operator(ROOT), end(2)), Rejection::NoMassRecovery);
}

#[test]
fn mass_recovery_keeps_dual_control() {
    let mut rig = rig_with_controls(one_an_hour);
    rig.enact(start_mass_recovery(60));
    assert_eq!(rig.refuse(operator(HUGO), by_hugo(4)), Rejection::ApprovalRequired);

    let approval = requested(&mut rig, HUGO, 4);
    rig.accept(operator(ADA), decide_approval(approval, true));
    rig.accept(operator(HUGO), disclose_by(4, approval));
    assert_eq!(rig.last_audit().details.to_string(), "approval 1 by operator/ada, mass recovery 1");
}

#[test]
fn mass_recovery_duration_is_capped_by_the_state_machine() {
    let mut rig = rig_with_controls(one_an_hour);
    rig.enact(start_mass_recovery(100_000));
    let until = rig.now + *MASS_RECOVERY_MS.end();
    assert_eq!(rig.machine.meta().mass_recovery_until, at(until));
}

#[test]
fn mass_recovery_does_not_override_a_seal() {
    let mut rig = rig_with_controls(one_an_hour);
    rig.enact(start_mass_recovery(60));
    rig.accept(operator(ROOT), seal("incident"));

    assert_eq!(rig.refuse(operator(HUGO), by_hugo(1)), Rejection::Sealed);
}

#[test]
fn a_repeated_start_is_idempotent() {
    let mut rig = rig_with_controls(|_| {});
    let started = Ok(Accepted::Done { changed: true });
    assert_eq!(rig.send(operator(RUTH), 8, start_mass_recovery(60)).outcome, started);
    let until = rig.machine.meta().mass_recovery_until;

    rig.now += MINUTE;
    assert_eq!(rig.send(operator(RUTH), 8, start_mass_recovery(60)).outcome, started);
    assert_eq!(rig.machine.meta().mass_recovery_until, until);

    rig.accept(operator(ROOT), end(1));
    assert_eq!(rig.send(operator(RUTH), 8, start_mass_recovery(60)).outcome, started);
    assert_eq!(rig.machine.meta().mass_recovery_until, at(0));
}
