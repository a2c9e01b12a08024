//! Tests of withdrawn agent CAs.

use holdfast_core::domain::*;

use super::issued_certificate;
use crate::testing::*;
use crate::*;

const START_MS: u64 = 1_700_000_000_000;

/// Returns a state machine with two of the cluster's own CAs.
fn rig() -> Rig {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), agent_ca(1, 1));
    rig.accept(operator(ROOT), agent_ca(2, 2));
    rig
}

fn escrow(n: u8) -> CommandBody {
    CommandBody::Escrow(escrow_of(1, n, n, 0, n))
}

/// Returns an enrolment whose certificate was issued by the second CA.
fn enrol_into_newest(device_number: u8, fill: u8) -> CommandBody {
    let CommandBody::Enrol(enrol) = enrol_of(1, device_number, 1, fill) else { unreachable!() };
    let certificate = DeviceCertificate { agent_ca: 2, ..enrol.certificate };
    CommandBody::Enrol(Enrol { certificate, ..enrol })
}

#[test]
fn certificates_of_a_withdrawn_ca_are_rejected_until_it_is_allowed() {
    let mut rig = rig();

    rig.accept(operator(ROOT), deny("agent-ca/1"));
    let refused = rig.send_with(agent(1), certificate_by(1, 7), 1, escrow(1)).outcome;
    assert_eq!(refused, Err(Rejection::AgentCaWithdrawn(1)));
    assert_eq!(rig.last_audit().outcome.as_str(), "AGENT_CA_WITHDRAWN");

    for (n, other) in [(2, certificate_by(2, 7)), (3, certificate_by(0, 7)), (4, certificate(7))] {
        assert!(rig.send_with(agent(1), other, n.into(), escrow(n)).outcome.is_ok(), "{other:?}");
    }

    rig.accept(operator(ROOT), deny("agent-ca/0"));
    let refused = rig.send_with(agent(1), certificate_by(0, 7), 8, escrow(8)).outcome;
    assert_eq!(refused, Err(Rejection::AgentCaWithdrawn(0)), "those that are configured");

    rig.accept(operator(ROOT), allow("agent-ca/1"));
    assert!(rig.send_with(agent(1), certificate_by(1, 7), 9, escrow(9)).outcome.is_ok());

    let listed = query::denials(rig.store(), None, 9).unwrap();
    assert_eq!(listed.len(), 1);
    assert_eq!(listed[0].subject, DenialSubject::AgentCa(0));
}

#[test]
fn the_newest_or_only_ca_cannot_be_withdrawn() {
    let mut rig = Rig::ready();
    assert_eq!(rig.refuse(operator(ROOT), deny("agent-ca/0")), Rejection::LastAgentCa(0));
    assert_eq!(rig.refuse(operator(ROOT), deny("agent-ca/1")), Rejection::UnknownAgentCa(1));

    rig.accept(operator(ROOT), agent_ca(1, 1));
    assert_eq!(rig.refuse(operator(ROOT), deny("agent-ca/1")), Rejection::LastAgentCa(1));
    rig.accept(operator(ROOT), deny("agent-ca/0"));

    rig.accept(operator(ROOT), agent_ca(2, 2));
    rig.accept(operator(ROOT), deny("agent-ca/1"));
    assert_eq!(rig.refuse(operator(ROOT), deny("agent-ca/2")), Rejection::LastAgentCa(2));

    let refused = rig.refuse(operator(HUGO), deny("agent-ca/0"));
    assert!(matches!(refused, Rejection::NotGranted { .. }), "{refused}");
}

#[test]
fn early_renewal_is_allowed_only_to_move_to_the_newest_ca() {
    let mut rig = rig();
    rig.accept(operator(ROOT), issue_for(1, group("berlin", 2)));
    rig.accept(node(1), enrol_of(1, 1, 1, 1));
    rig.accept(node(1), enrol_into_newest(3, 3));
    rig.now = START_MS + 86_400_000;

    let mut renew = |n: u8, shown| {
        let body = renew_of(n, n, n, START_MS);
        let CommandBody::Renew(renew) = body else { unreachable!() };
        let certificate = DeviceCertificate { agent_ca: 2, ..renew.certificate };
        let body = CommandBody::Renew(Renew { certificate, ..renew });
        rig.send_with(agent(n), shown, n.into(), body).outcome
    };

    assert!(renew(1, issued_certificate(1)).is_ok());
    assert!(renew(2, certificate_by(0, 7)).is_ok(), "a configured one");

    let due = at(START_MS + 60 * 86_400_000);
    let by_newest =
        issued_certificate(3).map(|shown| PresentedCertificate { agent_ca: Some(2), ..shown });
    assert_eq!(renew(3, by_newest), Err(Rejection::RenewalTooEarly(due)));
}

#[test]
fn enrolment_signed_by_a_withdrawn_ca_is_rejected() {
    let mut rig = rig();
    rig.accept(operator(ROOT), issue_for(1, group("berlin", 1)));
    rig.accept(operator(ROOT), deny("agent-ca/1"));

    // The receiving node had not yet learnt of the withdrawal. The token stays valid.
    assert_eq!(rig.refuse(node(1), enrol_of(1, 1, 1, 1)), Rejection::UnknownAgentCa(1));
    rig.accept(node(1), enrol_into_newest(1, 2));
}
