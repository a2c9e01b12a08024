//! Tests of the admission of a new server: it is audited, is rejected while sealed, and denies the
//! server's certificate.

use holdfast_core::domain::{AuditAction, AuditOutcome, DenialSubject, NodeId};

use crate::testing::*;
use crate::{Accepted, CommandBody, Rejection, query};

fn admit(id: u64) -> CommandBody {
    CommandBody::AdmitNode {
        node: NodeId::new(id),
        host: name("keys4"),
        certificate: fingerprint(4),
    }
}

fn is_denied(rig: &Rig) -> bool {
    query::denial_of(rig.store(), &node(4), certificate(4)).unwrap().is_some()
}

#[test]
fn an_admission_is_recorded_and_denies_the_certificate_until_it_is_allowed() {
    let mut rig = Rig::ready();
    assert!(matches!(rig.refuse(operator(HUGO), admit(4)), Rejection::NotGranted { .. }));
    assert!(!is_denied(&rig));

    assert_eq!(rig.accept(operator(ROOT), admit(4)), Accepted::Recorded);
    let record = rig.last_audit();
    assert_eq!((record.action, record.outcome), (AuditAction::NodeAdmit, AuditOutcome::Ok));
    let detail = format!("server 4 at keys4, certificate {}", fingerprint(4));
    assert_eq!(record.details.to_string(), detail);
    assert!(is_denied(&rig));

    let subject = DenialSubject::Certificate(fingerprint(4));
    rig.accept(operator(ROOT), CommandBody::Allow { subject });
    assert!(!is_denied(&rig));
}

#[test]
fn a_sealed_cluster_refuses_an_admission_and_its_retry() {
    let mut rig = Rig::ready();
    let send = |rig: &mut Rig, id| {
        crate::tests::access::oidc::send_with_roles(rig, operator(ROOT), &[], id, admit(4))
    };

    assert_eq!(send(&mut rig, 9000), Ok(Accepted::Recorded));
    assert_eq!(send(&mut rig, 9000), Ok(Accepted::Recorded));
    assert_eq!(rig.last_audit().outcome, AuditOutcome::Repeated);

    rig.accept(operator(ROOT), seal("incident"));
    assert_eq!(send(&mut rig, 9000), Err(Rejection::Sealed));
    assert_eq!(send(&mut rig, 9001), Err(Rejection::Sealed));
    let record = rig.last_audit();
    assert_eq!(
        (record.action, record.outcome.as_str()),
        (AuditAction::NodeAdmit, "CLUSTER_SEALED")
    );
}

#[test]
fn no_server_is_admitted_under_the_id_of_a_present_or_former_member() {
    let mut rig = Rig::ready();
    rig.entry(membership(b"three", &[1, 2, 3]));
    rig.entry(membership(b"two", &[1, 2]));

    for used in [2, 3] {
        assert_eq!(rig.refuse(operator(ROOT), admit(used)), Rejection::NodeIdUsed(4));
    }
    assert!(!is_denied(&rig));
}
