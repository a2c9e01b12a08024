//! Tests of the tokens that outlast the administrator who created them.

use super::oidc::person;
use super::*;
use crate::tests::cluster::settings::edit;

fn cluster() -> Rig {
    let mut rig = Rig::ready();
    for body in [
        edit("oidc.issuer=https://idp.example/realm"),
        agent_ca(1, 1),
        grant(RUTH, Role::Administrator),
        grant_to_group(Role::Administrator),
        grant("service/tickets", Role::HelpDesk),
        issue_service_token("tickets", 9),
        issue_for(9, group("vip", 1)),
    ] {
        rig.accept(operator(ROOT), body);
    }
    rig
}

fn both_tokens() -> [CommandBody; 2] {
    [issue_service_token("tickets", 1), issue_for(1, group("vip", 1))]
}

/// Returns the numbers of orphaned service tokens and enrolment tokens.
fn orphaned(rig: &Rig) -> [usize; 2] {
    let tokens = query::orphaned_tokens(rig.store(), at(rig.now)).unwrap();
    [tokens.service.len(), tokens.enrolment.len()]
}

#[test]
fn every_removal_of_the_proposer_orphans_the_tokens_while_they_work() {
    let mut before = cluster();
    before.accept(operator(ROOT), link(&[operator(RUTH), person(RUTH)]));
    before.enter_two_person_mode();

    for (request, body) in (901..).zip(both_tokens()) {
        let sent = before.send_with(operator(RUTH), certificate(7), request, body);
        if let Accepted::Held(held) = sent.outcome.unwrap() {
            before.accept(operator(ROOT), CommandBody::ApproveChange(held.id));
        }
    }
    assert_eq!(orphaned(&before), [0, 0]);

    for removal in [
        revoke(RUTH, Role::Administrator),
        deny("operator/ruth"),
        deny(&person(RUTH).to_string()),
        deny(&DenialSubject::Certificate(fingerprint(7)).to_string()),
    ] {
        let mut rig = before.fork();
        rig.accept(operator(ROOT), removal.clone());
        assert_eq!(orphaned(&rig), [1, 1], "{removal:?}");

        let mut expired = rig.fork();
        expired.now += 2 * DAY_MS;
        assert_eq!(orphaned(&expired), [0, 0]);

        rig.accept(node(1), enrol_of(1, 2, 1, 1));
        assert_eq!(orphaned(&rig), [1, 0]);
        rig.accept(operator(ROOT), CommandBody::RevokeServiceToken(token_id(1)));
        assert_eq!(orphaned(&rig), [0, 0]);
    }
}

#[test]
fn tokens_of_a_login_are_orphaned_without_its_group_or_its_provider() {
    let mut rig = cluster();
    for body in both_tokens() {
        rig.run_with_claims(person("ann"), in_groups([Role::Administrator]), body).unwrap();
    }
    assert_eq!(orphaned(&rig), [0, 0]);

    for removal in [revoke("group/administrator", Role::Administrator), edit("oidc.issuer=other")] {
        let mut rig = rig.fork();
        rig.accept(operator(ROOT), removal.clone());
        assert_eq!(orphaned(&rig), [1, 1], "{removal:?}");

        rig.accept(operator(ROOT), link(&[operator(RUTH), person("ann")]));
        assert_eq!(orphaned(&rig), [0, 0], "the person is still an administrator");
    }

    rig.run_with_claims(person("ann"), in_groups([]), CommandBody::RecordLogin).unwrap();
    assert_eq!(orphaned(&rig), [1, 1]);
}
