//! Tests of the links between devices: restrictions that follow a disk, and merges.

use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;

mod disks;
mod held_keys;
mod holders;
mod imported_records;
mod inheritance;
mod merge;
mod model;

/// Approves the newest proposal as the second administrator.
pub(in crate::tests) fn approve_last(rig: &mut Rig) {
    rig.accept(operator(RUTH), CommandBody::ApproveChange(rig.machine.meta().changes_proposed));
}

/// Returns a state machine in which device 1 is under dual control and has key 1 for volume 1.
fn with_vip() -> Rig {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), grant_for("bea", Role::HelpDesk, &["berlin"]));
    rig.accept(operator(ROOT), register(1, "vip"));
    rig.enact(set_policy(0, |all| all.dual_control = [group_name("vip")].into()));
    rig.escrow(escrow_of(1, 1, 1, 0, 1));
    rig
}

fn report(rig: &mut Rig, d: u8, volumes: Vec<VolumeCompliance>) {
    rig.now += 1;
    rig.accept(agent(d), CommandBody::ReportCompliance(report_of(d, volumes)));
}

/// Returns an encrypted volume `v` that has key `p`.
fn disk(v: u8, p: u8) -> VolumeCompliance {
    let (kind, recovery_keys) = (VolumeKind::OperatingSystem, [protector(p)].into());
    VolumeCompliance { kind, recovery_keys, ..compliance(v, EncryptionState::Encrypted) }
}

fn disclose(rig: &mut Rig, who: &str, p: u8) -> Result<(), Rejection> {
    rig.run(operator(who), disclose_of(p, 0, Some("eve"))).outcome.map(drop)
}

fn needs_approval(rig: &mut Rig, p: u8) -> bool {
    let outcome = disclose(rig, HUGO, p);
    assert!(matches!(outcome, Ok(()) | Err(Rejection::ApprovalRequired)), "{outcome:?}");
    outcome.is_err()
}

fn restrictions(rig: &Rig, p: u8) -> query::Restrictions {
    let key = query::key_record(rig.store(), protector(p), KeyVersion::NONE).unwrap().unwrap();
    query::restrictions(rig.store(), &key).unwrap()
}

fn record(rig: &Rig, d: u8) -> Device {
    query::device(rig.store(), device(d)).unwrap().unwrap()
}

fn mark(d: u8, transition: Transition) -> CommandBody {
    let change = StateChange { device: device(d), transition, reason: name("case 7") };
    CommandBody::ChangeDeviceState(change)
}

fn merge(old: u8, new: u8) -> CommandBody {
    CommandBody::MergeDevice { old: device(old), new: device(new), automatic: false }
}

fn unmerge(old: u8) -> CommandBody {
    CommandBody::UnmergeDevice { old: device(old) }
}

fn end_inheritance(v: u8, d: Option<u8>) -> CommandBody {
    CommandBody::EndInheritance { volume: volume(v), device: d.map(device) }
}

fn assert_pending(rig: &mut Rig, body: CommandBody) {
    rig.enter_two_person_mode();
    assert!(matches!(rig.accept(operator(ROOT), body), Accepted::Held(_)));
}
