//! Tests of the adoption of certificates whose records a restore has lost.

use holdfast_core::domain::*;

use super::enrolment::issued_certificate;
use crate::testing::*;
use crate::*;

/// The start of the validity of the test certificates, which last 90 days.
const ISSUED: u64 = 1_700_000_000_000;
const GENUINE: u8 = 0x21;
const IMPOSTOR: u8 = 0x66;

fn id(certificate: u8) -> Fingerprint {
    Fingerprint::of(&[certificate; 10])
}

/// Returns a restored state that knows device 1 with certificate 0x11, and not device 2.
fn restored() -> Rig {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), agent_ca(1, 1));
    rig.accept(operator(ROOT), issue_for(1, group("berlin", 5)));
    rig.accept(node(1), enrol_of(1, 1, 1, 0x11));
    let state_time = rig.machine.meta().time;
    let restore = CommandBody::Restore { details: note("from a backup"), state_time, devices: 0 };
    rig.accept(operator(ROOT), restore);
    rig
}

fn send(rig: &mut Rig, d: u8, certificate: u8, body: CommandBody) -> Outcome {
    let request = 1000 + rig.machine.meta().position.unwrap().index;
    rig.send_with(agent(d), issued_certificate(certificate), request, body).outcome
}

fn report(rig: &mut Rig, d: u8, certificate: u8) {
    send(rig, d, certificate, CommandBody::ReportCompliance(report_of(d, Vec::new()))).unwrap();
}

/// Renews a certificate on this day after it was issued. The next one has the following number.
fn renew(rig: &mut Rig, d: u8, certificate: u8, day: u64) -> Result<(), Rejection> {
    rig.now = ISSUED + day * DAY_MS;
    let next = certificate + 1;
    let CommandBody::Renew(renew) = renew_of(d, next, next, ISSUED) else { unreachable!() };
    send(rig, d, certificate, CommandBody::Renew(Renew { expired: day > 90, ..renew })).map(drop)
}

fn place(d: u8, certificate: u8) -> CommandBody {
    let (group, installation) = (group_name("berlin"), Some(id(certificate)));
    CommandBody::AddToGroup { device: device(d), group, installation }
}

fn listed(rig: &Rig, d: u8) -> Vec<Fingerprint> {
    let unknown = query::unknown_certificates(rig.store(), device(d)).unwrap();
    unknown.into_iter().map(|one| one.installation).collect()
}

#[test]
fn placed_device_renews_before_and_after_its_certificate_has_expired() {
    for day in [70, 100] {
        let mut rig = restored();
        report(&mut rig, 2, GENUINE);
        assert_eq!(listed(&rig, 2), [id(GENUINE)]);
        assert_eq!(renew(&mut rig, 2, GENUINE, day), Err(Rejection::UnknownCertificate));
        rig.accept(operator(ROOT), add_to_group(2, "berlin"));
        let audited = rig.last_audit().details;
        assert_eq!(audited.get(Detail::Installation), Some(id(GENUINE).to_string().as_str()));
        report(&mut rig, 2, GENUINE);
        assert_eq!(listed(&rig, 2), []);
        assert_eq!(renew(&mut rig, 2, IMPOSTOR, day), Err(Rejection::UnknownCertificate));
        assert_eq!(renew(&mut rig, 2, GENUINE, day), Ok(()));
        // The installation keeps its id, and with it its keys and its users.
        let enrolment = query::enrolment(rig.store(), device(2)).unwrap().unwrap();
        assert_eq!(enrolment.installation, id(GENUINE));
        assert_eq!(query::adopted_certificate(rig.store(), device(2)).unwrap(), None);
        assert_eq!(renew(&mut rig, 2, GENUINE + 1, day), Ok(()));
    }
}

#[test]
fn only_the_named_one_of_several_installations_is_adopted() {
    for enrols_after_the_restore in [false, true] {
        let mut rig = restored();
        report(&mut rig, 2, GENUINE);
        if enrols_after_the_restore {
            rig.accept(operator(ROOT), issue_for(2, group("other", 5)));
            rig.accept(node(1), enrol_of(2, 2, IMPOSTOR, IMPOSTOR));
        } else {
            report(&mut rig, 2, IMPOSTOR);
        }
        let refused = rig.refuse(operator(ROOT), add_to_group(2, "berlin"));
        assert_eq!(refused, Rejection::InstallationRequired);
        rig.accept(operator(ROOT), place(2, GENUINE));
        assert_eq!(renew(&mut rig, 2, GENUINE, 70), Ok(()));
        assert_eq!(renew(&mut rig, 2, IMPOSTOR, 70), Err(Rejection::UnknownCertificate));
    }
}

