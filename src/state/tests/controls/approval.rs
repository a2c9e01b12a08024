//! Tests of dual control: who may approve which request, and how often an approval can be used.

use holdfast_core::domain::limits::{
    APPROVAL_REQUEST_TTL_MS, MAX_APPROVALS, MAX_REQUESTER_APPROVALS,
};

use super::*;

const DEFAULT_APPROVAL_TTL_MS: u64 = HOUR;

#[test]
fn dual_control_key_needs_approval_and_the_audit_record_names_it() {
    let mut rig = rig_with_controls(with_dual_control);
    rig.accept(operator(HUGO), by_hugo(1));
    assert_eq!(rig.refuse(operator(HUGO), by_hugo(4)), Rejection::ApprovalRequired);

    let number = requested(&mut rig, HUGO, 4);
    let request_record = rig.last_audit();
    assert_eq!(
        (request_record.action, request_record.device),
        (AuditAction::ApprovalRequest, Some(device(2)))
    );
    assert_eq!((request_record.user, request_record.ticket), (Some(user("eve")), name("INC-7")));
    assert_eq!(request_record.details.to_string(), "approval 1 for operator/hugo");

    let early = rig.refuse(operator(HUGO), disclose_by(4, number));
    assert_eq!(early, unusable(Unusable::Pending));

    rig.accept(operator(ADA), decide_approval(number, true));
    let approved = rig.last_audit();
    assert_eq!(
        (approved.action, approved.actor),
        (AuditAction::ApprovalGrant, Some(operator(ADA)))
    );

    rig.accept(operator(HUGO), disclose_by(4, number));
    let record = rig.last_audit();
    assert_eq!((record.action, record.outcome), (AuditAction::Disclose, AuditOutcome::Ok));
    assert_eq!(record.details.to_string(), "approval 1 by operator/ada");
}

#[test]
fn an_approval_is_used_up_by_the_first_of_two_disclosures_even_in_one_batch() {
    let mut rig = rig_with_controls(with_dual_control);
    let number = requested(&mut rig, HUGO, 4);
    rig.accept(operator(ROOT), decide_approval(number, true));

    let both = [0, 1].map(|_| (operator(HUGO), disclose_by(4, number)));
    let answers = rig.batch(both);

    assert!(matches!(answers[0], Ok(Accepted::Disclosed { .. })), "{answers:?}");
    assert_eq!(answers[1], Err(unusable(Unusable::Used)));
    let approval = query::approval(rig.store(), approval_id(number)).unwrap().unwrap();
    assert_eq!(approval.state, ApprovalState::Used { at: at(rig.now) });

    // A used approval cannot be decided again either.
    for approve in [true, false] {
        let refused = rig.refuse(operator(ADA), decide_approval(number, approve));
        assert_eq!(refused, unusable(Unusable::Decided));
    }
}

#[test]
fn retried_approved_disclosure_needs_no_second_approval() {
    let mut rig = rig_with_controls(with_dual_control);
    let number = requested(&mut rig, HUGO, 4);
    rig.accept(operator(ADA), decide_approval(number, true));
    rig.send(operator(HUGO), 7, disclose_by(4, number)).outcome.unwrap();

    let again = rig.send(operator(HUGO), 7, disclose_by(4, number)).outcome.unwrap();
    assert!(matches!(again, Accepted::Disclosed { repeated: true, .. }));
    assert_eq!(rig.last_audit().details.to_string(), "approval 1");
}

#[test]
fn requester_cannot_approve_own_request_with_any_role() {
    let mut rig = rig_with_controls(with_dual_control);
    rig.enact(grant(HUGO, Role::AdvancedHelpDesk));
    rig.enact(grant(HUGO, Role::Administrator));
    let number = requested(&mut rig, HUGO, 4);

    let refused = rig.refuse(operator(HUGO), decide_approval(number, true));
    assert_eq!(refused, Rejection::SecondPersonRequired);

    // The requester may still withdraw the request.
    rig.accept(operator(HUGO), decide_approval(number, false));
    let refused = rig.refuse(operator(ADA), decide_approval(number, true));
    assert_eq!(refused, unusable(Unusable::Decided));
}

