//! Tests of people: links between credentials, the confirmation of grants, and the second factor.

use CommandBody::{ApplyDueChanges, ApproveChange, CancelChange, ConfirmMassRecovery};
use holdfast_core::domain::*;
use proptest::prelude::*;

use super::oidc::person;
use super::settings::edit;
use crate::query::CredentialFilter;
use crate::query::PersonLookup::{Candidates, Selected};
use crate::testing::*;
use crate::*;

/// Returns a cluster with a provider whose groups have roles, a second administrator with a
/// certificate, key 1 of an ordinary device, and key 4 of a device under dual control.
fn rig() -> Rig {
    let mut rig = Rig::ready();
    let set_up = [
        edit("oidc.issuer=https://idp.example/realm"),
        grant(RUTH, Role::Administrator),
        add_to_group(2, "vip"),
        set_policy(0, |parts| parts.dual_control = [group_name("vip")].into()),
    ];
    for body in set_up.into_iter().chain(group_roles().map(grant_to_group)) {
        assert_eq!(rig.accept(operator(ROOT), body), Accepted::Done { changed: true });
    }
    rig.escrow(escrow_of(1, 1, 1, 0, 1));
    rig.escrow(escrow_of(2, 2, 4, 0, 1));
    rig
}

/// Applies a command. A login is in the group of the administrators.
fn run(rig: &mut Rig, actor: &Actor, body: CommandBody) -> Outcome {
    let is_login = matches!(actor, Actor::Oidc(_));
    rig.run_with_claims(actor.clone(), in_groups(is_login.then_some(Role::Administrator)), body)
}

fn last_change(rig: &Rig) -> u64 {
    rig.machine.meta().changes_proposed
}

/// Proposes a change as the first administrator, and approves it as the second.
fn approve(rig: &mut Rig, body: CommandBody) {
    rig.accept(operator(ROOT), body);
    rig.accept(operator(RUTH), ApproveChange(last_change(rig)));
}

fn wait_a_day(rig: &mut Rig) {
    rig.now += limits::CHANGE_DELAY_MS;
    rig.accept(node(1), ApplyDueChanges);
}

/// Returns the outcome of each kind of approval that `first` asks `second` for. `first` needs the
/// role of the help desk.
fn approvals(rig: &mut Rig, first: &Actor, second: &Actor) -> [Result<(), Rejection>; 3] {
    let Ok(Accepted::ApprovalRequested { id, .. }) = run(rig, first, request_approval(4)) else {
        panic!("{:?}", rig.last_audit())
    };
    let key = run(rig, second, decide_approval(id.get(), true));
    run(rig, first, add_to_group(2, &format!("site-{id}"))).unwrap();
    let change = run(rig, second, ApproveChange(last_change(rig)));
    run(rig, first, start_mass_recovery(60)).unwrap();
    let number = rig.machine.meta().mass_recoveries;
    let mass_recovery = run(rig, second, ConfirmMassRecovery(number));
    run(rig, first, CommandBody::EndMassRecovery(number)).unwrap();
    [key, change, mass_recovery].map(|outcome| outcome.map(drop))
}

fn all(outcome: Result<(), Rejection>) -> [Result<(), Rejection>; 3] {
    [outcome.clone(), outcome.clone(), outcome]
}

#[test]
fn a_certificate_and_a_login_are_two_people_only_after_a_link() {
    let mut rig = rig();
    let (root, own, colleague) = (operator(ROOT), person("root"), person("bea"));
    approve(&mut rig, grant(ROOT, Role::HelpDesk));
    approve(&mut rig, grant(&colleague.to_string(), Role::HelpDesk));
    let unlinked = all(Err(Rejection::CertificateNotLinked(root.clone())));
    assert_eq!(approvals(&mut rig, &root, &own), unlinked);
    assert_eq!(approvals(&mut rig, &colleague, &root), unlinked);
    assert_eq!(approvals(&mut rig, &colleague, &own), all(Ok(())), "two logins");
    assert_eq!(approvals(&mut rig, &root, &operator(RUTH)), all(Ok(())), "two certificates");

    rig.accept(root.clone(), link(&[root.clone(), own.clone()]));
    assert_eq!(approvals(&mut rig, &root, &colleague), unlinked, "the link waits");
    wait_a_day(&mut rig);
    assert_eq!(approvals(&mut rig, &root, &colleague), all(Ok(())));
    for (first, second) in [(&root, &own), (&own, &root)] {
        assert_eq!(approvals(&mut rig, first, second), all(Err(Rejection::SecondPersonRequired)));
    }
}

