//! Tests of network unlock: who gets an answer, how requests are audited, and how bindings end.

use holdfast_core::domain::*;

use crate::Transition::{MarkFound, MarkLost, PlaceHold, Retire};
use crate::testing::*;
use crate::*;

const INSIDE: &str = "192.0.2.1";

fn id(number: u8) -> BindingId {
    BindingId::from_bytes([number; 32])
}

fn scope(groups: &str, networks: &str) -> CommandBody {
    let values = [(NetworkUnlockScope::GROUPS, groups), (NetworkUnlockScope::NETWORKS, networks)];
    CommandBody::EditSettings(values.map(|(key, to)| SettingEdit::new(key, to).unwrap()).into())
}

/// Returns the command that creates a binding for a volume of device 1.
pub(super) fn create(volume_number: u8, number: u8) -> CommandBody {
    let key = BindingKey {
        id: id(number),
        volume: volume(volume_number),
        epoch: Epoch::new(1),
        nonce: [number; 16],
    };
    CommandBody::NetworkUnlock(NetworkUnlock::Create { device: device(1), key })
}

fn report(number: u8, status: BindingStatus) -> CommandBody {
    let device = device(1);
    let binding = id(number);
    let cause = Text::default();
    CommandBody::NetworkUnlock(NetworkUnlock::Report { device, binding, status, cause })
}

fn revoke_binding(number: Option<u8>) -> CommandBody {
    CommandBody::NetworkUnlock(NetworkUnlock::Revoke { device: device(1), binding: number.map(id) })
}

/// Escrows and verifies a key for a volume of a device.
fn protect(rig: &mut Rig, device_number: u8, volume_number: u8, key_number: u8) {
    let kind = VolumeKind::OperatingSystem;
    rig.escrow(Escrow {
        volume_kind: kind,
        ..escrow_of(device_number, volume_number, key_number, 0, key_number)
    });

    let report = report_of(
        device_number,
        vec![VolumeCompliance { kind, ..verified(volume_number, key_number, 1, rig.now) }],
    );
    rig.accept(agent(device_number), CommandBody::ReportCompliance(report));
}

/// Returns a cluster in which the enrolled device 1 has the tested binding 1.
fn rig() -> Rig {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), agent_ca(1, 1));
    rig.accept(operator(ROOT), issue_for(1, group("racks", 1)));
    rig.accept(node(1), enrol_of(1, 1, 1, 1));
    protect(&mut rig, 1, 1, 1);

    assert_eq!(query::device_unlock(rig.store(), rig.machine.meta(), device(1)).unwrap(), None);
    assert_eq!(rig.refuse(agent(1), create(1, 1)), Rejection::NetworkUnlockOff);

    rig.accept(operator(ROOT), scope("racks,desks", "192.0.2.0/24"));
    rig.accept(agent(1), create(1, 1));
    rig.accept(agent(1), report(1, BindingStatus::Ready));
    rig
}

/// Audits a request for a binding of device 1. Returns the result and the number of new records.
fn ask_from(rig: &mut Rig, binding: u8, from: &str) -> (Result<(), Rejection>, u64) {
    let body = NetworkUnlock::Request { device: device(1), binding: id(binding) };
    let command = codec::decode_command(&rig.encode(node(1), CommandBody::NetworkUnlock(body)));
    let address = from.parse().unwrap();

    let before = rig.machine.meta().audit.sequence;
    let command = Command { address: Some(address), ..command.unwrap() };
    let records =
        rig.entry(Entry::Command(codec::encode_command(&command))).audit.sequence - before;

    let meta = rig.machine.meta();
    match query::unlock_decision(rig.store(), meta, device(1), id(binding), address).unwrap() {
        Some(decision) => {
            assert!(decision.is_audited);
            assert!(records == 0 || rig.last_audit().outcome == decision.outcome());
            (decision.result.map(drop), records)
        }
        None => (Err(Rejection::UnknownBinding), records),
    }
}

fn ask(rig: &mut Rig, binding: u8) -> Result<(), Rejection> {
    ask_from(rig, binding, INSIDE).0
}

fn must_replace(rig: &Rig) -> Vec<bool> {
    let orders = query::unlock_orders(rig.store(), device(1), None).unwrap();
    orders.bindings.into_iter().map(|order| order.is_outdated).collect()
}