#[test]
fn advanced_help_desk_and_administrators_approve_and_others_do_not() {
    let mut rig = rig_with_controls(with_dual_control);
    rig.enact(grant("hilde", Role::HelpDesk));
    rig.accept(operator(ROOT), grant("rita", Role::ReportReader));
    let number = requested(&mut rig, HUGO, 4);

    let actors =
        [operator("hilde"), operator("rita"), operator(ODO), operator("nobody"), agent(2), node(1)];
    for actor in actors {
        let refused = rig.refuse(actor.clone(), decide_approval(number, true));
        let action = AuditAction::ApprovalGrant;
        assert_eq!(refused, Rejection::NotGranted { actor, action });
    }

    for approver in [ADA, ROOT] {
        let number = requested(&mut rig, HUGO, 4);
        rig.accept(operator(approver), decide_approval(number, true));
        rig.accept(operator(HUGO), disclose_by(4, number));
    }

    for actor in [operator(ROOT), operator(ODO), agent(2)] {
        let refused = rig.refuse(actor, request_approval(4));
        assert!(matches!(refused, Rejection::NotGranted { .. }), "{refused}");
    }
}

#[test]
fn approval_applies_only_to_its_requester_key_version_user_and_ticket() {
    let mut rig = rig_with_controls(with_dual_control);
    let number = requested(&mut rig, HUGO, 4);
    rig.accept(operator(ROOT), decide_approval(number, true));

    let mismatch = unusable(Unusable::Mismatch);
    assert_eq!(rig.refuse(operator(ADA), disclose_by(4, number)), mismatch);
    assert_eq!(rig.refuse(operator(HUGO), disclose_by(1, number)), mismatch);

    let CommandBody::Disclose(seen) = disclose_by(4, number) else { unreachable!() };
    for (user_name, ticket) in [("mallory", "INC-7"), ("eve", "INC-8"), ("eve", "")] {
        let other = Disclose { user: Some(user(user_name)), ticket: name(ticket), ..seen.clone() };
        assert_eq!(rig.refuse(operator(HUGO), CommandBody::Disclose(other)), mismatch);
    }

    let unknown = rig.refuse(operator(HUGO), disclose_by(4, number + 1));
    assert_eq!(unknown, Rejection::UnknownApproval(approval_id(number + 1)));

    // Meanwhile the device escrows a new key version with the same id.
    let escrow = escrow_of(2, 1, 4, 1, 2);
    let certificate = crate::tests::enrolment::issued_certificate(1);
    rig.send_with(agent(2), certificate, 999_998, CommandBody::Escrow(escrow)).outcome.unwrap();
    assert_eq!(rig.refuse(operator(HUGO), disclose_by(4, number)), mismatch);

    let CommandBody::Disclose(newest) = disclose_by(4, number) else { unreachable!() };
    let first = Disclose { version: version(1), ..newest };
    rig.accept(operator(HUGO), CommandBody::Disclose(first));
}

#[test]
fn expired_request_or_approval_is_rejected() {
    let mut rig = rig_with_controls(with_dual_control);
    let start = rig.now;
    let late = requested(&mut rig, HUGO, 4);
    rig.now = start + APPROVAL_REQUEST_TTL_MS;
    let refused = rig.refuse(operator(ADA), decide_approval(late, true));
    assert_eq!(refused, Rejection::ApprovalExpired(at(rig.now)));

    let number = requested(&mut rig, HUGO, 4);
    rig.accept(operator(ADA), decide_approval(number, true));
    rig.now += DEFAULT_APPROVAL_TTL_MS;
    let refused = rig.refuse(operator(HUGO), disclose_by(4, number));
    assert_eq!(refused, Rejection::ApprovalExpired(at(rig.now)));

    // A node whose clock is behind does not revive the approval.
    rig.now -= DEFAULT_APPROVAL_TTL_MS;
    rig.refuse(operator(HUGO), disclose_by(4, number));
}

