//! Tests of the settings, of the deletion of devices, and of the audit log's retention.

mod archive;
mod deletion;
pub(super) mod erasure;
mod model;

use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;
use CommandBody::{ApplyDueChanges, ApproveChange};

const CHANGED: Accepted = Accepted::Done { changed: true };
const UNCHANGED: Accepted = Accepted::Done { changed: false };

/// Returns a state machine with two administrators from the initial setup, and the keys 2 and 4 on
/// the devices 1 and 2.
fn rig_with_keys() -> Rig {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), grant(RUTH, Role::Administrator));
    rig.escrow(Escrow { package: Some(sealed(1, 5)), ..escrow_of(1, 1, 2, 0, 1) });
    rig.escrow(escrow_of(2, 2, 4, 0, 9));
    rig
}

fn set(key: &str, value: &str) -> CommandBody {
    super::cluster::settings::edit(&format!("{key}={value}"))
}

fn settings(rig: &Rig) -> Settings {
    query::settings(rig.store(), &SettingGroup::ALL).unwrap()
}

fn mark(device_number: u8, transition: Transition) -> CommandBody {
    CommandBody::ChangeDeviceState(StateChange {
        device: device(device_number),
        transition,
        reason: name("x"),
    })
}

fn delete(device_number: u8) -> CommandBody {
    CommandBody::DeleteDevice { device: device(device_number), reason: name("scrapped") }
}

fn held(rig: &mut Rig, body: CommandBody) -> Held {
    match rig.accept(operator(ROOT), body) {
        Accepted::Held(held) => held,
        other => panic!("{other:?}"),
    }
}

fn step(rig: &mut Rig, step: RetentionStep) -> Accepted {
    rig.accept(node(1), CommandBody::Retention(step))
}

#[test]
fn a_setting_applies_at_once_and_is_audited_with_both_values() {
    let mut rig = rig_with_keys();
    assert_eq!(settings(&rig), Settings::default());

    let shorter = || set("device.expired_renewal_days", "off");
    assert!(matches!(rig.refuse(operator(ODO), shorter()), Rejection::NotGranted { .. }));

    assert_eq!(rig.accept(operator(ROOT), shorter()), CHANGED);
    assert_eq!(
        rig.last_audit().details.to_string(),
        r#"device.expired_renewal_days from "365" to "off""#
    );

    assert_eq!(rig.accept(operator(ROOT), shorter()), UNCHANGED);
    assert_eq!(settings(&rig).days("device.expired_renewal_days"), None);
}

#[test]
fn time_never_enables_deletion_in_two_person_mode() {
    let mut rig = rig_with_keys();
    rig.enter_two_person_mode();

    assert!(held(&mut rig, set("retention.audit_days", "400")).needs_approval);
    held(&mut rig, set("self_service.users", "recent"));
    rig.accept(operator(RUTH), set("self_service.users", "primary"));
    assert_eq!(settings(&rig), Settings::default());

    rig.now += 7 * DAY_MS;
    rig.accept(node(1), ApplyDueChanges);
    assert_eq!(settings(&rig), Settings::default());
    assert_eq!(rig.last_audit().outcome.as_str(), "SECOND_PERSON_REQUIRED");
    assert_eq!(query::pending_changes(rig.store(), 0, 9).unwrap(), []);
}