#[test]
fn each_restriction_ends_the_answers_at_once_and_a_legal_hold_does_not() {
    let mut bound = rig();
    assert_eq!(ask(&mut bound, 1), Ok(()));

    let issued = query::enrolment(bound.store(), device(1)).unwrap().unwrap().certificate.der;
    let dual_control = set_policy(0, |policy| policy.dual_control = [group_name("racks")].into());
    for (change, expected) in [
        (change_state(1, PlaceHold), Ok(())),
        (change_state(1, MarkLost), Err(Rejection::BindingRevoked)),
        (revoke_binding(None), Err(Rejection::BindingRevoked)),
        (change_state(1, Retire), Err(Rejection::DeviceInactive)),
        (dual_control, Err(Rejection::DeviceRestricted)),
        (deny(&agent(1).to_string()), Err(Rejection::CertificateDenied(agent(1)))),
        (deny(&Fingerprint::of(&issued).to_string()), Err(Rejection::CertificateDenied(agent(1)))),
        (remove_from_group(1, "racks"), Err(Rejection::NetworkUnlockOff)),
        (scope("", ""), Err(Rejection::NetworkUnlockOff)),
        (scope("racks", "192.0.2.128/25"), Err(Rejection::OutsideNetworks)),
        (seal("maintenance"), Err(Rejection::Sealed)),
    ] {
        let mut rig = bound.fork();
        rig.enact(change.clone());

        let records = u64::from(expected.is_err());
        assert_eq!(ask_from(&mut rig, 1, INSIDE), (expected, records), "{change:?}");
    }
}

#[test]
fn unplaced_device_gets_no_answer() {
    let mut rig = rig();
    let restore = CommandBody::Restore { details: note("b"), state_time: at(rig.now), devices: 1 };
    rig.accept(operator(ROOT), restore);
    rig.accept(operator(ROOT), confirm_restore());

    let report = CommandBody::ReportCompliance(report_of(1, Vec::new()));
    rig.send_with(agent(1), certificate_by(1, 9), 1, report).outcome.unwrap();

    assert_eq!(ask(&mut rig, 1), Err(Rejection::DeviceRestricted));
}

#[test]
fn requests_share_a_record_within_the_window_and_unknown_ids_get_none() {
    let mut rig = rig();
    assert_eq!(ask_from(&mut rig, 9, INSIDE), (Err(Rejection::UnknownBinding), 0));

    for (network, window_ms) in [
        ("192.0.2", limits::UNLOCK_ANSWER_WINDOW_MS),
        ("198.51.100", limits::UNLOCK_REFUSAL_WINDOW_MS),
    ] {
        let records = |rig: &mut Rig, host: u8| ask_from(rig, 1, &format!("{network}.{host}")).1;
        let hosts = [1, 1, 1, 2, 3, 4, 5].map(|host| records(&mut rig, host));
        assert_eq!(hosts, [1, 0, 0, 1, 1, 1, 0]);

        rig.now += window_ms - 1;
        assert_eq!(records(&mut rig, 1), 0);
        rig.now += 1;
        assert_eq!(records(&mut rig, 1), 1);
    }

    let binding = query::bindings(rig.store(), device(1)).unwrap().remove(0);
    assert_eq!(binding.last_answer().unwrap().address, INSIDE.parse().ok());
    assert_eq!(binding.requests.len(), 2);
}

#[test]
fn many_bindings_share_the_records_of_their_device_but_each_gets_one_an_hour() {
    let mut rig = rig();
    for binding in 2..=10 {
        rig.accept(agent(1), create(1, binding));
    }

    let mut records_after = |elapsed_ms| -> u64 {
        rig.now += elapsed_ms;
        (1..=10).map(|binding| ask_from(&mut rig, binding, INSIDE).1).sum()
    };
    let window_ms = limits::UNLOCK_ANSWER_WINDOW_MS;
    assert_eq!(records_after(0), 10);
    assert_eq!(records_after(window_ms), 4);
    assert_eq!(records_after(limits::UNLOCK_BINDING_WINDOW_MS - window_ms - 1), 4);
    assert_eq!(records_after(1), 6);
}