#[test]
fn approval_lifetime_follows_the_policy_at_approval_time() {
    let mut rig = rig_with_controls(|parts| {
        with_dual_control(parts);
        parts.approval_ms = 5 * MINUTE;
    });
    let number = requested(&mut rig, HUGO, 4);
    rig.accept(operator(ADA), decide_approval(number, true));
    rig.enact(set_policy(1, with_dual_control));

    rig.now += 5 * MINUTE - 1;
    rig.accept(operator(HUGO), disclose_by(4, number));

    let number = requested(&mut rig, HUGO, 4);
    rig.accept(operator(ADA), decide_approval(number, true));
    rig.now += 5 * MINUTE;
    rig.accept(operator(HUGO), disclose_by(4, number));
}

#[test]
fn denied_or_withdrawn_approval_cannot_be_used() {
    let mut rig = rig_with_controls(with_dual_control);
    let refused = requested(&mut rig, HUGO, 4);
    rig.accept(operator(ADA), decide_approval(refused, false));
    let record = rig.last_audit();
    assert_eq!(record.action, AuditAction::ApprovalDeny);
    assert_eq!(record.details.to_string(), "approval 1 for operator/hugo: who is that?");

    let taken_back = requested(&mut rig, HUGO, 4);
    rig.accept(operator(ADA), decide_approval(taken_back, true));
    rig.accept(operator(ROOT), decide_approval(taken_back, false));

    for number in [refused, taken_back] {
        let rejection = rig.refuse(operator(HUGO), disclose_by(4, number));
        assert_eq!(rejection, unusable(Unusable::Denied));
    }
}

#[test]
fn approval_is_invalid_while_the_approver_lacks_the_right() {
    let mut rig = rig_with_controls(with_dual_control);
    let number = requested(&mut rig, HUGO, 4);
    rig.accept(operator(ADA), decide_approval(number, true));

    rig.accept(operator(ROOT), deny("operator/ada"));
    let gone = Rejection::ApproverRevoked(operator(ADA));
    assert_eq!(rig.refuse(operator(HUGO), disclose_by(4, number)), gone);

    rig.enact(allow("operator/ada"));
    rig.accept(operator(ROOT), revoke(ADA, Role::AdvancedHelpDesk));
    assert_eq!(rig.refuse(operator(HUGO), disclose_by(4, number)), gone);

    rig.enact(grant(ADA, Role::Administrator));
    rig.accept(operator(HUGO), disclose_by(4, number));
}

#[test]
fn approval_is_invalid_while_the_approver_certificate_is_denied() {
    let mut rig = rig_with_controls(with_dual_control);
    let denied = DenialSubject::Certificate(fingerprint(7)).to_string();
    let approved = |rig: &mut Rig, presented, id| {
        let number = requested(rig, HUGO, 4);
        let decide = decide_approval(number, true);
        rig.send_with(operator(ADA), certificate(presented), id, decide).outcome.unwrap();
        number
    };

    let stolen = approved(&mut rig, 7, 901);
    let by_another = approved(&mut rig, 8, 902);

    rig.accept(operator(ROOT), deny(&denied));
    let gone = Rejection::ApproverRevoked(operator(ADA));
    assert_eq!(rig.refuse(operator(HUGO), disclose_by(4, stolen)), gone);
    rig.accept(operator(HUGO), disclose_by(4, by_another));

    rig.enact(allow(&denied));
    rig.accept(operator(HUGO), disclose_by(4, stolen));
}

#[test]
fn scoped_grants_request_and_approve_only_within_their_groups() {
    let mut rig = rig_with_controls(with_dual_control);
    let advanced = |grantee, group| grant_for(grantee, Role::AdvancedHelpDesk, &[group]);
    rig.enact(advanced("bea", "berlin"));
    rig.enact(advanced("vera", "vip"));
    let number = requested(&mut rig, HUGO, 4);

    for body in [decide_approval(number, true), decide_approval(number, false), request_approval(4)]
    {
        assert_eq!(rig.refuse(operator("bea"), body), Rejection::OutsideGroups);
    }

    let unknown = rig.refuse(operator("bea"), decide_approval(99, true));
    assert_eq!(unknown, Rejection::OutsideGroups, "the same answer as for another group's request");

    rig.accept(operator("vera"), decide_approval(number, true));
    rig.enact(advanced("vera", "berlin"));
    let gone = rig.refuse(operator(HUGO), disclose_by(4, number));
    assert_eq!(gone, Rejection::ApproverRevoked(operator("vera")));
    assert_eq!(rig.refuse(operator("vera"), request_approval(4)), Rejection::OutsideGroups);
}

