//! Tests of orders to replace stale TPM enrolments.

use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;

fn order(volume: Option<VolumeId>) -> CommandBody {
    CommandBody::OrderTpmEnrolment { device: device(1), volume }
}

fn report_body(digests: [u64; 2]) -> CommandBody {
    let state = |(number, stale_tpm_digest)| VolumeCompliance {
        stale_tpm_digest,
        ..compliance(number, EncryptionState::Encrypted)
    };
    CommandBody::ReportCompliance(report_of(1, (1..).zip(digests).map(state).collect()))
}

/// Reports two volumes with these digests, and returns the orders in the response.
fn report(rig: &mut Rig, digests: [u64; 2]) -> Vec<u64> {
    match rig.accept(agent(1), report_body(digests)) {
        Accepted::Reported { tpm_orders, .. } => tpm_orders,
        other => panic!("{other:?}"),
    }
}

#[test]
fn tpm_order_is_audited_and_ends_with_the_first_report_of_another_state() {
    let mut rig = Rig::ready();
    assert!(report(&mut rig, [7, 8]).is_empty());

    assert_eq!(
        rig.accept(operator(ROOT), order(Some(volume(1)))),
        Accepted::Done { changed: true }
    );
    let record = rig.last_audit();
    assert_eq!((record.action, record.device), (AuditAction::TpmOrder, Some(device(1))));
    assert_eq!(report(&mut rig, [7, 8]), [7]);

    assert_eq!(rig.accept(operator(ROOT), order(None)), Accepted::Done { changed: true });
    assert_eq!(rig.accept(operator(ROOT), order(None)), Accepted::Done { changed: false });
    assert_eq!(report(&mut rig, [7, 8]), [7, 8]);

    assert!(report(&mut rig, [0, 9]).is_empty(), "one is repaired, and the other has changed");
    assert!(report(&mut rig, [7, 8]).is_empty(), "an order that has ended does not return");
}

#[test]
fn only_administrators_order_tpm_enrolments_and_never_in_advance() {
    let mut rig = Rig::ready();
    assert_eq!(rig.refuse(operator(ROOT), order(None)), Rejection::UnknownDevice);

    report(&mut rig, [0, 0]);
    assert_eq!(rig.refuse(operator(ROOT), order(None)), Rejection::NoStaleTpm);

    report(&mut rig, [7, 0]);
    assert_eq!(rig.refuse(operator(ROOT), order(Some(volume(2)))), Rejection::NoStaleTpm);

    for actor in [operator(HUGO), operator(ADA), operator(ODO), agent(1), node(1)] {
        let refused = rig.refuse(actor, order(None));
        assert!(matches!(refused, Rejection::NotGranted { .. }), "{refused:?}");
    }
    assert!(report(&mut rig, [7, 0]).is_empty());
}