#[test]
fn found_device_needs_a_new_binding() {
    let mut rig = rig();
    [MarkLost, MarkFound].into_iter().for_each(|step| rig.enact(change_state(1, step)));

    assert_eq!(rig.refuse(agent(1), report(1, BindingStatus::Ready)), Rejection::BindingRevoked);

    rig.accept(agent(1), create(1, 2));
    assert_eq!([ask(&mut rig, 1), ask(&mut rig, 2)], [Err(Rejection::BindingRevoked), Ok(())]);
}

#[test]
fn device_that_claims_or_copies_the_key_cannot_stop_the_boot() {
    let mut rig = rig();
    protect(&mut rig, 2, 2, 2);
    let copy = rig.escrow(escrow_of(2, 2, 1, KeyVersion::before_foreign(7).get(), 7));
    rig.disclose(1, copy.version.get());
    rig.enact(change_state(2, MarkLost));

    assert_eq!(rig.refuse(operator(ADA), disclose_of(1, 0, None)), Rejection::ApprovalRequired);
    assert_eq!(must_replace(&rig), [false]);
    assert_eq!(ask(&mut rig, 1), Ok(()));
}

#[test]
fn device_that_claims_the_disk_cannot_end_the_binding() {
    let mut rig = rig();
    protect(&mut rig, 2, 1, 2);
    rig.disclose(2, 0);
    rig.enact(change_state(2, MarkLost));

    assert_eq!((must_replace(&rig), ask(&mut rig, 1)), (vec![false], Ok(())));
}

#[test]
fn disclosure_and_loss_follow_the_disk_to_a_later_enrolment() {
    let mut rig = rig();
    protect(&mut rig, 2, 2, 2);
    protect(&mut rig, 1, 2, 3);
    rig.accept(agent(1), create(2, 2));

    rig.disclose(2, 0);
    assert_eq!(must_replace(&rig), [false, true]);

    rig.enact(change_state(2, MarkLost));
    assert_eq!(ask(&mut rig, 2), Err(Rejection::BindingRevoked));
}

#[test]
fn copy_of_a_widespread_image_is_bound_only_after_its_inheritance_has_ended() {
    let mut rig = rig();
    (2..70).for_each(|number| protect(&mut rig, number, 2, number));
    protect(&mut rig, 1, 2, 70);

    assert_eq!(rig.refuse(agent(1), create(2, 2)), Rejection::NotBindable);

    rig.enact(CommandBody::EndInheritance { volume: volume(2), device: None });
    rig.accept(agent(1), create(2, 2));
}

#[test]
fn record_that_is_merged_with_a_lost_one_stays_revoked_after_the_find() {
    let mut rig = rig();
    protect(&mut rig, 2, 2, 2);
    rig.enact(change_state(2, MarkLost));
    assert_eq!(ask(&mut rig, 1), Ok(()));

    rig.enact(CommandBody::MergeDevice { old: device(2), new: device(1), automatic: false });
    assert!(ask(&mut rig, 1).is_err());

    rig.enact(change_state(2, MarkFound));
    assert_eq!(ask(&mut rig, 1), Err(Rejection::BindingRevoked));
}

#[test]
fn after_a_disclosure_the_binding_works_until_its_successor_is_tested_or_for_seven_days() {
    let mut rig = rig();
    rig.disclose(1, 0);
    rig.now += 7 * DAY_MS - 1;
    rig.disclose(1, 0);
    rig.accept(agent(1), create(1, 2));
    assert_eq!(must_replace(&rig), [true, false]);

    // A late report about the old binding must not revoke the new one.
    rig.accept(agent(1), report(1, BindingStatus::NotAtBoot));
    assert_eq!([ask(&mut rig, 1), ask(&mut rig, 2)], [Ok(()), Ok(())]);

    let mut tested = rig.fork();
    tested.accept(agent(1), report(2, BindingStatus::Ready));
    assert_eq!(ask(&mut tested, 1), Err(Rejection::BindingRevoked));

    rig.now += 1;
    assert_eq!([ask(&mut rig, 1), ask(&mut rig, 2)], [Err(Rejection::BindingExpired), Ok(())]);
}

#[test]
fn policy_sees_a_binding_until_it_is_revoked() {
    let has_network = |rig: &Rig| {
        let record = query::device(rig.store(), device(1)).unwrap().unwrap();
        record.volumes[0].unlock_methods().contains(&UnlockMethod::Network)
    };
    let mut rig = rig();

    protect(&mut rig, 1, 1, 1);
    assert!(has_network(&rig));

    rig.accept(agent(1), report(1, BindingStatus::Removed));
    assert!(!has_network(&rig));
}