#[test]
fn certificate_that_the_device_has_not_used_is_not_adopted() {
    let mut rig = restored();
    report(&mut rig, 2, IMPOSTOR);
    assert_eq!(rig.refuse(operator(ROOT), place(2, 0xee)), Rejection::InstallationNotAdoptable);
    assert_eq!(listed(&rig, 2), [id(IMPOSTOR)]);
}

#[test]
fn denied_or_replaced_certificate_is_not_adopted() {
    let mut rig = restored();
    report(&mut rig, 2, IMPOSTOR);
    rig.accept(operator(ROOT), deny(&id(IMPOSTOR).to_string()));
    assert_eq!(listed(&rig, 2), []);
    assert_eq!(rig.refuse(operator(ROOT), place(2, IMPOSTOR)), Rejection::InstallationNotAdoptable);
    rig.accept(operator(ROOT), add_to_group(2, "berlin"));
    assert_eq!(query::adopted_certificate(rig.store(), device(2)).unwrap(), None);

    rig.accept(operator(ROOT), issue_for(2, group("berlin", 5)));
    rig.accept(node(1), enrol_of(2, 1, 2, 0x12));
    assert_eq!(rig.refuse(operator(ROOT), place(1, 0x11)), Rejection::InstallationNotAdoptable);
    let never_restored = Rig::ready().refuse(operator(ROOT), place(2, GENUINE));
    assert_eq!(never_restored, Rejection::InstallationNotAdoptable);
}

#[test]
fn certificate_that_was_renewed_after_the_backup_is_adopted_only_by_name() {
    let mut rig = restored();
    report(&mut rig, 1, GENUINE);
    rig.accept(operator(ROOT), add_to_group(1, "berlin"));
    assert_eq!(listed(&rig, 1), [id(GENUINE)]);
    assert_eq!(rig.accept(operator(ROOT), place(1, GENUINE)), Accepted::Done { changed: true });
    assert_eq!(rig.accept(operator(ROOT), place(1, GENUINE)), Accepted::Done { changed: false });
    assert_eq!(renew(&mut rig, 1, GENUINE, 70), Ok(()));
}

#[test]
fn adoption_precedes_a_check_in_and_ends_with_a_new_enrolment_or_the_renewal_period() {
    let mut rig = restored();
    for d in 2..=4 {
        rig.accept(operator(ROOT), place(d, GENUINE));
    }
    rig.accept(operator(ROOT), issue_for(2, group("berlin", 5)));
    rig.accept(node(1), enrol_of(2, 3, 3, 0x33));
    assert_eq!(renew(&mut rig, 3, GENUINE, 70), Err(Rejection::UnknownCertificate));
    assert_eq!(renew(&mut rig, 2, GENUINE, 100), Ok(()));
    assert!(matches!(renew(&mut rig, 4, GENUINE, 456), Err(Rejection::RenewalTooLate(_))));
}

#[test]
fn at_most_eight_unknown_certificates_are_recorded_for_a_device() {
    let mut rig = restored();
    (0x40..0x50).for_each(|certificate| report(&mut rig, 2, certificate));
    assert_eq!(listed(&rig, 2).len(), 8);
}

#[test]
fn renewed_device_rotates_its_key_only_once_it_is_placed() {
    let mut rig = restored();
    send(&mut rig, 1, 0x11, CommandBody::Escrow(escrow_of(1, 1, 1, 0, 1))).unwrap();
    let report = report_of(1, vec![compliance(1, EncryptionState::Encrypted)]);
    send(&mut rig, 1, GENUINE, CommandBody::ReportCompliance(report)).unwrap();
    let due = |rig: &Rig| query::device(rig.store(), device(1)).unwrap().unwrap().rotation_due();
    assert_eq!((due(&rig), rig.machine.meta().restored.unwrap().unplaced), (vec![], 0));
    rig.accept(operator(ROOT), place(1, GENUINE));
    assert_eq!(due(&rig), [volume(1)]);
}

#[test]
fn placing_an_installation_outside_dual_control_waits_even_before_it_checks_in() {
    let mut rig = restored();
    rig.accept(operator(ROOT), set_policy(0, |all| all.dual_control = [group_name("vip")].into()));
    rig.escrow(escrow_of(9, 9, 9, 0, 9));
    assert_eq!(rig.accept(operator(ROOT), place(2, GENUINE)), Accepted::Done { changed: true });
    rig.accept(operator(ROOT), CommandBody::ConfirmRestore);
    assert!(matches!(rig.accept(operator(ROOT), place(3, GENUINE)), Accepted::Held(_)));
}
