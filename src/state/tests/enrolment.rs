//! Tests of enrolment: tokens, agent CAs and the issuing of certificates.

mod expired_renewal;
mod placement;
pub(super) mod withdrawal;

use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;

const CHANGED: Outcome = Ok(Accepted::Done { changed: true });
const UNCHANGED: Outcome = Ok(Accepted::Done { changed: false });

/// Returns a state machine with an agent CA. Its clock is at the start of the validity of the
/// certificates from [`enrol_of`].
fn rig() -> Rig {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), agent_ca(1, 0xca));
    rig
}

fn issued(binding: TokenBinding) -> Rig {
    let mut rig = rig();
    rig.accept(operator(ROOT), issue_for(1, binding));
    rig
}

pub(super) fn expect_enrolled(applied: Applied) -> Enrolled {
    match applied.outcome {
        Ok(Accepted::Enrolled(enrolled)) => enrolled,
        other => panic!("{other:?}"),
    }
}

fn used(rig: &Rig) -> u32 {
    query::token(rig.store(), token_id(1)).unwrap().unwrap().used
}

#[track_caller]
fn assert_last_audit(rig: &Rig, action: AuditAction, outcome: &str, device: DeviceId) {
    let record = rig.last_audit();
    assert_eq!(record.action, action);
    assert_eq!(record.outcome.as_str(), outcome);
    assert_eq!(record.device, Some(device));
}

#[test]
fn only_administrators_create_cas_and_issue_and_revoke_tokens() {
    let binding = group("berlin", 1);
    for body in
        [agent_ca(2, 1), issue_for(2, binding.clone()), CommandBody::RevokeToken(token_id(1))]
    {
        let mut rig = issued(binding.clone());

        for actor in [operator(HUGO), operator(ADA), operator(ODO), agent(1), node(1)] {
            let refused = rig.refuse(actor, body.clone());
            assert!(matches!(refused, Rejection::NotGranted { .. }), "{refused:?}");
        }

        assert_eq!(rig.accept(operator(ROOT), body), Accepted::Done { changed: true });
    }
}

#[test]
fn single_token_enrols_once_and_a_replay_is_rejected() {
    let mut rig = issued(group("berlin", 1));

    let first = expect_enrolled(rig.send(node(1), 7, enrol_of(1, 1, 1, 0x11)));
    assert_eq!(first.certificate, device_certificate(1, 0x11, 1_700_000_000_000).der);
    assert!(!first.repeated);
    assert_last_audit(&rig, AuditAction::Enrol, "ok", device(1));
    assert_eq!(used(&rig), 1);

    // The token is used up for any other key.
    assert_eq!(rig.refuse_as(node(1), 7, enrol_of(1, 1, 2, 0x22)), Rejection::TokenUsed);
    assert_eq!(rig.refuse(node(2), enrol_of(1, 2, 2, 0x22)), Rejection::TokenUsed);
    let kept = query::enrolment(rig.store(), device(1)).unwrap().unwrap();
    assert_eq!(kept.certificate.der, first.certificate);
}

#[test]
fn enrolment_retry_through_any_node_gets_the_stored_certificate() {
    let mut rig = issued(group("berlin", 1));
    let first = expect_enrolled(rig.send(node(1), 7, enrol_of(1, 1, 1, 0x11)));

    // The response was lost. Another node has signed a new certificate, and the token has since
    // expired.
    rig.now += 2 * TTL_MS;

    let again = expect_enrolled(rig.send(node(2), 7, enrol_of(1, 1, 1, 0x99)));
    assert_eq!(again, Enrolled { repeated: true, ..first });
    assert_last_audit(&rig, AuditAction::Enrol, "repeated", device(1));
    assert_eq!(used(&rig), 1);
}

