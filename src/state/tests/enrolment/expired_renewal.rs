//! Tests of the renewal of a certificate that has expired.

use holdfast_core::domain::*;

use super::issued_certificate;
use crate::testing::*;
use crate::*;

/// The start and the end of the validity of the certificates from [`enrol_of`].
const ISSUED: u64 = 1_700_000_000_000;
const EXPIRED: u64 = ISSUED + 90 * DAY_MS;

/// Returns a state machine in which device 1 has certificate 0x11, which expired a day ago.
fn absent() -> Rig {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), agent_ca(1, 0xca));
    rig.accept(operator(ROOT), issue_for(1, group("berlin", 5)));
    rig.accept(node(1), enrol_of(1, 1, 1, 0x11));
    rig.accept(agent(1), CommandBody::ReportCompliance(report_of(1, Vec::new())));

    rig.now = EXPIRED + DAY_MS;
    rig
}

/// Renews the expired certificate `shown` of device 1 with a request and key numbered `key`.
fn renew(rig: &mut Rig, shown: u8, key: u8) -> Outcome {
    let CommandBody::Renew(renew) = renew_of(1, key, key, ISSUED) else { unreachable!() };
    let body = CommandBody::Renew(Renew { expired: true, ..renew });
    rig.send_with(agent(1), issued_certificate(shown), key.into(), body).outcome
}

#[test]
fn newest_expired_certificate_is_renewed_once_and_a_retry_is_answered() {
    let mut rig = absent();
    let before = query::enrolment(rig.store(), device(1)).unwrap().unwrap();

    assert_eq!(renew(&mut rig, 0x66, 0x21), Err(Rejection::CertificateSuperseded));

    let Ok(Accepted::Enrolled(renewed)) = renew(&mut rig, 0x11, 0x22) else { panic!() };
    let record = rig.last_audit();
    assert_eq!((record.action, record.device), (AuditAction::RenewExpired, Some(device(1))));

    let after = query::enrolment(rig.store(), device(1)).unwrap().unwrap();
    assert_eq!((after.token, after.enrolled_at), (before.token, before.enrolled_at));

    let repeated = Accepted::Enrolled(Enrolled { repeated: true, ..renewed });
    assert_eq!(renew(&mut rig, 0x11, 0x22), Ok(repeated));
    assert_eq!(renew(&mut rig, 0x11, 0x23), Err(Rejection::CertificateSuperseded));
}

#[test]
fn retry_recovers_the_lost_response_to_an_ordinary_renewal() {
    let mut rig = absent();
    let ordinary = renew_of(1, 0x22, 0x22, ISSUED);
    rig.send_with(agent(1), issued_certificate(0x11), 0x22, ordinary).outcome.unwrap();

    let outcome = renew(&mut rig, 0x11, 0x22);
    assert!(matches!(outcome, Ok(Accepted::Enrolled(Enrolled { repeated: true, .. }))));
}

#[test]
fn period_begins_at_the_expiry_and_lasts_365_days() {
    for (now, refusal) in [
        (EXPIRED, Some(Rejection::CertificateNotExpired(at(EXPIRED)))),
        (EXPIRED + 1, None),
        (EXPIRED + 365 * DAY_MS, None),
        (EXPIRED + 365 * DAY_MS + 1, Some(Rejection::RenewalTooLate(at(EXPIRED)))),
    ] {
        let rig = absent();
        let known = query::enrolment(rig.store(), device(1)).unwrap().unwrap();
        let shown = Fingerprint::of(&known.certificate.der);
        let shown = query::ExpiredCertificate::of(&known, shown);

        let actual = query::expired_renewal_refusal(rig.store(), shown, at(now));
        assert_eq!(actual.unwrap(), refusal);
    }
}

#[test]
fn denial_loss_and_a_period_of_zero_prevent_the_renewal() {
    let denied = Rejection::CertificateDenied(agent(1));
    let certificate = DenialSubject::Certificate(Fingerprint::of(&[0x11; 10]));
    let deny = |subject| CommandBody::Deny { subject, reason: name("stolen") };
    let lost =
        StateChange { device: device(1), transition: Transition::MarkLost, reason: name("stolen") };
    let off = crate::tests::cluster::settings::edit("device.expired_renewal_days=off");

    for (commands, refusal) in [
        (vec![deny(certificate)], denied.clone()),
        (vec![deny(DenialSubject::Identity(agent(1)))], denied.clone()),
        (vec![CommandBody::ChangeDeviceState(lost)], denied),
        (vec![agent_ca(2, 0xcb), deny(DenialSubject::AgentCa(1))], Rejection::AgentCaWithdrawn(1)),
        (vec![off], Rejection::RenewalTooLate(at(EXPIRED))),
    ] {
        let mut rig = absent();
        for command in commands {
            rig.accept(operator(ROOT), command);
        }

        assert_eq!(renew(&mut rig, 0x11, 0x22), Err(refusal));
        assert_eq!(rig.last_audit().action, AuditAction::RenewExpired);
    }
}
