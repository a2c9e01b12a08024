//! Tests of the deny-list.

use holdfast_core::domain::limits::MAX_DENIALS;
use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;

const CHANGED: Outcome = Ok(Accepted::Done { changed: true });
const UNCHANGED: Outcome = Ok(Accepted::Done { changed: false });

fn denied(actor: &Actor) -> Rejection {
    Rejection::CertificateDenied(actor.clone())
}

/// Returns commands that each kind of actor is permitted to send.
fn permitted_commands() -> Vec<(Actor, CommandBody)> {
    vec![
        (agent(1), CommandBody::Escrow(escrow_of(1, 1, 1, 0, 1))),
        (agent(1), CommandBody::ReportCompliance(report_of(1, vec![]))),
        (operator(HUGO), CommandBody::FindKeys(FindQuery::Prefix(protector(1).prefix()))),
        (operator(HUGO), disclose_of(1, 1, Some("eve"))),
        (operator(ODO), CommandBody::AuditRead { details: note("all") }),
        (operator("second"), grant("x", Role::HelpDesk)),
        (operator("second"), deny("agent/01010101-0101-0101-0101-010101010101")),
        (operator("second"), allow("node/2")),
        (operator("second"), CommandBody::ClusterChange { details: note("add node/4") }),
        (node(1), CommandBody::Refusals(Vec::new())),
    ]
}

/// Returns a state machine with a second administrator and three members.
fn rig() -> Rig {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), grant("second", Role::Administrator));
    rig.entry(membership(b"three", &[1, 2, 3]));
    rig
}

#[test]
fn only_administrators_deny_and_allow() {
    for body in [deny("node/2"), allow("node/2")] {
        let mut rig = rig();

        for actor in [operator(HUGO), operator(ADA), operator(ODO), agent(1), node(1)] {
            let refused = rig.refuse(actor, body.clone());
            assert!(matches!(refused, Rejection::NotGranted { .. }), "{refused:?}");
        }

        rig.accept(operator(ROOT), body);
    }
}

#[test]
fn denied_identity_is_rejected_until_it_is_allowed_again() {
    for (index, (actor, body)) in permitted_commands().into_iter().enumerate() {
        let mut rig = rig();
        rig.escrow(escrow_of(2, 2, 1, 0, 9));
        rig.accept(agent(1), CommandBody::ReportCompliance(report_of(1, vec![])));
        let body = if index == 0 { CommandBody::Escrow(escrow_of(1, 1, 3, 0, 1)) } else { body };

        let subject = actor.to_string();
        rig.accept(operator(ROOT), deny(&subject));

        for certificate in [None, certificate(7)] {
            let applied = rig.send_with(actor.clone(), certificate, 7, body.clone());
            assert_eq!(applied.outcome, Err(denied(&actor)), "{body:?}");
        }
        assert_eq!(rig.refuse(actor.clone(), body.clone()), denied(&actor));

        rig.accept(operator(ROOT), allow(&subject));
        rig.accept(actor, body);
    }
}

#[test]
fn denied_certificate_does_not_block_the_holders_other_certificates() {
    let mut rig = rig();
    let subject = DenialSubject::Certificate(fingerprint(7)).to_string();
    rig.accept(operator(ROOT), deny(&subject));
    let find = || CommandBody::FindKeys(FindQuery::Prefix(protector(1).prefix()));
    let hugo = operator(HUGO);
    let ada = operator(ADA);

    let refused = rig.send_with(hugo.clone(), certificate(7), 1, find()).outcome;
    assert_eq!(refused, Err(denied(&hugo)));
    assert_eq!(rig.last_audit().outcome.as_str(), "CERTIFICATE_DENIED");

    // The owner of the certificate does not matter.
    let refused = rig.send_with(ada.clone(), certificate(7), 1, find()).outcome;
    assert_eq!(refused, Err(denied(&ada)));

    for other in [None, certificate(8)] {
        assert!(rig.send_with(hugo.clone(), other, 1, find()).outcome.is_ok());
    }

    rig.accept(operator(ROOT), allow(&subject));
    assert!(rig.send_with(hugo, certificate(7), 9, find()).outcome.is_ok());
}

#[test]
fn denial_takes_effect_in_log_order_within_a_batch() {
    let mut rig = rig();
    let find = || CommandBody::FindKeys(FindQuery::Prefix(protector(1).prefix()));

    let outcomes = rig.batch([
        (operator(HUGO), find()),
        (operator(ROOT), deny("operator/hugo")),
        (operator(HUGO), find()),
    ]);

    assert!(outcomes[0].is_ok());
    assert_eq!(outcomes[1..], [CHANGED, Err(denied(&operator(HUGO)))]);
}

#[test]
fn retry_is_rejected_if_the_actor_was_denied_since() {
    let mut rig = rig();
    rig.escrow(escrow_of(1, 1, 1, 0, 1));
    let body = disclose_of(1, 1, Some("eve"));
    assert!(rig.send(operator(HUGO), 7, body.clone()).outcome.is_ok());

    rig.accept(operator(ROOT), deny("operator/hugo"));
    assert_eq!(rig.refuse_as(operator(HUGO), 7, body), denied(&operator(HUGO)));
}

