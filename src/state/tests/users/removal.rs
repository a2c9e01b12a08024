//! Tests that a removal covers all installations of a device, and all ids of a machine.

use super::*;

/// Sends a command of device `d` with a certificate, which identifies an installation.
fn send(rig: &mut Rig, (d, certificate): (u8, u8), body: CommandBody) {
    rig.now += 1;
    rig.send_with(agent(d), issued_certificate(certificate), rig.now, body).outcome.unwrap();
}

/// Creates an installation with a configured user, and a key with the certificate's number.
fn install(rig: &mut Rig, (d, certificate): (u8, u8), account: &str) {
    send(rig, (d, certificate), report(d, &[account], &[]));
    let escrow = escrow_of(d, certificate, certificate, 0, certificate);
    send(rig, (d, certificate), CommandBody::Escrow(escrow));
}

fn keys(rig: &Rig) -> Vec<ProtectorId> {
    own_keys(rig, "CORP\\ivan", &["CORP"])
}

#[test]
fn removal_covers_earlier_and_later_installations_whatever_a_decoy_reports() {
    // The decoy's second domain makes a name without a domain ambiguous.
    for (real, typed) in [("CORP\\ivan", "ivan"), ("ivan", "ivan@corp.example")] {
        let mut rig = rig();
        install(&mut rig, (1, 2), real);
        send(&mut rig, (1, 3), report(1, &[typed, "OTHER\\x"], &[]));
        assert_eq!(keys(&rig), [protector(2)]);
        assert_eq!(rig.accept(operator(ROOT), remove(typed)), Accepted::Done { changed: true });
        assert_eq!(shown(&rig), ["OTHER\\x"]);
        assert_eq!(rig.accept(operator(ROOT), remove(typed)), Accepted::Done { changed: false });
        install(&mut rig, (1, 4), "corp\\IVAN");
        assert_eq!(keys(&rig), []);
    }
}

#[test]
fn assignment_undoes_a_removal_for_one_installation_until_the_next_removal() {
    let mut rig = rig();
    rig.accept(agent(1), report(1, &["CORP\\ivan"], &[]));
    install(&mut rig, (1, 2), "CORP\\ivan");
    rig.accept(operator(ROOT), remove("CORP\\ivan"));
    approve(&mut rig, assign("ivan@corp.example"));
    assert_eq!(keys(&rig), [protector(1)]);
    assert_eq!(rig.accept(operator(ROOT), remove("CORP\\ivan")), Accepted::Done { changed: true });
    rig.enter_two_person_mode();
    assert!(matches!(rig.accept(operator(ROOT), assign("ivan@corp.example")), Accepted::Held(_)));
    rig.accept(operator(ROOT), remove("IVAN"));
    assert_eq!(query::pending_changes(rig.store(), 0, 9).unwrap(), []);
    assert_eq!(keys(&rig), []);
}

#[test]
fn removal_follows_a_merge_in_either_order() {
    let merge = || CommandBody::MergeDevice { old: device(2), new: device(1), automatic: false };
    let from_old = CommandBody::RemoveUser(UserRemoval { device: device(2), user: user("ivan") });
    for commands in [[merge(), remove("ivan")], [remove("ivan"), merge()], [from_old, merge()]] {
        let mut rig = rig();
        install(&mut rig, (1, 2), "CORP\\ivan");
        install(&mut rig, (2, 3), "CORP\\ivan");
        assert_eq!(keys(&rig).len(), 2);
        commands.into_iter().for_each(|body| drop(rig.accept(operator(ROOT), body)));
        assert_eq!(keys(&rig), []);
    }
}

#[test]
fn removal_follows_a_machine_that_a_decoy_forces_to_take_a_new_id() {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), agent_ca(1, 0xca));
    rig.accept(operator(ROOT), issue_for(1, group("berlin", 9)));
    rig.accept(node(1), enrol_of(1, 1, 2, 2));
    install(&mut rig, (1, 2), "CORP\\ivan");
    rig.accept(operator(ROOT), remove("CORP\\ivan"));
    rig.accept(node(1), enrol_of(1, 1, 3, 3));
    for certificate in [3, 2, 3] {
        send(&mut rig, (1, certificate), report(1, &["CORP\\ivan"], &[]));
    }
    send(&mut rig, (1, 2), renew_of(2, 4, 4, 0));
    send(&mut rig, (2, 4), report(2, &["CORP\\ivan", "CORP\\olga"], &[]));
    send(&mut rig, (2, 4), CommandBody::Escrow(escrow_of(2, 4, 4, 0, 4)));
    assert_eq!(keys(&rig), []);
    let CommandBody::Enrol(enrol) = enrol_of(1, 3, 5, 5) else { unreachable!() };
    let by_token = CommandBody::Enrol(Enrol { shared_id: Some(device(1)), ..enrol });
    rig.accept(node(1), by_token);
    install(&mut rig, (3, 5), "CORP\\ivan");
    assert_eq!(keys(&rig), []);
    // A later removal from the shared id reaches the new id too.
    assert_eq!(own_keys(&rig, "CORP\\olga", &["CORP"]), [protector(4)]);
    rig.accept(operator(ROOT), remove("CORP\\olga"));
    assert_eq!(own_keys(&rig, "CORP\\olga", &["CORP"]), []);
}

