//! Tests of the exemptions of devices and volumes.

use holdfast_core::domain::ComplianceStatus::{Exempt, NonCompliant, TemporarilyExempt};
use holdfast_core::domain::*;

use crate::Fleet;
use holdfast_state::testing::*;
use holdfast_state::*;

/// Returns a state machine in which volumes 1 and 2 of device 1 violate the policy.
fn unencrypted() -> Rig {
    let mut rig = Rig::ready();
    let text = PolicyText::new("[all]\nencrypt_fixed_data = \"required\"\n".to_owned()).unwrap();
    let set = SetCompliancePolicy::new(0, text).unwrap();
    rig.accept(operator(ROOT), CommandBody::SetCompliancePolicy(set));

    let volumes = [1, 2].map(|v| compliance(v, EncryptionState::NotEncrypted));
    rig.accept(agent(1), CommandBody::ReportCompliance(report_of(1, volumes.to_vec())));
    rig
}

/// Returns the compliance status of device 1, on which the query and the reports must agree.
fn status(rig: &Rig) -> ComplianceStatus {
    let store = rig.store();
    let now = at(rig.now);
    let known = query::device(store, device(1)).unwrap().unwrap();
    let (_, policy) = query::compliance_policy(store).unwrap();
    let judged = query::verdict(store, &known, &policy, &Default::default(), now).unwrap();

    let reported = Fleet::read(store, now).unwrap().mark(device(1)).unwrap().status;
    assert_eq!(reported, judged.verdict.status);
    reported
}

#[test]
fn device_is_exempt_while_all_volumes_at_fault_are() {
    let mut rig = unencrypted();

    rig.accept(operator(ROOT), decide_device_exemption(1, 1, true));
    let record = rig.last_audit();
    let audited = (record.action, record.device, record.volume);
    assert_eq!(audited, (AuditAction::ExemptionGrant, Some(device(1)), Some(volume(1))));
    assert_eq!(status(&rig), NonCompliant);

    rig.accept(operator(HUGO), request_device_exemption(1, ExemptionSubject::Volume(volume(2))));
    assert_eq!(status(&rig), TemporarilyExempt);
    let exempt = |rig: &Rig| query::device_exemptions(rig.store(), device(1)).unwrap();
    assert_eq!(exempt(&rig).volumes(at(rig.now)), [volume(1), volume(2)]);

    rig.now += 7 * DAY_MS;
    assert_eq!((status(&rig), exempt(&rig).volumes(at(rig.now))), (NonCompliant, vec![volume(1)]));

    rig.accept(operator(ROOT), decide_device_exemption(1, 2, true));
    assert_eq!(status(&rig), Exempt);
}

#[test]
fn exemption_of_a_device_ends_with_its_refusal_or_expiry() {
    let mut rig = unencrypted();
    let ask = || request_device_exemption(1, ExemptionSubject::Device);

    assert_eq!(rig.accept(operator(HUGO), ask()), Accepted::Done { changed: true });
    assert_eq!(rig.accept(operator(HUGO), ask()), Accepted::Done { changed: false });
    assert_eq!(status(&rig), TemporarilyExempt);

    rig.accept(operator(ROOT), decide_device_exemption(1, 0, false));
    assert_eq!(status(&rig), NonCompliant);
    assert!(matches!(rig.refuse(operator(HUGO), ask()), Rejection::ExemptionRefused(_)));

    rig.accept(operator(ROOT), decide_device_exemption(1, 0, true));
    assert_eq!((status(&rig), rig.machine.meta().exemptions), (Exempt, 1));

    rig.now += 30 * DAY_MS;
    assert_eq!(status(&rig), NonCompliant);
}

#[test]
fn only_operators_in_scope_exempt_devices_and_volumes_that_exist() {
    let mut rig = unencrypted();
    let ask = |d| request_device_exemption(d, ExemptionSubject::Device);

    for (actor, body) in [(agent(1), ask(1)), (agent(1), decide_device_exemption(1, 0, true))] {
        assert!(matches!(rig.refuse(actor, body), Rejection::NotGranted { .. }));
    }
    assert!(matches!(
        rig.refuse(operator(HUGO), decide_device_exemption(1, 0, true)),
        Rejection::NotGranted { .. }
    ));

    assert_eq!(rig.refuse(operator(ROOT), ask(2)), Rejection::UnknownDevice);
    assert_eq!(
        rig.refuse(operator(ROOT), decide_device_exemption(1, 3, true)),
        Rejection::UnknownVolume
    );

    rig.accept(operator(ROOT), grant_for("bea", Role::HelpDesk, &["berlin"]));
    for d in [1, 2] {
        assert_eq!(rig.refuse(operator("bea"), ask(d)), Rejection::OutsideGroups);
    }
    assert_eq!(rig.machine.meta().exemptions, 0);

    rig.accept(operator(ROOT), add_to_group(1, "berlin"));
    rig.accept(operator("bea"), ask(1));
}
