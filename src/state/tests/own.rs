//! People who get a key of their own device without the help desk.

use holdfast_core::domain::{EncryptionState, Reason, limits};

use super::fixtures::*;
use super::oidc::{person, sent};
use crate::{Accepted, CommandBody, DiscloseOwn, Outcome, Rejection};

pub(super) fn own(p: u8, account: &str, without: &[&str]) -> CommandBody {
    CommandBody::DiscloseOwn(DiscloseOwn {
        protector: protector(p),
        reason: Reason::new("LOST_PIN", "").unwrap(),
        accounts: vec![user("other"), user(account)],
        without: without.iter().map(|name| group_name(name)).collect(),
    })
}

/// Eve's device with a key, which has reported her.
fn rig() -> Rig {
    let mut rig = Rig::newest();
    rig.escrow(escrow_of(1, 1, 1, 0, 1));
    let report = report_of(1, vec![compliance(1, EncryptionState::Encrypted)]);
    rig.accept(agent(1), CommandBody::ReportCompliance(report));
    rig
}

fn asked(rig: &mut Rig, id: u64, body: CommandBody) -> Outcome {
    sent(rig, person("eve@provider"), &[], id, body)
}

fn disclosed(outcome: &Outcome) -> bool {
    matches!(outcome, Ok(Accepted::Disclosed { .. }))
}

#[test]
fn a_user_gets_a_key_of_the_device_that_reported_them_and_nothing_of_any_other() {
    let mut rig = rig();
    let first = asked(&mut rig, 1, own(1, "EVE", &[]));
    assert!(disclosed(&first), "{first:?}");
    let record = rig.last_audit();
    assert_eq!((record.detail.as_str(), record.user), ("self-service", Some(user("EVE"))));
    let again = asked(&mut rig, 1, own(1, "EVE", &[]));
    assert!(matches!(again, Ok(Accepted::Disclosed { repeated: true, .. })), "{again:?}");
    // Somebody else's, one that there is not, and one that only an import says is hers look alike.
    rig.escrow(escrow_of(2, 2, 2, 0, 1));
    for (id, body) in [(2, own(1, "bob", &[])), (3, own(9, "eve", &[])), (4, own(2, "eve", &[]))] {
        assert_eq!(asked(&mut rig, id, body), Err(Rejection::UnknownKey), "{id}");
    }
    // A certificate names an operator, who has no accounts.
    let refused = rig.run(operator(HUGO), own(1, "eve", &[])).outcome;
    assert!(matches!(refused, Err(Rejection::NotGranted { .. })), "{refused:?}");
}

#[test]
fn devices_of_groups_without_self_service_or_under_dual_control_are_for_the_help_desk() {
    let mut rig = rig();
    rig.accept(operator(ROOT), add_to_group(1, "board"));
    assert_eq!(asked(&mut rig, 1, own(1, "eve", &["board"])), Err(Rejection::UnknownKey));
    assert!(disclosed(&asked(&mut rig, 2, own(1, "eve", &["others"]))));
    let marked = set_policy(0, |parts| parts.dual_control = [group_name("board")].into());
    rig.accept(operator(ROOT), marked);
    assert_eq!(asked(&mut rig, 3, own(1, "eve", &[])), Err(Rejection::UnknownKey));
}

#[test]
fn users_have_a_quota_of_their_own_that_takes_nothing_from_the_help_desk() {
    let mut rig = rig();
    for id in 0..u64::from(limits::OWN_HOUR) {
        assert!(disclosed(&asked(&mut rig, id, own(1, "eve", &[]))));
    }
    let more = asked(&mut rig, 99, own(1, "eve", &[]));
    assert!(matches!(more, Err(Rejection::QuotaExceeded { .. })), "{more:?}");
    let policy = set_policy(0, |parts| {
        parts.requester_hour = 1;
        parts.cluster_hour = 1;
    });
    rig.accept(operator(ROOT), policy);
    let helped = rig.run(operator(HUGO), disclose_of(1, 0, Some("eve"))).outcome;
    assert!(disclosed(&helped), "{helped:?}");
}
