//! Tests of machines that share a device id, and of cases that only look like it.

use holdfast_core::domain::limits::{MAX_DEVICE_GROUPS, MAX_REPLACED_ENROLMENTS};
use holdfast_core::domain::*;

use super::enrolment::{expect_enrolled, issued_certificate};
use crate::testing::*;
use crate::*;

/// A cluster with a token for many devices, and the number of the last request.
struct Fleet(Rig, u64);

impl Fleet {
    fn new() -> Self {
        let mut rig = Rig::ready();
        rig.accept(operator(ROOT), agent_ca(1, 0xca));
        rig.accept(operator(ROOT), issue_for(1, group("berlin", 999)));
        rig.accept(operator(ROOT), add_to_group(1, "vip"));
        Self(rig, 1000)
    }

    fn send(&mut self, actor: Actor, certificate: u8, body: CommandBody) -> Outcome {
        self.1 += 1;
        self.0.send_with(actor, issued_certificate(certificate), self.1, body).outcome
    }

    /// Enrols a machine as device 1 with this certificate.
    fn enrol(&mut self, certificate: u8) {
        expect_enrolled(self.0.run(node(1), enrol_of(1, 1, certificate, certificate)));
    }

    /// Sends a report as device 1. Returns true if the response marks the id as shared.
    fn report(&mut self, certificate: u8) -> bool {
        let volume = compliance(certificate, EncryptionState::Encrypted);
        let report = CommandBody::ReportCompliance(report_of(1, vec![volume]));
        match self.send(agent(1), certificate, report) {
            Ok(Accepted::Reported { shared, .. }) => shared,
            other => panic!("{other:?}"),
        }
    }

    /// Requests a new certificate for device `d`, using this certificate of device 1.
    fn renew(&mut self, certificate: u8, d: u8, next: u8) -> Result<(), Rejection> {
        self.send(agent(1), certificate, renew_of(d, next, next, 0)).map(drop)
    }

    fn identity(&self) -> Identity {
        query::device(self.0.store(), device(1)).unwrap().unwrap().identity
    }
}

/// Returns a fleet in which two machines have been detected as sharing an id.
fn fleet_with_shared_id() -> Fleet {
    let mut fleet = Fleet::new();
    fleet.enrol(0x11);
    assert!(!fleet.report(0x11));
    fleet.enrol(0x22);
    assert!(!fleet.report(0x22), "it may be the same machine, installed anew");
    assert!(!fleet.report(0x11), "or its older system, put back");
    assert!(fleet.report(0x22), "but not both");
    fleet
}

#[test]
fn shared_id_is_detected_once_both_machines_report() {
    let mut fleet = fleet_with_shared_id();
    let record = fleet.0.last_audit();
    assert_eq!((record.action, record.device), (AuditAction::IdConflict, Some(device(1))));
    for certificate in [0x11, 0x22] {
        let named = Fingerprint::of(&[certificate; 10]).to_string();
        assert!(record.details.to_string().contains(&named), "{}", record.details);
        assert!(fleet.report(certificate), "both are told, and nothing of theirs is refused");
    }
    assert_eq!(fleet.0.last_audit(), record, "once");
    fleet.0.escrow(escrow_of(1, 1, 1, 0, 1));
    let (keys, _) = fleet.0.find(FindQuery::Prefix(protector(1).prefix()));
    assert!(keys.iter().all(|key| key.device_shared), "whoever searches is told");
    // No further certificate is issued for the id, and no token use is consumed.
    for certificate in [0x11, 0x22] {
        assert_eq!(fleet.renew(certificate, 1, 0x44), Err(Rejection::DeviceIdShared));
    }
    let used = |fleet: &Fleet| query::token(fleet.0.store(), token_id(1)).unwrap().unwrap().used;
    let before = used(&fleet);
    let refused = fleet.0.refuse(node(1), enrol_of(1, 1, 0x33, 0x33));
    assert_eq!((refused, used(&fleet)), (Rejection::DeviceIdShared, before));
}

#[test]
fn each_machine_gets_exactly_one_new_id_with_its_certificate() {
    let mut fleet = fleet_with_shared_id();
    assert_eq!(fleet.renew(0x99, 2, 0x51), Err(Rejection::UnknownCertificate));
    fleet.renew(0x11, 2, 0x51).unwrap();
    let record = fleet.0.last_audit();
    assert_eq!((record.action, record.device), (AuditAction::Renew, Some(device(2))));
    assert_eq!(record.details.get(Detail::OtherDevice), Some(device(1).to_string().as_str()));
    // The disclosure controls that applied to the machine's keys still apply.
    let groups = |d| query::groups_of(fleet.0.store(), device(d)).unwrap();
    assert_eq!(groups(2), groups(1));
    assert_eq!(groups(2).len(), 2);

    for (certificate, d) in [(0x11, 3), (0x22, 2)] {
        assert_eq!(fleet.renew(certificate, d, 0x52), Err(Rejection::DeviceIdTaken), "{d}");
    }
    fleet.0.accept(operator(ROOT), deny(&agent(3).to_string()));
    assert_eq!(fleet.renew(0x22, 3, 0x53), Err(Rejection::CertificateDenied(agent(3))));
    fleet.0.escrow(escrow_of(4, 1, 1, 0, 1));
    assert_eq!(fleet.renew(0x22, 4, 0x53), Err(Rejection::DeviceIdTaken), "its keys are there");
    fleet.renew(0x22, 5, 0x53).unwrap();
    // The first machine was restored from an older backup, and gets the same new id again.
    fleet.renew(0x11, 2, 0x54).unwrap();
    let known = query::enrolment(fleet.0.store(), device(2)).unwrap().unwrap();
    assert_eq!((known.certificate.der, known.times), (vec![0x54; 10].into(), 1));
    assert_eq!(fleet.0.machine.meta().enrolled, 3);
}