#[test]
fn each_invalid_token_is_rejected_with_its_own_reason() {
    let mut rig = issued(group("berlin", 1));
    assert_eq!(rig.refuse(node(1), enrol_of(9, 1, 1, 1)), Rejection::UnknownToken);

    let CommandBody::Enrol(enrol) = enrol_of(1, 1, 1, 1) else { unreachable!() };
    let forged = CommandBody::Enrol(Enrol { token_digest: [9; 32], ..enrol.clone() });
    assert_eq!(rig.refuse(node(1), forged), Rejection::UnknownToken);

    let other_ca = DeviceCertificate { agent_ca: 2, ..enrol.certificate.clone() };
    let unknown = CommandBody::Enrol(Enrol { certificate: other_ca, ..enrol });
    assert_eq!(rig.refuse(node(1), unknown), Rejection::UnknownAgentCa(2));

    // The token is still valid at its exact expiry time.
    rig.now += TTL_MS + 1;
    let end = at(rig.now - 1);
    assert_eq!(rig.refuse(node(1), enrol_of(1, 1, 1, 1)), Rejection::TokenExpired(end));

    // A node whose clock is behind does not revive the token.
    rig.now -= 10;
    assert_eq!(rig.refuse(node(1), enrol_of(1, 1, 1, 1)), Rejection::TokenExpired(end));

    rig.accept(operator(ROOT), CommandBody::RevokeToken(token_id(1)));
    assert_eq!(rig.refuse(node(1), enrol_of(1, 1, 1, 1)), Rejection::TokenRevoked);
    assert_eq!(used(&rig), 0);
}

#[test]
fn only_nodes_may_propose_an_enrolment() {
    let mut rig = issued(group("berlin", 1));
    for actor in [agent(1), operator(ROOT)] {
        let refused = rig.refuse(actor, enrol_of(1, 1, 1, 1));
        assert!(matches!(refused, Rejection::NotGranted { .. }), "{refused:?}");
    }
}

#[test]
fn group_token_enrols_at_most_its_count_of_devices() {
    let mut rig = issued(group("berlin", 2));
    for number in [1, 2] {
        expect_enrolled(rig.run(node(1), enrol_of(1, number, number, number)));
        assert_eq!(
            query::groups_of(rig.store(), device(number)).unwrap(),
            [group_name("berlin")].into()
        );
    }

    assert_eq!(rig.refuse(node(1), enrol_of(1, 3, 3, 3)), Rejection::TokenUsed);
    assert_eq!(rig.machine.meta().enrolled, 2);
}

#[test]
fn neither_a_retry_nor_another_key_changes_an_existing_record() {
    let mut rig = issued(group("berlin", 5));
    expect_enrolled(rig.run(node(1), enrol_on(firmware(1), 1, 1, 1)));
    assert_eq!(rig.last_audit().details.get(Detail::FirmwareUuid), Some(&*firmware(1).to_string()));

    rig.accept(operator(ROOT), remove_from_group(1, "berlin"));
    let changed = rig.changes(|rig| {
        assert!(expect_enrolled(rig.run(node(2), enrol_on(firmware(2), 1, 1, 1))).repeated)
    });
    assert_eq!(changed, [(Table::Meta, 1), (Table::Audit, 1)]);

    assert_eq!(rig.refuse(node(1), enrol_of(1, 1, 2, 2)), Rejection::DeviceIdTaken);
}

#[test]
fn denied_device_cannot_re_enrol_with_a_token() {
    let mut rig = issued(group("berlin", 5));
    let first = rig.send(node(1), 7, enrol_of(1, 1, 1, 0x11));
    expect_enrolled(first);

    rig.accept(operator(ROOT), deny(&agent(1).to_string()));
    let denied = Rejection::CertificateDenied(agent(1));
    assert_eq!(rig.refuse(node(1), enrol_of(1, 1, 2, 0x22)), denied);
    // A retry of its earlier enrolment is rejected too.
    assert_eq!(rig.refuse_as(node(1), 7, enrol_of(1, 1, 1, 0x33)), denied);
    assert_eq!(rig.refuse(agent(1), renew_of(1, 1, 1, 0)), denied);

    rig.accept(operator(ROOT), allow(&agent(1).to_string()));
    assert!(expect_enrolled(rig.run(node(1), enrol_of(1, 1, 1, 0x22))).repeated);
}