#[test]
fn denying_and_allowing_are_idempotent_and_the_first_reason_stays() {
    let mut rig = rig();
    assert_eq!(rig.run(operator(ROOT), deny("operator/hugo")).outcome, CHANGED);
    let record = rig.last_audit();
    assert_eq!((record.action, record.outcome), (AuditAction::Deny, AuditOutcome::Ok));
    assert_eq!(record.details.to_string(), "operator/hugo: laptop stolen");

    let again = CommandBody::Deny {
        subject: "operator/hugo".parse().unwrap(),
        reason: name("another reason"),
    };
    assert_eq!(rig.run(operator("second"), again).outcome, UNCHANGED);

    let listed = query::denials(rig.store(), None, 9).unwrap();
    assert_eq!(listed.len(), 1);
    assert_eq!(listed[0].reason.as_str(), "laptop stolen");
    assert_eq!(listed[0].denied_by, operator(ROOT));

    assert_eq!(rig.run(operator(ROOT), allow("operator/hugo")).outcome, CHANGED);
    assert_eq!(rig.last_audit().action, AuditAction::Allow);
    assert_eq!(rig.run(operator(ROOT), allow("operator/hugo")).outcome, UNCHANGED);
    assert_eq!(query::denials(rig.store(), None, 9).unwrap(), []);
}

#[test]
fn last_active_administrator_cannot_be_denied_or_revoked() {
    let mut rig = Rig::ready();
    let alone = rig.refuse(operator(ROOT), deny("operator/root"));
    assert_eq!(alone, Rejection::LastAdministrator);

    rig.accept(operator(ROOT), grant("second", Role::Administrator));
    rig.accept(operator(ROOT), deny("operator/second"));

    // There are two administrators, but one of them is denied.
    let last = rig.refuse(operator(ROOT), deny("operator/root"));
    assert_eq!(last, Rejection::LastAdministrator);
    let last = rig.refuse(operator(ROOT), revoke(ROOT, Role::Administrator));
    assert_eq!(last, Rejection::LastAdministrator);

    rig.accept(operator(ROOT), revoke("second", Role::Administrator));
}

#[test]
fn only_the_retry_of_a_self_denial_is_still_answered() {
    let mut rig = rig();
    let own_certificate = DenialSubject::Certificate(fingerprint(7)).to_string();
    let mut send =
        |request, body| rig.send_with(operator(ROOT), certificate(7), request, body).outcome;

    assert_eq!(send(7, deny(&own_certificate)), CHANGED);
    assert_eq!(send(7, deny(&own_certificate)), CHANGED);

    for (request, body) in [(8, deny(&own_certificate)), (9, allow(&own_certificate))] {
        let refused = send(request, body);
        assert!(matches!(refused, Err(Rejection::CertificateDenied(_))), "{refused:?}");
    }

    let identity = rig.refuse(operator(ROOT), deny("operator/root"));
    assert_eq!(identity, Rejection::SecondPersonRequired, "another name may be nobody's");

    rig.accept(operator("second"), allow(&own_certificate));
}

#[test]
fn last_administrator_cannot_deny_the_certificate_in_use() {
    let mut rig = Rig::ready();
    let own_certificate = DenialSubject::Certificate(fingerprint(7)).to_string();
    let refused = rig.send_with(operator(ROOT), certificate(7), 1, deny(&own_certificate)).outcome;
    assert_eq!(refused, Err(Rejection::LastAdministrator));

    // Deny the stolen certificate, using a new one from the operator CA.
    assert_eq!(
        rig.send_with(operator(ROOT), certificate(8), 1, deny(&own_certificate)).outcome,
        CHANGED
    );
}

#[test]
fn only_one_member_can_be_denied_at_a_time() {
    let mut rig = rig();
    rig.accept(operator(ROOT), deny("node/9"));
    rig.accept(operator(ROOT), deny("node/2"));
    assert_eq!(rig.refuse(operator(ROOT), deny("node/3")), Rejection::TooManyNodesDenied);

    rig.entry(membership(b"other", &[1, 3, 4]));
    rig.accept(operator(ROOT), deny("node/3"));

    let mut two_members = Rig::ready();
    two_members.entry(membership(b"two", &[1, 2]));
    assert_eq!(two_members.refuse(operator(ROOT), deny("node/2")), Rejection::TooManyNodesDenied);
}

#[test]
fn the_list_has_at_most_10000_entries() {
    let mut rig = rig();
    let body = |n: u64| {
        let mut sha256 = [0; 32];
        sha256[..8].copy_from_slice(&n.to_be_bytes());
        let subject = DenialSubject::Certificate(Fingerprint::from_bytes(sha256));
        CommandBody::Deny { subject, reason: name("laptop stolen") }
    };

    rig.batch((0..MAX_DENIALS).map(|n| (operator(ROOT), body(n))));
    assert_eq!(rig.machine.meta().denials, 10_000);

    let refused = rig.refuse(operator(ROOT), body(MAX_DENIALS));
    assert_eq!(refused, Rejection::TooManyDenials(10_000));
    assert_eq!(rig.run(operator(ROOT), body(5)).outcome, UNCHANGED);

    let CommandBody::Deny { subject, .. } = body(5) else { unreachable!() };
    rig.accept(operator(ROOT), CommandBody::Allow { subject });
    rig.accept(operator(ROOT), body(MAX_DENIALS));
}

#[test]
fn deny_list_pagination_returns_each_entry_once() {
    let mut rig = rig();
    let own_certificate = DenialSubject::Certificate(fingerprint(7)).to_string();
    let subjects = ["operator/hugo", "node/9", &own_certificate, "operator/hugo-two"];
    for subject in subjects {
        rig.accept(operator(ROOT), deny(subject));
    }

    let mut listed = Vec::new();
    let mut after = None;
    loop {
        let page = query::denials(rig.store(), after.as_ref(), 1).unwrap();
        let Some(denial) = page.into_iter().next() else { break };
        listed.push(denial.subject.to_string());
        after = Some(denial.subject);
    }

    assert_eq!(listed, ["node/9", "operator/hugo", "operator/hugo-two", &own_certificate]);
}