#[test]
fn every_link_waits_even_before_the_first_key_and_its_holder_cannot_approve_it() {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), grant_to_group(Role::Administrator));
    let (root, own) = (operator(ROOT), person("root"));
    for (proposer, approver) in [(&root, &own), (&own, &root)] {
        let Ok(Accepted::Held(held)) = run(&mut rig, proposer, link(&[operator(ROOT)])) else {
            panic!("the mark did not wait")
        };
        let refused = run(&mut rig, approver, ApproveChange(held.id));
        assert_eq!(refused, Err(Rejection::CertificateNotLinked(root.clone())));
        rig.accept(root.clone(), CancelChange(held.id));
    }
}

#[test]
fn a_certificate_that_a_new_link_leaves_over_is_not_linked() {
    let mut rig = rig();
    let (root, own) = (operator(ROOT), person("root"));
    approve(&mut rig, grant(ROOT, Role::HelpDesk));
    approve(&mut rig, link(&[root.clone(), own.clone()]));
    let again = rig.accept(root.clone(), link(&[root.clone(), own.clone()]));
    assert_eq!(again, Accepted::Done { changed: false });
    approve(&mut rig, link(std::slice::from_ref(&own)));
    assert_eq!(approvals(&mut rig, &root, &own), all(Err(Rejection::CertificateNotLinked(root))));
}

#[test]
fn another_provider_or_subject_claim_needs_new_links_and_voids_the_changes_of_logins() {
    for words in ["oidc.issuer=https://other.example", "oidc.subject_claim=oid"] {
        let mut rig = rig();
        let root = operator(ROOT);
        approve(&mut rig, grant(ROOT, Role::HelpDesk));
        approve(&mut rig, link(std::slice::from_ref(&root)));
        assert_eq!(approvals(&mut rig, &root, &person("bea")), all(Ok(())));
        run(&mut rig, &person("old"), remove_from_group(2, "vip")).unwrap();
        rig.accept(root.clone(), link(&[operator(RUTH)]));
        approve(&mut rig, edit(words));
        assert_eq!(query::pending_changes(rig.store(), 0, 9).unwrap(), [], "{words}");
        let unlinked = all(Err(Rejection::CertificateNotLinked(root.clone())));
        assert_eq!(approvals(&mut rig, &root, &person("new")), unlinked, "{words}");
    }
}

#[test]
fn a_new_grant_works_at_once_and_counts_for_approvals_after_its_confirmation() {
    for grantee in ["nina", "oidc/https://idp.example/realm#nina", "group/new"] {
        let mut rig = rig();
        rig.accept(operator(ROOT), change_state(2, Transition::MarkLost));
        let nina = if grantee == "nina" { operator("nina") } else { person("nina") };
        let as_nina = |rig: &mut Rig, body| {
            rig.run_with_claims(nina.clone(), LoginClaims::new("", "", ["new"]), body).map(drop)
        };
        let granted = rig.accept(operator(ROOT), grant(grantee, Role::AdvancedHelpDesk));
        assert_eq!(granted, Accepted::Done { changed: true });
        assert_eq!(as_nina(&mut rig, disclose_of(1, 0, None)), Ok(()), "{grantee}");
        let too_new = Err(Rejection::GrantNotConfirmed(nina.clone()));
        assert_eq!(as_nina(&mut rig, request_approval(4)), too_new);
        assert_eq!(as_nina(&mut rig, disclose_of(4, 0, None)), Err(Rejection::ApprovalRequired));

        // A cancelled confirmation does not come with time, but a repeated grant proposes it again.
        rig.accept(operator(RUTH), CancelChange(last_change(&rig)));
        wait_a_day(&mut rig);
        assert_eq!(as_nina(&mut rig, request_approval(4)), too_new);
        rig.accept(operator(ROOT), grant(grantee, Role::AdvancedHelpDesk));
        wait_a_day(&mut rig);
        assert_eq!(as_nina(&mut rig, request_approval(4)), Ok(()));
    }
}

#[test]
fn a_new_administrator_can_neither_approve_nor_be_approved() {
    let mut rig = rig();
    let (root, puppet) = (operator(ROOT), operator("puppet"));
    rig.accept(root.clone(), grant("puppet", Role::Administrator));
    let too_new = Rejection::GrantNotConfirmed(puppet.clone());
    assert_eq!(rig.refuse(puppet.clone(), ApproveChange(last_change(&rig))), too_new);
    rig.accept(puppet.clone(), remove_from_group(2, "vip"));
    assert_eq!(rig.refuse(root, ApproveChange(last_change(&rig))), too_new);
    rig.accept(operator(HUGO), request_approval(4));
    assert_eq!(rig.refuse(puppet, decide_approval(1, true)), too_new);
}