#[test]
fn device_renews_its_own_certificate_after_two_thirds_of_its_lifetime() {
    let mut rig = issued(group("berlin", 1));
    expect_enrolled(rig.run(node(1), enrol_of(1, 1, 1, 0x11)));
    let begin = 1_700_000_000_000;
    let due = begin + 60 * 86_400_000;

    rig.now = due - 1;
    let early = rig.refuse(agent(1), renew_of(1, 2, 0x22, begin));
    assert_eq!(early, Rejection::RenewalTooEarly(at(due)));
    assert_eq!(rig.refuse(agent(2), renew_of(1, 2, 0x22, begin)), Rejection::ForeignDevice);

    rig.now = due;
    let presented = Some(Fingerprint::of(&[0x11; 10]).into());
    let renewed =
        expect_enrolled(rig.send_with(agent(1), presented, 8, renew_of(1, 2, 0x22, begin)));
    assert_eq!(renewed.certificate, vec![0x22; 10]);
    assert_last_audit(&rig, AuditAction::Renew, "ok", device(1));
    assert_eq!(rig.last_audit().details.code(Detail::Cause), None);

    // A retry gets the lost response, regardless of the certificate that was signed for the retry.
    let again = expect_enrolled(rig.send_with(agent(1), presented, 8, renew_of(1, 2, 0x99, begin)));
    assert_eq!(again, Enrolled { repeated: true, ..renewed });

    // A later renewal with the old certificate may come from the device, or from an attacker with a
    // copy.
    let other = expect_enrolled(rig.send_with(agent(1), presented, 9, renew_of(1, 3, 0x33, begin)));
    assert_eq!(other.certificate, vec![0x33; 10]);
    assert_eq!(rig.last_audit().details.code(Detail::Cause), Some(AuditCode::OlderCertificate));
    let known = query::enrolment(rig.store(), device(1)).unwrap().unwrap();
    assert_eq!(known.token, Some(token_id(1)));
}

/// Returns a certificate of the cluster's first CA, as [`enrol_of`] and [`renew_of`] create it.
pub(super) fn issued_certificate(fill: u8) -> Option<PresentedCertificate> {
    Some(PresentedCertificate { fingerprint: Fingerprint::of(&[fill; 10]), agent_ca: Some(1) })
}

#[test]
fn certificate_forged_with_a_ca_key_cannot_be_renewed() {
    let mut rig = issued(group("berlin", 5));
    rig.now = 1_700_000_000_000;
    expect_enrolled(rig.run(node(1), enrol_of(1, 1, 1, 0x11)));

    let forged =
        rig.send_with(agent(1), issued_certificate(0x66), 7, renew_of(1, 9, 0x67, 0)).outcome;
    assert_eq!(forged, Err(Rejection::UnknownCertificate));
    assert_last_audit(&rig, AuditAction::Renew, "UNKNOWN_CERTIFICATE", device(1));

    // The same applies to a device that is unknown to the cluster.
    let forged =
        rig.send_with(agent(2), issued_certificate(0x66), 8, renew_of(2, 9, 0x67, 0)).outcome;
    assert_eq!(forged, Err(Rejection::UnknownCertificate));

    expect_enrolled(rig.send_with(agent(1), issued_certificate(0x11), 9, renew_of(1, 2, 0x22, 0)));
    // The response and the new private key were lost, so the device presents its previous
    // certificate.
    expect_enrolled(rig.send_with(agent(1), issued_certificate(0x11), 10, renew_of(1, 3, 0x33, 0)));

    for n in 0x34..0x38 {
        expect_enrolled(rig.send_with(
            agent(1),
            issued_certificate(n - 1),
            n.into(),
            renew_of(1, n, n, 0),
        ));
    }

    let known = query::enrolment(rig.store(), device(1));
    let limit = limits::MAX_EARLIER_CERTIFICATES;
    assert_eq!(known.unwrap().unwrap().earlier.len(), limit);

    let forgotten =
        rig.send_with(agent(1), issued_certificate(0x11), 90, renew_of(1, 4, 0x44, 0)).outcome;
    assert_eq!(forgotten, Err(Rejection::UnknownCertificate));
}

#[test]
fn a_device_with_a_certificate_from_elsewhere_renews_into_the_cluster() {
    let mut rig = rig();
    rig.now = 1_700_000_000_000 + 61 * 86_400_000;
    let presented = certificate(7);

    expect_enrolled(rig.send_with(agent(4), presented, 8, renew_of(4, 2, 0x22, 1_700_000_000_000)));
    assert_eq!(rig.last_audit().details.code(Detail::Cause), Some(AuditCode::OtherCa));
    let meta = rig.machine.meta();
    assert_eq!(meta.enrolled, 1);
}