#[test]
fn at_most_256_users_are_removed_from_a_device() {
    let mut rig = rig();
    for n in 0..limits::MAX_REMOVED_USERS {
        let account = format!("CORP\\u{n}");
        rig.accept(agent(1), report(1, &[&account], &[]));
        rig.accept(operator(ROOT), remove(&account));
    }
    log_in(&mut rig, "CORP\\ivan");
    let full = Rejection::TooManyRemovedUsers(256);
    assert_eq!(rig.refuse(operator(ROOT), remove("CORP\\ivan")), full);
    run_erasure(&mut rig, "u7");
    rig.accept(operator(ROOT), remove("CORP\\ivan"));
}

/// Returns a cluster in which the installation with certificate 2 has key 2 and the configured user
/// ivan, and a token holder has made its device id shared. Also returns the installation's id.
fn shared_by_a_decoy() -> (Rig, InstallationId) {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), grant(RUTH, Role::Administrator));
    rig.accept(operator(ROOT), agent_ca(1, 0xca));
    rig.accept(operator(ROOT), issue_for(1, group("berlin", 9)));
    rig.accept(node(1), enrol_of(1, 1, 2, 2));
    let id = query::enrolment(rig.store(), device(1)).unwrap().unwrap().installation;
    install(&mut rig, (1, 2), "CORP\\ivan");
    rig.accept(node(1), enrol_of(1, 1, 3, 3));
    send(&mut rig, (1, 2), report(1, &["CORP\\ivan"], &[]));
    send(&mut rig, (1, 3), report(1, &[], &[]));
    (rig, id)
}

/// Moves the installation to the id of device 2, where it escrows key 4.
fn take_new_id(rig: &mut Rig) {
    send(rig, (1, 2), renew_of(2, 4, 4, 0));
    install(rig, (2, 4), "CORP\\ivan");
}

#[test]
fn assignment_follows_a_machine_that_takes_a_new_id_before_or_after_the_approval() {
    for moves_first in [false, true] {
        let (mut rig, installation) = shared_by_a_decoy();
        let body = CommandBody::AssignUser(UserChange { installation, ..change("CORP\\olga") });
        let Accepted::Held(held) = rig.accept(operator(ROOT), body) else { panic!("not held") };
        if moves_first {
            take_new_id(&mut rig);
        }
        rig.accept(operator(RUTH), CommandBody::ApproveChange(held.id));
        if !moves_first {
            take_new_id(&mut rig);
        }
        assert_eq!(own_keys(&rig, "CORP\\olga", &["CORP"]), [protector(2), protector(4)]);
        assert_eq!(keys(&rig), []);
    }
}

#[test]
fn removal_under_the_new_id_covers_the_keys_under_the_shared_id() {
    let (mut rig, _) = shared_by_a_decoy();
    take_new_id(&mut rig);
    assert_eq!(keys(&rig), [protector(2), protector(4)]);
    let removal = UserRemoval { device: device(2), user: user("ivan") };
    rig.accept(operator(ROOT), CommandBody::RemoveUser(removal));
    assert_eq!(keys(&rig), []);
}

#[test]
fn decoy_cannot_make_a_search_forget_the_name_of_another_installation() {
    let mut rig = rig();
    let own = ReportCompliance { serial_number: name("PF3"), ..report_of(1, vec![]) };
    rig.accept(agent(1), CommandBody::ReportCompliance(own));
    for n in 0..=limits::MAX_FORMER_HOST_NAMES + 1 {
        let (host_name, serial_number) = (name(&format!("x{n}")), name("X"));
        let report = ReportCompliance { host_name, serial_number, ..report_of(1, vec![]) };
        send(&mut rig, (1, 3), CommandBody::ReportCompliance(report));
    }
    for term in ["pc-1", "pf3"].map(|term| SearchTerm::new("term", term).unwrap()) {
        let (found, _) = query::matching_devices(rig.store(), &term, &DeviceScope::ALL).unwrap();
        let found: Vec<_> = found.iter().map(|one| (one.device.id, one.kind)).collect();
        assert_eq!(found, [(device(1), MatchKind::FormerHostName)]);
    }
}

#[test]
fn lost_mark_under_the_new_id_restricts_the_keys_under_the_shared_id() {
    let (mut rig, _) = shared_by_a_decoy();
    take_new_id(&mut rig);
    let lost =
        StateChange { device: device(2), transition: Transition::MarkLost, reason: name("x") };
    rig.accept(operator(ROOT), CommandBody::ChangeDeviceState(lost));
    let refused = rig.refuse(operator(HUGO), disclose_of(2, 0, Some("ivan")));
    assert_eq!(refused.reason(), "APPROVAL_REQUIRED");
}

#[test]
fn enrolling_again_with_the_same_disk_does_not_end_the_need_for_an_assignment() {
    let mut rig = rig();
    approve(&mut rig, assign("CORP\\olga"));
    send(&mut rig, (1, 2), report(1, &["CORP\\ivan"], &[]));
    send(&mut rig, (1, 2), CommandBody::Escrow(escrow_of(1, 2, 2, 0, 2)));
    assert_eq!(keys(&rig), []);
}