#[test]
fn a_wider_scope_is_unconfirmed_and_a_narrower_one_is_not() {
    let mut rig = rig();
    rig.accept(operator(ROOT), add_to_group(1, "berlin"));
    let mut may_request = |groups: &[&str]| {
        rig.accept(operator(ROOT), grant_for(HUGO, Role::HelpDesk, groups));
        [1, 4].map(|key| rig.run(operator(HUGO), request_approval(key)).outcome.is_ok())
    };
    assert_eq!(may_request(&["berlin", "vip"]), [true, true]);
    assert_eq!(may_request(&["berlin"]), [true, false]);
    assert_eq!(may_request(&[]), [true, false]);
    assert_eq!(may_request(&["vip"]), [false, false]);
}

#[test]
fn an_approval_lapses_with_the_grant_of_its_approvers_group() {
    let mut rig = rig();
    approve(&mut rig, link(&[operator(HUGO)]));
    rig.accept(operator(HUGO), request_approval(4));
    run(&mut rig, &person("bea"), decide_approval(1, true)).unwrap();
    rig.accept(operator(ROOT), revoke("group/administrator", Role::Administrator));
    assert_eq!(
        rig.refuse(operator(HUGO), disclose_by(4, 1)),
        Rejection::ApproverRevoked(person("bea"))
    );
}

#[test]
fn linked_credentials_share_their_roles_their_quota_and_a_denial() {
    let mut rig = rig();
    let (hugo, login) = (operator(HUGO), person("hugo"));
    approve(&mut rig, link(&[hugo.clone(), login.clone()]));
    rig.accept(
        operator(ROOT),
        set_policy(1, |parts| {
            (parts.dual_control, parts.requester_hour) = ([group_name("vip")].into(), 1);
        }),
    );
    let disclose = || disclose_of(1, 0, Some("eve"));
    rig.accept(login.clone(), disclose());
    assert!(matches!(rig.refuse(hugo.clone(), disclose()), Rejection::QuotaExceeded { .. }));
    rig.accept(operator(ROOT), deny(&login.to_string()));
    assert_eq!(rig.refuse(hugo.clone(), disclose()), Rejection::CertificateDenied(hugo.clone()));
    assert_eq!(rig.refuse(operator(ROOT), link(&[operator(HUGO)])), Rejection::LinkDenied(hugo));
}

#[test]
fn the_last_administrator_cannot_be_denied_through_a_linked_login() {
    let mut rig = rig();
    approve(&mut rig, link(&[operator(ROOT), person("root")]));
    let deny_login = || deny(&person("root").to_string());
    assert_eq!(rig.refuse(operator(ROOT), deny_login()), Rejection::SecondPersonRequired);
    rig.accept(operator(ROOT), revoke(RUTH, Role::Administrator));
    assert_eq!(run(&mut rig, &person("bea"), deny_login()), Err(Rejection::LastAdministrator));
}

#[test]
fn a_mark_that_only_the_delay_applied_does_not_count_for_an_erasure_for_a_week() {
    let mut rig = rig();
    rig.accept(operator(ROOT), link(&[operator(ROOT)]));
    wait_a_day(&mut rig);
    let erase = |rig: &mut Rig| {
        let proposed = rig.accept(operator(ROOT), super::erasure::erase("eve", &[]));
        let Accepted::Held(held) = proposed else { panic!("{proposed:?}") };
        run(rig, &person("root"), ApproveChange(held.id)).map(drop)
    };
    assert!(matches!(erase(&mut rig), Err(Rejection::IdentitiesChanged(_))));
    // The two identities cannot vouch for each other by approving another link.
    rig.accept(operator(ROOT), link(&[operator(ROOT), operator("spare")]));
    let id = last_change(&rig);
    run(&mut rig, &person("root"), ApproveChange(id)).unwrap();
    assert!(matches!(erase(&mut rig), Err(Rejection::IdentitiesChanged(_))));
    rig.now += u64::from(limits::MIN_ADMINISTRATOR_DAYS) * DAY_MS;
    rig.accept(node(1), ApplyDueChanges);
    assert_eq!(erase(&mut rig), Ok(()));
}