#[test]
fn approved_disclosure_bypasses_quotas_and_is_not_charged() {
    let mut rig = rig_with_controls(|parts| {
        parts.requester_hour = 1;
        parts.cluster_hour = 1;
    });

    let number = requested(&mut rig, HUGO, 1);
    rig.accept(operator(ADA), decide_approval(number, true));
    rig.accept(operator(HUGO), disclose_by(1, number));

    rig.accept(operator(HUGO), by_hugo(1));
    rig.refuse(operator(HUGO), by_hugo(1));

    let number = requested(&mut rig, HUGO, 1);
    rig.accept(operator(ADA), decide_approval(number, true));
    rig.accept(operator(HUGO), disclose_by(1, number));
}

#[test]
fn approval_request_needs_a_user_and_an_existing_key() {
    let mut rig = rig_with_controls(with_dual_control);
    assert_eq!(rig.refuse(operator(HUGO), request_approval(9)), Rejection::UnknownKey);

    let CommandBody::RequestApproval(named) = request_approval(4) else { unreachable!() };
    let nameless = || CommandBody::RequestApproval(RequestApproval { user: None, ..named.clone() });
    assert_eq!(rig.refuse(operator(HUGO), nameless()), Rejection::UserRequired);
    rig.accept(operator(ADA), nameless());
}

#[test]
fn repeated_approval_request_or_decision_is_idempotent() {
    let mut rig = rig_with_controls(with_dual_control);
    let first = rig.send(operator(HUGO), 7, request_approval(4)).outcome;
    rig.now += MINUTE;
    assert_eq!(rig.send(operator(HUGO), 7, request_approval(4)).outcome, first);
    assert_eq!(rig.machine.meta().approvals, 1);

    for _ in 0..2 {
        let decided = rig.send(operator(ADA), 8, decide_approval(1, true)).outcome;
        assert_eq!(decided, Ok(Accepted::Done { changed: true }));
    }

    assert_eq!(
        rig.refuse_as(operator(ADA), 8, decide_approval(1, false)),
        Rejection::RequestIdReused
    );
}

#[test]
fn open_approvals_are_limited_and_closed_ones_are_evicted() {
    let mut rig = rig_with_controls(with_dual_control);
    for _ in 0..MAX_REQUESTER_APPROVALS {
        requested(&mut rig, HUGO, 4);
    }

    let most = u64::try_from(MAX_REQUESTER_APPROVALS).unwrap();
    let refused = rig.refuse(operator(HUGO), request_approval(4));
    assert_eq!(refused, Rejection::TooManyApprovals(most));
    requested(&mut rig, ADA, 4);

    let mut last = rig.machine.meta().approvals;
    while last < MAX_APPROVALS {
        rig.now += APPROVAL_REQUEST_TTL_MS;
        for _ in 0..MAX_REQUESTER_APPROVALS.min(usize::try_from(MAX_APPROVALS - last).unwrap()) {
            last = requested(&mut rig, HUGO, 4);
        }
    }
    assert_eq!(rig.machine.meta().approvals_kept, MAX_APPROVALS);

    rig.now += APPROVAL_REQUEST_TTL_MS;
    assert_eq!(requested(&mut rig, ADA, 4), MAX_APPROVALS + 1);
    let kept = query::approvals(rig.store(), None, 9).unwrap();
    assert_eq!(
        kept.iter().map(|approval| approval.id.get()).collect::<Vec<_>>(),
        [MAX_APPROVALS + 1]
    );
    assert_eq!(rig.machine.meta().approvals_kept, 1);

    let meta = rig.machine.meta();
    assert_eq!(Digest::recount(rig.store().records()), meta.record_totals());
}
