//! Tests of the temporary permissions that a restore ends.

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
    rig.accept(operator(ROOT), CommandBody::ConfirmRestore);
    let unknown = |number| Rejection::UnknownApproval(approval_id(number));
    assert_eq!(rig.refuse(operator(HUGO), disclose_by(1, 1)), unknown(1));
    assert_eq!(rig.refuse(operator(ADA), decide_approval(2, true)), unknown(2));
    assert_eq!(sessions(&rig), 0);
    assert_eq!(rig.machine.meta().mass_recovery_until, Timestamp::default());
    assert!(query::mass_recovery(rig.store()).unwrap().unwrap().ended.is_some());
}