#[test]
fn ca_numbers_are_sequential_and_creation_is_idempotent() {
    let mut rig = Rig::ready();
    assert_eq!(rig.refuse(operator(ROOT), agent_ca(2, 1)), Rejection::AgentCaNumber(1));
    assert_eq!(rig.send(operator(ROOT), 5, agent_ca(1, 1)).outcome, CHANGED);

    // The retry carries a CA that another node generated.
    assert_eq!(rig.send(operator(ROOT), 5, agent_ca(1, 9)).outcome, UNCHANGED);
    let other = rig.refuse_as(operator(ROOT), 5, agent_ca(2, 9));
    assert_eq!(other, Rejection::RequestIdReused);
    assert_eq!(rig.refuse(operator(ROOT), agent_ca(1, 1)), Rejection::AgentCaNumber(2));

    for number in 2..=16 {
        rig.accept(operator(ROOT), agent_ca(number, 1));
    }
    assert_eq!(rig.refuse(operator(ROOT), agent_ca(17, 1)), Rejection::TooManyAgentCas(16));

    let cas = query::agent_cas(rig.store()).unwrap();
    assert_eq!(cas.iter().map(|ca| ca.number).collect::<Vec<_>>(), (1..=16).collect::<Vec<_>>());
    assert_eq!(cas[0].certificate, vec![1; 8]);
    assert_eq!(query::keyring(rig.store()).unwrap().unwrap().agent_cas, cas);

    // A withdrawn CA no longer counts towards the limit, and keeps its number.
    rig.accept(operator(ROOT), deny("agent-ca/3"));
    rig.accept(operator(ROOT), agent_ca(17, 1));
    assert_eq!(rig.refuse(operator(ROOT), agent_ca(18, 1)), Rejection::TooManyAgentCas(16));
}

#[test]
fn issuing_and_revoking_tokens_is_idempotent() {
    let mut rig = rig();
    let body = issue_for(1, group("berlin", 1));
    assert_eq!(rig.send(operator(ROOT), 5, body.clone()).outcome, CHANGED);
    assert_eq!(rig.last_audit().action, AuditAction::TokenIssue);

    rig.now += 1000;
    assert_eq!(rig.send(operator(ROOT), 5, body.clone()).outcome, CHANGED);
    let token = query::token(rig.store(), token_id(1)).unwrap().unwrap();
    assert_eq!(token.expires_at, at(rig.now - 1000 + TTL_MS), "a retry does not prolong it");

    assert_eq!(rig.refuse(operator(ROOT), body), Rejection::TokenExists);

    let revoke = CommandBody::RevokeToken(token_id(1));
    assert_eq!(rig.run(operator(ROOT), revoke.clone()).outcome, CHANGED);
    assert_eq!(rig.last_audit().action, AuditAction::TokenRevoke);
    assert_eq!(rig.run(operator(ROOT), revoke).outcome, UNCHANGED);

    let unknown = rig.refuse(operator(ROOT), CommandBody::RevokeToken(token_id(9)));
    assert_eq!(unknown, Rejection::UnknownToken);
}

#[test]
fn token_limit_is_10000_and_invalid_tokens_are_evicted() {
    let mut rig = rig();
    let body = |n: u64| {
        let id = TokenId::new(uuid::Uuid::from_u128(u128::from(n)));
        let binding = group("berlin", 1);
        CommandBody::IssueToken(IssueToken { id, digest: [1; 32], binding, ttl_ms: TTL_MS })
    };

    let outcomes = rig.batch((0..limits::MAX_TOKENS).map(|n| (operator(ROOT), body(n))));
    assert!(outcomes.iter().all(|outcome| *outcome == CHANGED));
    assert_eq!(rig.machine.meta().tokens, 10_000);

    let full = rig.refuse(operator(ROOT), body(limits::MAX_TOKENS));
    assert_eq!(full, Rejection::TooManyTokens(10_000));

    let revoked = TokenId::new(uuid::Uuid::from_u128(5));
    rig.accept(operator(ROOT), CommandBody::RevokeToken(revoked));
    rig.accept(operator(ROOT), body(limits::MAX_TOKENS));
    assert_eq!(rig.machine.meta().tokens, 10_000);
    assert_eq!(query::token(rig.store(), revoked).unwrap(), None);

    rig.now += TTL_MS + 1;
    rig.accept(operator(ROOT), body(limits::MAX_TOKENS + 1));
    assert_eq!(rig.machine.meta().tokens, 1);
    assert_eq!(query::tokens(rig.store(), None, 9).unwrap().len(), 1);
}

#[test]
fn token_pagination_returns_each_token_once() {
    let mut rig = rig();
    for n in [3, 1, 2] {
        rig.accept(operator(ROOT), issue_for(n, group("berlin", 1)));
    }

    let mut listed = Vec::new();
    let mut after = None;
    loop {
        let page = query::tokens(rig.store(), after, 1).unwrap();
        let Some(token) = page.into_iter().next() else { break };
        listed.push(token.id);
        after = Some(token.id);
    }

    assert_eq!(listed, [1, 2, 3].map(token_id));
}
