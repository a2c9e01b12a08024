//! Tests of what a restore ends and records, and of its confirmation.

use holdfast_core::domain::*;

use crate::testing::*;
use crate::tests::access::login_link::{create, send_with_claims, use_link};
use crate::*;

#[test]
fn restore_ends_approvals_requests_sessions_links_and_a_mass_recovery() {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), grant(RUTH, Role::Administrator));
    rig.escrow(escrow_of(1, 1, 1, 0, 1));
    for _ in 0..2 {
        rig.accept(operator(HUGO), request_approval(1));
    }
    rig.accept(operator(ADA), decide_approval(1, true));

    let links = [1, 2].map(|secret| {
        let claims = LoginClaims::default();
        send_with_claims(&mut rig, operator(HUGO), &claims, create(secret)).position.index
    });
    rig.accept(operator(HUGO), use_link(links[0], 1));
    rig.accept(operator(ROOT), start_mass_recovery(60));

    let sessions = |rig: &Rig| rig.store().scan(Table::Sessions, &[], &[], 9).unwrap().len();
    assert_eq!(sessions(&rig), 2);
    rig.fork().accept(operator(HUGO), disclose_by(1, 1));

    let restore =
        CommandBody::Restore { details: note("backup"), state_time: at(rig.now), devices: 1 };
    rig.accept(operator(ROOT), restore);
    assert_eq!(rig.last_audit().action, AuditAction::MassRecoveryEnd);

    rig.accept(operator(ROOT), confirm_restore());
    let unknown = |number| Rejection::UnknownApproval(approval_id(number));
    assert_eq!(rig.refuse(operator(HUGO), disclose_by(1, 1)), unknown(1));
    assert_eq!(rig.refuse(operator(ADA), decide_approval(2, true)), unknown(2));
    assert_eq!(sessions(&rig), 0);
    assert_eq!(rig.machine.meta().mass_recovery_until, Timestamp::default());
    assert!(query::mass_recovery(rig.store()).unwrap().unwrap().ended.is_some());
}

/// Restores the present state a second later, and returns the period that this loses.
fn restore(rig: &mut Rig) -> LostPeriod {
    let state_time = rig.machine.meta().time;
    rig.now += 1000;
    rig.accept(
        operator(ROOT),
        CommandBody::Restore { details: note("backup"), state_time, devices: 0 },
    );
    LostPeriod { from: state_time, until: rig.machine.meta().time }
}

#[test]
fn confirmation_needs_an_administrator_and_the_root_key() {
    let mut rig = Rig::ready();
    restore(&mut rig);

    let other_key = CommandBody::ConfirmRestore { root_check: [2; 32] };
    assert_eq!(rig.refuse(operator(ROOT), other_key), Rejection::WrongRootKey);
    assert!(matches!(rig.refuse(operator(HUGO), confirm_restore()), Rejection::NotGranted { .. }));
    assert_eq!(rig.accept(operator(ROOT), confirm_restore()), Accepted::Done { changed: true });
}

#[test]
fn changes_of_users_are_listed_from_the_first_unconfirmed_restore_until_the_confirmation() {
    use AuditAction::{ClusterChange, Deny, Grant};
    let listed =
        |rig: &Rig, after, limit| query::changes_since_restore(rig.store(), after, limit).unwrap();
    let mut rig = Rig::ready();
    assert_eq!(listed(&rig, 0, 9), []);

    restore(&mut rig);
    rig.accept(operator(ROOT), grant(RUTH, Role::Administrator));
    rig.refuse(operator(HUGO), grant(HUGO, Role::Administrator));
    rig.escrow(escrow_of(1, 1, 1, 0, 1));
    rig.accept(operator(ODO), CommandBody::AuditRead { details: note("all") });
    restore(&mut rig);
    rig.accept(operator(RUTH), deny("operator/hugo"));

    let changes = listed(&rig, 0, 9);
    let actions: Vec<_> = changes.iter().map(|record| record.action).collect();
    assert_eq!(actions, [ClusterChange, Grant, ClusterChange, Deny]);
    assert_eq!(listed(&rig, changes[0].sequence, 2), changes[1..3]);

    rig.accept(operator(ROOT), confirm_restore());
    assert_eq!(listed(&rig, 0, 9), []);
    restore(&mut rig);
    assert_eq!(listed(&rig, 0, 9).len(), 1);
}

#[test]
fn lost_period_ends_at_the_confirmation_and_outlasts_later_restores() {
    let mut rig = Rig::ready();
    let from = restore(&mut rig).from;

    rig.now += DAY_MS;
    rig.accept(operator(ROOT), confirm_restore());

    let first = LostPeriod { from, until: rig.machine.meta().time };
    let expected = [first, restore(&mut rig), restore(&mut rig)];
    assert_eq!(rig.machine.meta().lost_periods, expected);
}

#[test]
fn whole_history_of_a_restored_preview_may_lack_records() {
    let mut rig = Rig::ready();
    restore(&mut rig);
    let mut preview = StateMeta { lost_periods: Vec::new(), ..rig.machine.meta().clone() };
    preview.add_lost_period(preview.time);

    assert_eq!(preview.lost_periods, [LostPeriod { from: at(0), until: preview.time }]);
}