#[test]
fn new_epoch_asks_for_a_new_binding_and_stops_no_boot() {
    let mut rig = rig();
    rig.accept(operator(ROOT), rotate(2));
    assert_eq!((must_replace(&rig), ask(&mut rig, 1)), (vec![true], Ok(())));
}

#[test]
fn only_the_own_agent_binds_and_only_a_verified_volume() {
    let mut rig = rig();
    for body in [create(1, 2), report(1, BindingStatus::Removed), revoke_binding(None)] {
        for actor in [agent(2), operator(ADA), node(1)] {
            assert_eq!(rig.refuse(actor, body.clone()).kind(), RejectionKind::Permission);
        }
    }

    assert_eq!(rig.refuse(operator(ROOT), revoke_binding(Some(9))), Rejection::UnknownBinding);
    assert_eq!(rig.refuse(agent(1), create(2, 2)), Rejection::NotBindable);

    rig.escrow(escrow_of(1, 2, 2, 0, 2));
    assert_eq!(rig.refuse(agent(1), create(2, 2)), Rejection::NotBindable);
}

#[test]
fn device_has_at_most_128_bindings_and_keeps_8_revoked_ones_with_the_last_answer() {
    let mut rig = rig();
    ask(&mut rig, 1).unwrap();
    for binding in 2..=128 {
        rig.accept(agent(1), create(1, binding));
    }

    assert_eq!(rig.refuse(agent(1), create(1, 129)), Rejection::TooManyBindings(128));

    rig.accept(agent(1), report(128, BindingStatus::Ready));
    rig.accept(agent(1), create(1, 129));
    let kept = query::bindings(rig.store(), device(1)).unwrap();
    assert!(kept.iter().map(|binding| binding.key.id).eq([1].into_iter().chain(121..=129).map(id)));
}

#[test]
fn widening_needs_two_administrators_and_narrowing_needs_one() {
    let mut rig = rig();
    protect(&mut rig, 2, 2, 2);
    let old = DeviceId::of_name("imported");
    let new = device(2);
    rig.accept(operator(MIA), CommandBody::ImportKeys(vec![imported(old, 7, 7)]));
    rig.accept(operator(ROOT), CommandBody::AddToGroup { device: old, group: group_name("racks") });
    rig.enter_two_person_mode();

    let is_held =
        |rig: &mut Rig, body| matches!(rig.accept(operator(ROOT), body), Accepted::Held(_));
    for (body, needs_two) in [
        (scope("racks,laptops", "192.0.2.0/24"), true),
        (scope("racks", "192.0.2.0/23"), true),
        (add_to_group(2, "racks"), true),
        (register(3, "racks"), true),
        (CommandBody::MergeDevice { old, new, automatic: false }, true),
        (issue_for(2, group("racks", 1)), true),
        (scope("racks", "192.0.2.0/25"), false),
        (scope("", ""), false),
        (add_to_group(2, "laptops"), false),
        (issue_for(2, group("laptops", 1)), false),
        (remove_from_group(1, "racks"), false),
        (revoke_binding(None), false),
    ] {
        assert_eq!(is_held(&mut rig.fork(), body.clone()), needs_two, "{body:?}");
    }

    assert!(!is_held(&mut rig, scope("", "")));
    assert!(is_held(&mut rig, scope("laptops", "192.0.2.0/24")));
    assert!(is_held(&mut rig, add_to_group(2, "laptops")));
}

#[test]
fn agents_get_the_newest_address_of_each_member() {
    let mut rig = rig();
    rig.entry(membership(b"three", &[1, 2, 3]));
    for (n, address) in [(3, "c:1"), (2, "b:1"), (1, "a:1"), (1, "a:2"), (4, "d:1")] {
        rig.accept(node(n), CommandBody::NetworkUnlock(NetworkUnlock::Announce(name(address))));
    }
    rig.entry(membership(b"two", &[1, 3]));

    let servers = query::unlock_orders(rig.store(), device(1), None).unwrap().servers;
    assert!(servers.iter().map(|server| server.address.as_str()).eq(["a:2", "c:1"]));
}