#[test]
fn old_certificate_follows_the_status_of_the_new_device_id() {
    let mut fleet = fleet_with_shared_id();
    fleet.renew(0x11, 2, 0x51).unwrap();
    // Device 2 re-enrols, which invalidates the enrolment that the older certificate obtained.
    expect_enrolled(fleet.0.run(node(1), enrol_of(1, 2, 0x61, 0x61)));
    assert_eq!(fleet.renew(0x11, 2, 0x52), Err(Rejection::UnknownCertificate));
    fleet.0.accept(operator(ROOT), deny(&agent(2).to_string()));
    let report = || CommandBody::ReportCompliance(report_of(1, Vec::new()));
    let refused = fleet.send(agent(1), 0x11, report());
    assert_eq!(refused, Err(Rejection::CertificateDenied(agent(2))), "nor as the shared id");
    assert!(fleet.report(0x22), "the other machine is not meant");
}

#[test]
fn leaving_a_shared_id_respects_the_group_limit() {
    let mut fleet = fleet_with_shared_id();
    for n in 0..MAX_DEVICE_GROUPS - 1 {
        fleet.0.accept(operator(ROOT), add_to_group(2, &format!("group-{n}")));
    }
    let refused = fleet.renew(0x11, 2, 0x51);
    assert!(matches!(refused, Err(Rejection::TooManyGroups(_))), "{refused:?}");
    fleet.renew(0x11, 3, 0x51).unwrap();
}

#[test]
fn re_enrolment_with_a_lost_response_is_not_a_shared_id() {
    let mut fleet = Fleet::new();
    fleet.enrol(0x11);
    let again = |rig: &mut Rig| {
        expect_enrolled(rig.send_with(node(1), None, 77, enrol_of(1, 1, 0x22, 0x22)))
    };
    again(&mut fleet.0);
    assert!(!fleet.report(0x11), "it goes on by what it has");
    again(&mut fleet.0);
    assert!(!fleet.report(0x22) && !fleet.report(0x22));
    assert_eq!(fleet.identity(), Identity::EnrolledAgain);
}

#[test]
fn reinstalled_or_restored_machine_stays_the_same_device() {
    let mut fleet = Fleet::new();
    fleet.enrol(0x11);
    fleet.report(0x11);
    for certificate in [0x22, 0x33] {
        fleet.enrol(certificate);
        for _ in 0..3 {
            assert!(!fleet.report(certificate));
        }
    }
    for _ in 0..3 {
        assert!(!fleet.report(0x22), "from a backup");
    }
    fleet.enrol(0x44);
    assert!(!fleet.report(0x44));
    assert_eq!(fleet.identity(), Identity::EnrolledAgain);
    assert_eq!(fleet.renew(0x44, 2, 0x51), Err(Rejection::ForeignDevice), "nobody else has its id");
}

#[test]
fn machines_that_all_enrol_before_reporting_are_separated() {
    let mut fleet = Fleet::new();
    for certificate in [0x11, 0x22, 0x33] {
        fleet.enrol(certificate);
    }
    // The most recently enrolled machine need not be one of those that report.
    assert!(!fleet.report(0x11));
    assert!(fleet.report(0x22));
    for (certificate, d) in [(0x11, 2), (0x22, 3), (0x33, 4)] {
        fleet.renew(certificate, d, certificate + 1).unwrap();
    }
}

#[test]
fn the_last_256_replaced_enrolments_are_kept() {
    let mut fleet = Fleet::new();
    for n in 0..=MAX_REPLACED_ENROLMENTS + 1 {
        let CommandBody::Enrol(enrol) = enrol_of(1, 1, 1, 1) else { unreachable!() };
        let der = n.to_be_bytes().to_vec().into();
        let certificate = DeviceCertificate { der, ..enrol.certificate };
        expect_enrolled(fleet.0.run(node(1), CommandBody::Enrol(Enrol { certificate, ..enrol })));
    }
    let known = query::enrolment(fleet.0.store(), device(1)).unwrap().unwrap();
    let oldest = known.replaced.last().unwrap().certificates[0];
    assert_eq!((known.replaced.len(), MAX_REPLACED_ENROLMENTS), (256, 256));
    assert_eq!(oldest, Fingerprint::of(&1_usize.to_be_bytes()));
}

/// Returns a history in which two machines share an id until one gets a new id, and then a key
/// cannot be decrypted.
pub(super) fn history() -> Vec<(Actor, Option<PresentedCertificate>, CommandBody)> {
    let report = || CommandBody::ReportCompliance(report_of(1, Vec::new()));
    let renew = |d| renew_of(d, 3, 0x33, 0);
    vec![
        (operator(ROOT), None, bootstrap()),
        (operator(ROOT), None, grant(HUGO, Role::HelpDesk)),
        (operator(ROOT), None, agent_ca(1, 0xca)),
        (operator(ROOT), None, issue_for(1, group("berlin", 9))),
        (node(1), None, enrol_of(1, 1, 1, 0x11)),
        (agent(1), None, CommandBody::Escrow(escrow_of(1, 1, 1, 0, 0x11))),
        (node(1), None, enrol_of(1, 1, 2, 0x22)),
        (agent(1), issued_certificate(0x11), report()),
        (agent(1), issued_certificate(0x22), report()),
        (node(1), None, enrol_of(1, 1, 3, 0x44)),
        (agent(1), issued_certificate(0x22), renew(1)),
        (agent(1), issued_certificate(0x22), renew(2)),
        (agent(1), issued_certificate(0x11), renew(2)),
        (operator(HUGO), None, disclose_of(1, 0, Some("eve"))),
        (node(1), None, failed_disclosure()),
    ]
}
