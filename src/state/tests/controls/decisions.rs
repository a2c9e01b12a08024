//! Tests of who can decide a request, and of decisions that are based on an outdated view.

use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;

#[test]
fn key_request_is_decided_by_approvers_in_scope_other_than_the_requester() {
    let mut rig = Rig::ready();
    for site in ["berlin", "lyon"] {
        let grantee = site.parse().unwrap();
        let reach = DeviceScope::of([site.parse().unwrap()]).unwrap();
        rig.accept(
            operator(ROOT),
            CommandBody::Grant {
                grantee,
                role: Role::AdvancedHelpDesk,
                reach,
                name: Default::default(),
            },
        );
    }
    rig.accept(operator(ROOT), grant("gone", Role::AdvancedHelpDesk));
    rig.accept(operator(ROOT), deny("operator/gone"));

    rig.escrow(escrow_of(1, 1, 1, 0, 1));
    let group = "berlin".parse().unwrap();
    rig.accept(operator(ROOT), CommandBody::AddToGroup { device: device(1), group });

    rig.accept(operator(ADA), request_approval(1));
    let record = rig.last_audit();
    let waiting = |rig: &Rig| query::request_of_record(rig.store(), &record, at(rig.now)).unwrap();

    let deciders = query::deciders(rig.store(), Some(&waiting(&rig).unwrap())).unwrap();
    assert_eq!(deciders, [operator("berlin"), operator(ROOT)]);

    rig.accept(operator(ROOT), decide_approval(1, false));
    assert_eq!(waiting(&rig), None);
}

#[test]
fn decision_about_a_user_is_refused_after_another_decision_but_not_after_another_request() {
    let mut rig = Rig::ready();
    let subject = |user_name| ExemptionSubject::User(user(user_name));
    let seen = Some(rig.last_audit().sequence);
    let decide = |user_name, approve| {
        CommandBody::DecideExemption(DecideExemption {
            subject: subject(user_name),
            device: None,
            approve,
            days: 9,
            reason: name("decided"),
            seen,
        })
    };

    let request =
        RequestExemption { subject: subject("bob"), device: None, reason: name("travels") };
    rig.accept(operator(HUGO), CommandBody::RequestExemption(request));
    rig.accept(operator(ROOT), decide("bob", false));

    assert_eq!(rig.refuse(operator(ROOT), decide("BOB", true)), Rejection::ExemptionDecided);
    rig.accept(operator(ROOT), decide("eve", true));
}