#[test]
fn without_the_second_factor_a_login_reads_but_changes_and_approves_nothing() {
    let mut rig = rig();
    rig.accept(operator(HUGO), request_approval(4));
    let claims = LoginClaims { lacks_second_factor: true, ..in_groups(group_roles()) };
    let mut run = |body| rig.run_with_claims(person("bea"), claims.clone(), body).map(drop);
    assert_eq!(run(CommandBody::FindKeys(FindQuery::Device(device(1)))), Ok(()));
    for body in [
        disclose_of(1, 0, None),
        decide_approval(1, true),
        ApproveChange(1),
        grant("nina", Role::HelpDesk),
        edit("portal.notice=x"),
        issue_for(1, group("berlin", 1)),
    ] {
        assert_eq!(run(body), Err(Rejection::SecondFactorRequired));
    }
}

#[test]
fn a_chosen_name_finds_a_login_but_selects_nobody() {
    let mut rig = rig();
    for (subject, full_name, account) in
        [("1", "Hugo Müller", "hugo@corp.example"), ("2", "operator/hugo", "eve")]
    {
        let claims = LoginClaims::new(full_name, account, []);
        rig.run_with_claims(person(subject), claims, CommandBody::RecordLogin).unwrap();
    }
    let found = |filter| -> Vec<Actor> {
        let found = query::credentials(rig.store(), &filter, None, 99).unwrap();
        found.into_iter().map(|one| one.identity).collect()
    };
    let named = |name: &str| query::look_up_person(rig.store(), name).unwrap();
    for name in ["hugo müller", "HUGO@corp.example", "Hugo Müller (hugo@corp.example)"] {
        assert_eq!(named(name), Candidates([person("1")].into()), "{name}");
    }
    assert_eq!(named("hugo"), Candidates([operator(HUGO), person("1")].into()));
    assert_eq!(named("operator/hugo"), Selected(operator(HUGO)));
    assert_eq!(named("müller"), Candidates([].into()));
    assert_eq!(found(CredentialFilter::Containing("MÜLLER".to_owned())), [person("1")]);
    assert!(!found(CredentialFilter::Staff).contains(&person("1")));
}

#[test]
fn only_the_50_newest_logins_without_a_role_are_listed() {
    let mut rig = Rig::ready();
    let login = |n: u8| person(&n.to_string());
    for n in 10..63 {
        rig.now += 1;
        rig.run_with_claims(login(n), LoginClaims::default(), CommandBody::RecordLogin).unwrap();
    }
    rig.accept(operator(ROOT), grant(&login(62).to_string(), Role::Auditor));
    let found = query::credentials(rig.store(), &CredentialFilter::WithoutRole, None, 99).unwrap();
    assert!(found.into_iter().map(|one| one.identity).eq((12..62).map(login)));
}

#[test]
fn a_person_has_one_to_eight_credentials_of_users() {
    let of = |count: usize| (0..count).map(|n| operator(&format!("u{n}"))).collect();
    let max = limits::MAX_PERSON_CREDENTIALS;
    assert_eq!(
        [0, 1, max, max + 1].map(|n| Person::check(&of(n)).is_ok()),
        [false, true, true, false]
    );
    assert!(Person::check(&[node(1)].into()).is_err());
}

/// Returns one of the commands with which an administrator could try to obtain key 4.
fn attack(rig: &Rig, kind: u8, target: &Actor, other: &Actor, age: u64) -> CommandBody {
    let approval = rig.machine.meta().approvals.saturating_sub(age).max(1);
    let grantee = target.to_string();
    match kind {
        0 => grant(&grantee, Role::AdvancedHelpDesk),
        1 => grant(&grantee, Role::Administrator),
        2 => grant("group/administrator", Role::AdvancedHelpDesk),
        3 => link(std::slice::from_ref(target)),
        4 => link(&[target.clone(), other.clone()]),
        5 => remove_from_group(2, "vip"),
        6 => edit("oidc.subject_claim=oid"),
        7 => revoke(RUTH, Role::Administrator),
        8..12 => ApproveChange(last_change(rig).saturating_sub(age).max(1)),
        12 => ApplyDueChanges,
        13 | 14 => request_approval(4),
        15 | 16 => decide_approval(approval, true),
        17 => disclose_of(4, 0, None),
        _ => disclose_by(4, approval),
    }
}

