//! Tests of service accounts and their tokens.

use super::*;

const TICKETS: &str = "service/tickets";

/// Returns a cluster in which the account has its strongest role, and token 1.
fn with_account(change: impl FnOnce(&mut PolicyParts)) -> Rig {
    let mut rig = rig_with_controls(change);
    rig.enact(grant(TICKETS, Role::AdvancedHelpDesk));
    rig.enact(issue_service_token("tickets", 1));
    rig
}

fn call(rig: &mut Rig, token: u8, body: CommandBody) -> Result<(), &'static str> {
    let outcome = rig.run_with_claims(TICKETS.parse().unwrap(), with_service_token(token), body);
    outcome.map(drop).map_err(|rejection| rejection.reason())
}

#[test]
fn account_neither_requests_nor_gives_nor_uses_an_approval() {
    let mut rig = with_account(with_dual_control);
    assert_eq!(call(&mut rig, 1, by_hugo(1)), Ok(()));
    assert_eq!(rig.last_audit().caller_kind, CallerKind::Service);

    assert_eq!(call(&mut rig, 1, by_hugo(4)), Err("APPROVAL_REQUIRED"));
    assert_eq!(call(&mut rig, 1, request_approval(4)), Err("NOT_GRANTED"));

    let approval = requested(&mut rig, HUGO, 4);
    assert_eq!(call(&mut rig, 1, decide_approval(approval, true)), Err("NOT_GRANTED"));
    assert!(query::deciders(rig.store(), None).unwrap().iter().all(Actor::is_operator));

    rig.accept(operator(ADA), decide_approval(approval, true));
    assert_eq!(call(&mut rig, 1, disclose_by(4, approval)), Err("APPROVAL_MISMATCH"));
}

#[test]
fn account_is_neither_granted_nor_linked_to_nor_appointed_as_an_administrator() {
    let mut rig = with_account(with_dual_control);
    let account: Actor = TICKETS.parse().unwrap();
    rig.accept(operator(ROOT), revoke(RUTH, Role::Administrator));
    let root_check = query::keyring(rig.store()).unwrap().unwrap().root_check;
    let appointment = Appointment { administrator: account.clone(), link: [].into(), root_check };

    for body in [
        grant(TICKETS, Role::Administrator),
        link(&[operator(ROOT), account]),
        CommandBody::AppointAdministrator(appointment),
    ] {
        rig.assert_undecodable(operator(ROOT), body);
    }
}

#[test]
fn all_tokens_share_one_quota_that_a_mass_recovery_does_not_lift() {
    let mut rig = with_account(|parts| parts.requester_hour = 1);
    rig.enact(issue_service_token("tickets", 2));
    rig.enact(start_mass_recovery(60));

    assert_eq!(call(&mut rig, 1, by_hugo(1)), Ok(()));
    assert_eq!(call(&mut rig, 2, by_hugo(1)), Err("QUOTA_EXCEEDED"));
}

#[test]
fn token_waits_for_a_second_administrator_who_sees_what_it_gives() {
    let mut rig = with_account(with_dual_control);
    let change = held(&mut rig, ROOT, issue_service_token("tickets", 2));
    assert_eq!(call(&mut rig, 2, by_hugo(1)), Err("NOT_GRANTED"));
    assert!(notes(&rig).contains("the role advanced help desk for all devices"));

    rig.accept(operator(RUTH), CommandBody::ApproveChange(change));
    assert_eq!(call(&mut rig, 2, by_hugo(1)), Ok(()));
}

#[test]
fn switch_to_two_person_mode_shows_who_has_a_token_and_ends_with_a_new_one() {
    let mut rig = with_account(|_| {});
    let change = held(&mut rig, ROOT, CommandBody::SetMode(Mode::TwoPerson));
    assert!(notes(&rig).contains("of tickets was created with the certificate of root"));

    rig.accept(operator(ROOT), issue_service_token("tickets", 2));
    let late = rig.refuse(operator(RUTH), CommandBody::ApproveChange(change));
    assert_eq!(late, Rejection::UnknownChange(change));
}

/// Returns the notes of the only pending change.
fn notes(rig: &Rig) -> String {
    let change = query::pending_changes_from(rig.store(), 0, 1).unwrap().remove(0);
    query::describe_change(rig.store(), &change).unwrap().notes.join("\n")
}

#[test]
fn ended_token_never_works_again() {
    let before = with_account(|_| {});
    let state_time = before.machine.meta().time;

    for end in [
        CommandBody::RevokeServiceToken(TokenId::from_bytes([1; 16])),
        revoke(TICKETS, Role::AdvancedHelpDesk),
        deny(TICKETS),
        CommandBody::Restore { details: note("from a backup"), state_time, devices: 0 },
    ] {
        let mut rig = before.fork();
        for body in [end.clone(), allow(TICKETS), grant(TICKETS, Role::AdvancedHelpDesk)] {
            rig.accept(operator(ROOT), body);
        }

        assert_eq!(call(&mut rig, 1, by_hugo(1)), Err("NOT_GRANTED"), "{end:?}");
    }
}

#[test]
fn token_needs_an_account_and_room_which_expired_tokens_give_up() {
    let mut rig = with_account(|_| {});
    let refusal =
        |rig: &mut Rig, name, n| rig.refuse(operator(ROOT), issue_service_token(name, n)).reason();

    assert_eq!(refusal(&mut rig, "misspelt", 2), "UNKNOWN_SERVICE_ACCOUNT");
    assert_eq!(refusal(&mut rig, "tickets", 1), "TOKEN_EXISTS");

    for n in (2..u8::MAX).take(limits::MAX_SERVICE_TOKENS - 1) {
        rig.accept(operator(ROOT), issue_service_token("tickets", n));
    }
    assert_eq!(refusal(&mut rig, "tickets", u8::MAX), "TOO_MANY_SERVICE_TOKENS");

    rig.now += DAY_MS;
    rig.accept(operator(ROOT), issue_service_token("tickets", u8::MAX));
    assert_eq!(query::service_tokens(rig.store()).unwrap().len(), 1);

    let expired = CommandBody::RevokeServiceToken(token_id(1));
    assert_eq!(rig.refuse(operator(ROOT), expired).reason(), "UNKNOWN_SERVICE_TOKEN");
}
