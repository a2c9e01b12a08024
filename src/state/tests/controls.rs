//! Tests of the disclosure controls: quotas, approval by a second person, and mass recovery.

mod approval;
mod clock;
mod decisions;
mod mass_recovery;
mod model;
mod modes;
mod one_administrator;
mod pending;
mod property;
mod quota;
mod service_accounts;

use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;

/// Returns a state machine with two administrators, a help desk, a policy, and one key for each of
/// two devices. The second device is enrolled in the group `vip`. The mode is two-person if the
/// policy has dual control.
fn rig_with_controls(change: impl FnOnce(&mut PolicyParts)) -> Rig {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), grant(RUTH, Role::Administrator));
    rig.accept(operator(ROOT), agent_ca(1, 1));
    rig.accept(operator(ROOT), issue_for(1, group("vip", 1)));
    rig.accept(node(1), enrol_of(1, 2, 1, 1));

    rig.escrow(escrow_of(1, 1, 1, 0, 1));
    let escrow = CommandBody::Escrow(escrow_of(2, 1, 4, 0, 1));
    rig.send_with(agent(2), super::enrolment::issued_certificate(1), 999_999, escrow)
        .outcome
        .unwrap();

    rig.enact(set_policy(0, change));
    rig
}

/// Puts the devices in `vip` under dual control.
fn with_dual_control(parts: &mut PolicyParts) {
    parts.dual_control = ["vip".parse().unwrap()].into();
}

fn requested(rig: &mut Rig, requester: &str, key_number: u8) -> u64 {
    match rig.accept(operator(requester), request_approval(key_number)) {
        Accepted::ApprovalRequested { id, .. } => id.get(),
        other => panic!("{other:?}"),
    }
}

/// Sends a command that must become a pending change, and returns the change's number.
fn held(rig: &mut Rig, proposer: &str, body: CommandBody) -> u64 {
    match rig.accept(operator(proposer), body.clone()) {
        Accepted::Held(held) => held.id,
        other => panic!("{body:?} was not held: {other:?}"),
    }
}

fn by_hugo(key_number: u8) -> CommandBody {
    disclose_of(key_number, 0, Some("eve"))
}

fn unusable(reason: Unusable) -> Rejection {
    Rejection::ApprovalUnusable(reason)
}
