//! Tests of login links.

use holdfast_core::domain::{
    Actor, AuditAction, DenialSubject, LoginClaims, Timestamp, UserCertificate, limits,
};

use super::oidc::person;
use crate::testing::*;
use crate::{
    Accepted, Applied, Command, CommandBody, CreateLoginLink, Entry, Rejection, Session,
    UseLoginLink, codec, query,
};

/// Returns a link that certificate 7, renewed as certificate 8, creates.
pub(in crate::tests) fn create(secret: u8) -> CommandBody {
    let certificate = UserCertificate {
        first: fingerprint(7),
        renewal: Some(fingerprint(8)),
        issuer: fingerprint(9),
        not_before: Timestamp::default(),
        not_after: Timestamp::from_millis(u64::MAX),
    };
    CommandBody::CreateLoginLink(CreateLoginLink { digest: [secret; 32], certificate })
}

pub(in crate::tests) fn use_link(number: u64, secret: u8) -> CommandBody {
    let digest = [secret; 32];
    let session_digest = [0xee; 32];
    CommandBody::UseLoginLink(UseLoginLink { number, digest, session_digest })
}

/// Applies a command that carries certificate 7 and these claims.
pub(in crate::tests) fn send_with_claims(
    rig: &mut Rig,
    actor: Actor,
    claims: &LoginClaims,
    body: CommandBody,
) -> Applied {
    let command = Command {
        salt: Default::default(),
        address: None,
        actor,
        certificate: certificate(7),
        claims: claims.clone(),
        request_id: request(rig.machine.meta().position.unwrap().index),
        time: at(rig.now),
        body,
    };
    rig.entry(Entry::Command(codec::encode_command(&command)))
}

fn created(rig: &mut Rig, secret: u8) -> u64 {
    let applied = send_with_claims(rig, operator(HUGO), &LoginClaims::default(), create(secret));
    assert_eq!(applied.outcome, Ok(Accepted::Done { changed: true }));
    applied.position.index
}

/// Uses a link, and returns the new session if there is one.
fn used(rig: &mut Rig, operator_name: &str, number: u64, secret: u8) -> Option<Session> {
    let index = rig.run(operator(operator_name), use_link(number, secret)).position.index;
    query::session(rig.store(), index).unwrap()
}

#[test]
fn link_works_once_for_its_creator_within_five_minutes_and_is_audited() {
    let mut rig = Rig::ready();
    let [first, late] = [1, 2].map(|secret| created(&mut rig, secret));
    assert_eq!(rig.last_audit().action, AuditAction::LoginLink);

    rig.now += limits::LOGIN_LINK_TTL_MS - 1;
    assert_eq!((used(&mut rig, ROOT, first, 1), used(&mut rig, HUGO, first, 2)), (None, None));

    let session = used(&mut rig, HUGO, first, 1).unwrap();
    assert_eq!(rig.last_audit().action, AuditAction::Login);
    assert!(session.claims.is_from_login_link && !session.claims.lacks_second_factor);

    assert_eq!(used(&mut rig, HUGO, first, 1), None);
    assert_eq!(used(&mut rig, HUGO, session.number, 0xee), None, "a session is no link");

    rig.now += 1;
    assert_eq!(used(&mut rig, HUGO, late, 2), None);
}

#[test]
fn retry_stores_no_second_link() {
    let mut rig = Rig::ready();
    let [first, retry] = [(); 2]
        .map(|()| rig.send_with(operator(HUGO), certificate(7), 5, create(1)).position.index);

    let stored_link = |rig: &Rig| query::login_link(rig.store(), &[1; 32], retry).unwrap();
    assert_eq!(stored_link(&rig).unwrap().number, first);

    used(&mut rig, HUGO, first, 1).unwrap();
    assert_eq!((used(&mut rig, HUGO, retry, 1), stored_link(&rig)), (None, None));
}

#[test]
fn only_a_presented_certificate_obtains_a_link_or_a_renewal() {
    let mut rig = Rig::ready();
    let link_claims = LoginClaims { is_from_login_link: true, ..LoginClaims::default() };
    let renew = CommandBody::RenewOperator { details: Default::default() };

    for applied in [
        send_with_claims(&mut rig, operator(HUGO), &link_claims, create(1)),
        send_with_claims(&mut rig, operator(HUGO), &link_claims, renew),
        send_with_claims(&mut rig, person("eve"), &LoginClaims::default(), create(1)),
        rig.send_with(operator(HUGO), certificate(6), 1, create(1)),
    ] {
        assert!(matches!(applied.outcome, Err(Rejection::NotGranted { .. })), "{applied:?}");
    }
}

#[test]
fn denial_of_the_name_or_of_either_fingerprint_ends_links_and_sessions() {
    for (subject, remains) in [
        (DenialSubject::Identity(operator(HUGO)), false),
        (DenialSubject::Certificate(fingerprint(7)), false),
        (DenialSubject::Certificate(fingerprint(8)), false),
        (DenialSubject::Certificate(fingerprint(6)), true),
    ] {
        let mut rig = Rig::ready();
        let [link, other] = [1, 2].map(|secret| created(&mut rig, secret));
        let session = used(&mut rig, HUGO, other, 2).unwrap().number;

        rig.accept(operator(ROOT), CommandBody::Deny { subject, reason: name("stolen") });

        for number in [link, session] {
            assert_eq!(query::session(rig.store(), number).unwrap().is_some(), remains);
        }
    }
}

#[test]
fn session_of_a_link_outlasts_a_change_of_the_login_and_is_no_second_factor() {
    let mut rig = Rig::ready();
    let link = created(&mut rig, 1);
    let number = used(&mut rig, HUGO, link, 1).unwrap().number;

    for (words, lacks) in [
        ("oidc.issuer=a", false),
        ("oidc.second_factor_amr=otp", true),
        ("oidc.second_factor_amr=", false),
    ] {
        rig.accept(operator(ROOT), crate::tests::cluster::settings::edit(words));
        let session = query::session(rig.store(), number).unwrap().unwrap();
        assert_eq!(session.claims.lacks_second_factor, lacks, "{words}");
    }
}
