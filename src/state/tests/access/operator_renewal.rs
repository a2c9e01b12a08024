//! Tests of the audit record that precedes the renewal of a user's certificate.

use holdfast_core::domain::{AuditAction, AuditOutcome};

use crate::testing::*;
use crate::{Accepted, CommandBody, Rejection};

#[test]
fn only_a_user_with_a_role_renews_and_the_renewal_is_recorded() {
    let mut rig = Rig::ready();
    let renew = || CommandBody::RenewOperator { details: note("period 700") };

    for actor in [operator("nobody"), node(1)] {
        assert!(matches!(rig.refuse(actor, renew()), Rejection::NotGranted { .. }));
    }

    assert_eq!(rig.accept(operator(HUGO), renew()), Accepted::Recorded);
    let record = rig.last_audit();
    assert_eq!((record.action, record.outcome), (AuditAction::OperatorRenew, AuditOutcome::Ok));
}