proptest! {
    /// The administrator has the certificate from the setup, a login in the group of the
    /// administrators, and any further certificates and logins without a role.
    #[test]
    fn one_administrator_gets_no_approval_and_no_restricted_key_within_a_day(
        steps in prop::collection::vec((0..4_usize, 0..19_u8, 0..4_usize, 0..4_usize, 0..2_u64), 0..80),
    ) {
        let mut rig = rig();
        let own = [operator(ROOT), person("root"), operator("puppet"), person("puppet")];
        for (actor, kind, target, other, age) in steps {
            rig.now += limits::CHANGE_DELAY_MS / 81;
            let body = attack(&rig, kind, &own[target], &own[other], age);
            let outcome = match &body {
                ApplyDueChanges => rig.run(node(1), body.clone()).outcome,
                _ if actor == 1 => run(&mut rig, &own[actor], body.clone()),
                _ => rig.run(own[actor].clone(), body.clone()).outcome,
            };
            let is_guarded = matches!(
                body,
                ApproveChange(_) | CommandBody::DecideApproval(_) | CommandBody::Disclose(_)
            );
            prop_assert!(!(is_guarded && outcome.is_ok()), "{body:?}: {outcome:?}");
        }
    }
}

#[test]
fn a_new_provider_or_a_lifted_denial_suspends_erasures_unless_it_was_approved() {
    let subject = || DenialSubject::Certificate(Fingerprint::of(b"returned"));
    let provider = || super::settings::edit("oidc.issuer=https://own.example");
    for (body, is_approved) in [provider(), CommandBody::Allow { subject: subject() }]
        .into_iter()
        .flat_map(|body| [(body.clone(), false), (body, true)])
    {
        let mut rig = rig();
        rig.accept(operator(ROOT), CommandBody::Deny { subject: subject(), reason: name("left") });
        if is_approved {
            approve(&mut rig, body);
        } else {
            assert!(matches!(rig.accept(operator(ROOT), body), Accepted::Held(_)));
            wait_a_day(&mut rig);
        }
        rig.accept(operator(ROOT), super::erasure::erase("eve", &[]));
        let id = last_change(&rig);
        let outcome = run(&mut rig, &operator(RUTH), ApproveChange(id));
        let is_suspended = matches!(outcome, Err(Rejection::IdentitiesChanged(_)));
        assert_eq!((outcome.is_ok(), is_suspended), (is_approved, !is_approved), "{outcome:?}");
    }
}

#[test]
fn the_second_administrator_of_the_set_up_is_another_person_who_has_logged_in() {
    let mut rig = rig();
    let progress = |rig: &Rig| query::setup_progress(rig.store(), 0).unwrap();
    let is_done = |rig: &Rig| progress(rig).second_administrator.is_done;
    let (root, claims) = (operator(ROOT), LoginClaims::default());
    super::login_link::send_with_claims(
        &mut rig,
        root.clone(),
        &claims,
        super::login_link::create(1),
    );
    let number = rig.machine.meta().position.unwrap().index;
    rig.accept(root.clone(), super::login_link::use_link(number, 1));
    assert!(!is_done(&rig) && !progress(&rig).login.is_done, "a grant is no evidence");
    run(&mut rig, &person("bea"), CommandBody::RecordLogin).unwrap();
    assert!(!is_done(&rig) && progress(&rig).login.is_done, "the certificate is not linked");
    approve(&mut rig, link(&[root.clone(), person("bea")]));
    assert!(!is_done(&rig), "one person");
    approve(&mut rig, link(std::slice::from_ref(&root)));
    assert!(is_done(&rig));
    rig.accept(person("bea"), CommandBody::RecordLogin);
    assert!(!is_done(&rig), "she has left the group");
    run(&mut rig, &person("cem"), CommandBody::RecordLogin).unwrap();
    rig.accept(root, deny(&person("cem").to_string()));
    assert!(!is_done(&rig), "he is denied");
    run(&mut rig, &person("dan"), CommandBody::RecordLogin).unwrap();
    approve(&mut rig, edit("oidc.issuer=https://other.example"));
    assert!(!is_done(&rig) && !progress(&rig).login.is_done, "logins of the former provider");
}

#[test]
fn a_new_or_removed_portal_certificate_waits_after_the_first_key_even_without_a_login() {
    let mut rig = Rig::ready();
    let done = Accepted::Done { changed: true };
    assert_eq!(rig.accept(operator(ROOT), edit("portal.certificate=YWJj")), done);
    rig.escrow(escrow_of(1, 1, 1, 0, 1));
    rig.accept(operator(ROOT), edit("portal.certificate=ZGVm"));
    assert!(query::setup_progress(rig.store(), 0).unwrap().certificate.pending_until.is_some());
    assert_ne!(rig.accept(operator(ROOT), edit("portal.certificate=")), done);
}
