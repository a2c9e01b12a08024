//! Tests of the planner for bindings.

use holdfast_core::domain::TpmRequirement;

use super::BindingStep::{Assess, Create, Remove, Revoke};
use super::*;
use crate::testing::{DEVICE, volume};
use crate::volume::{Protector, VolumeState};

fn id(number: u8) -> BindingId {
    BindingId::from_bytes([number; 32])
}

fn hosts<T: FromIterator<SocketAddr>>(hosts: &[u8]) -> T {
    hosts.iter().map(|host| SocketAddr::from(([192, 0, 2, *host], 7406))).collect()
}

fn binding(number: u8, servers: &[u8]) -> Binding {
    Binding { id: id(number), urls: Some(TokenUrls { device: DEVICE, servers: hosts(servers) }) }
}

fn listing(numbers: &[u8]) -> UnlockOrders {
    let mut orders =
        UnlockOrders { device: DEVICE, allowed: true, addresses: Vec::new(), bindings: Vec::new() };
    numbers.iter().for_each(|number| orders.record_creation(volume(1), id(*number)));
    orders
}

fn step(present: &[&Binding], orders: &UnlockOrders, servers: &[&[u8]]) -> Option<BindingStep> {
    let servers: Vec<Vec<SocketAddr>> = servers.iter().map(|numbers| hosts(numbers)).collect();
    next_step(volume(1), present, orders, BindingGoal::Bound(&servers))
}

#[test]
fn old_binding_is_removed_only_after_a_passed_test_is_accepted() {
    let old = binding(1, &[1]);
    let new = binding(2, &[1]);
    let mut orders = listing(&[1]);
    orders.bindings[0].replace = true;
    orders.record_creation(volume(2), id(9));
    assert_eq!(step(&[&old], &orders, &[&[1]]), Some(Create(hosts(&[1]))));

    orders.record_creation(volume(1), id(2));
    orders.record_status(id(2), BindingStatus::Untested, "no route");
    assert_eq!(step(&[&old, &new], &orders, &[&[1]]), Some(Assess(orders.bindings[2].clone())));

    orders.record_status(id(2), BindingStatus::NotAtBoot, "no clevis");
    assert_eq!(step(&[&old, &new], &orders, &[&[1]]), Some(Remove(id(1))));
    assert_eq!(orders.of_volume(volume(2)).count(), 1);
}

#[test]
fn header_never_gets_a_third_token() {
    let old = binding(1, &[1]);
    let new = binding(2, &[2]);
    assert_eq!(step(&[&old, &new], &listing(&[1, 2]), &[&[3]]), Some(Revoke(id(2))));
    assert_eq!(step(&[&old, &new], &listing(&[1]), &[&[3]]), Some(Remove(id(2))));
}

#[test]
fn interrupted_creation_is_rolled_back() {
    let partial = Binding { id: id(1), urls: None };
    assert_eq!(step(&[], &listing(&[1]), &[&[1]]), Some(Revoke(id(1))));
    assert_eq!(step(&[&partial], &listing(&[1]), &[&[1]]), Some(Revoke(id(1))));
    assert_eq!(step(&[&partial], &listing(&[]), &[&[1]]), Some(Remove(id(1))));
    assert_eq!(step(&[], &listing(&[]), &[&[1]]), Some(Create(hosts(&[1]))));
}

#[test]
fn unwanted_binding_is_revoked_and_then_removed() {
    let existing = binding(1, &[1]);
    let goal = BindingGoal::Unbound;
    assert_eq!(next_step(volume(1), &[&existing], &listing(&[1]), goal), Some(Revoke(id(1))));
    assert_eq!(next_step(volume(1), &[&existing], &listing(&[]), goal), Some(Remove(id(1))));
    assert_eq!(next_step(volume(1), &[], &listing(&[]), goal), None);
}

#[test]
fn binding_of_a_refused_device_stays_untested_until_it_is_revoked() {
    let existing = binding(1, &[1]);
    let refused = |numbers| UnlockOrders { allowed: false, ..listing(numbers) };

    assert_eq!(step(&[&existing], &refused(&[1]), &[]), None);
    assert_eq!(step(&[&existing], &refused(&[]), &[]), Some(Remove(id(1))));
}

#[test]
fn binding_of_an_earlier_device_id_stays_until_its_successor_is_tested() {
    let urls = TokenUrls { device: DeviceId::from_bytes([0xee; 16]), servers: hosts(&[1]) };
    let earlier = Binding { id: id(1), urls: Some(urls) };
    let new = binding(2, &[1]);
    let mut orders = listing(&[]);

    assert_eq!(step(&[&earlier], &orders, &[]), None);
    assert_eq!(step(&[&earlier], &orders, &[&[1]]), Some(Create(hosts(&[1]))));
    let without_consent = next_step(volume(1), &[&earlier], &orders, BindingGoal::Unbound);
    assert_eq!(without_consent, Some(Remove(id(1))));

    orders.record_creation(volume(1), id(2));
    assert_eq!(step(&[&earlier, &new], &orders, &[&[1]]), Some(Assess(orders.bindings[0].clone())));
    assert_eq!(step(&[&earlier, &new], &orders, &[&[2]]), Some(Revoke(id(2))));

    orders.record_status(id(2), BindingStatus::Tested, "");
    assert_eq!(step(&[&earlier, &new], &orders, &[&[1]]), Some(Remove(id(1))));
}

#[test]
fn binding_of_an_earlier_volume_id_stays_until_its_successor_is_tested() {
    let earlier = binding(1, &[1]);
    let new = binding(2, &[1]);
    let mut orders = listing(&[]);
    orders.record_creation(volume(2), id(1));

    assert_eq!(step(&[&earlier], &orders, &[]), None);
    assert_eq!(step(&[&earlier], &orders, &[&[1]]), Some(Create(hosts(&[1]))));

    orders.record_creation(volume(1), id(2));
    orders.record_status(id(2), BindingStatus::Tested, "");
    assert_eq!(step(&[&earlier, &new], &orders, &[&[1]]), Some(Remove(id(1))));
}

#[test]
fn volume_is_not_bound_against_its_other_methods_or_the_policy() {
    use BindingBlocker::*;
    use ProtectorType::{ExternalKey, Network, Passphrase, Tpm};
    use VolumeKind::{FixedData, OperatingSystem, RemovableData};

    let none = Rules::default();
    let tpm = Rules { tpm: Some(TpmRequirement::Required), ..Rules::default() };
    let pin = Rules { tpm: Some(TpmRequirement::WithPin), ..Rules::default() };
    let manual = Rules { auto_unlock: Some(Requirement::Forbidden), ..Rules::default() };

    for (kind, method, rules, needs_several_factors, expected) in [
        (OperatingSystem, Network, &none, false, None),
        (OperatingSystem, Network, &none, true, Some(SeveralFactors)),
        (OperatingSystem, Tpm, &tpm, false, Some(PolicyRequiresTpm)),
        (OperatingSystem, Passphrase, &pin, false, Some(PolicyRequiresTpm)),
        (OperatingSystem, ExternalKey, &manual, false, None),
        (FixedData, Passphrase, &pin, false, None),
        (FixedData, Network, &none, true, Some(SeveralFactors)),
        (FixedData, ExternalKey, &none, false, Some(KeyFile)),
        (FixedData, Passphrase, &manual, false, Some(PolicyForbidsAutoUnlock)),
        (RemovableData, Passphrase, &none, false, Some(Removable)),
    ] {
        let protectors = vec![Protector { kind: method, own: None, slot: Some(0), identity: None }];
        let bare = Volume::bare("/dev/vda".as_ref(), None, VolumeState::Protected);
        let candidate = Volume { kind, protectors, ..bare };

        assert_eq!(
            BindingBlocker::of(&candidate, rules, needs_several_factors),
            expected,
            "{candidate:?}"
        );
    }
}

#[test]
fn only_a_certain_change_of_addresses_causes_rebinding() {
    let existing = binding(1, &[5, 6]);
    let mut orders = listing(&[1]);
    let kept = Some(Assess(orders.bindings[0].clone()));

    assert_eq!(step(&[&existing], &orders, &[&[6], &[1, 5]]), kept);
    assert_eq!(step(&[&existing], &orders, &[&[5], &[]]), kept);
    assert_eq!(step(&[&existing], &orders, &[&[7], &[]]), Some(Create(hosts(&[7]))));
    assert_eq!(step(&[&existing], &orders, &[]), kept);
    assert_eq!(step(&[], &listing(&[]), &[]), None);
    assert_eq!(step(&[&existing], &orders, &[&[1, 5], &[7]]), Some(Create(hosts(&[5, 7]))));

    orders.bindings[0].replace = true;
    assert_eq!(step(&[&existing], &orders, &[&[5], &[]]), Some(Create(hosts(&[5, 6]))));
}

#[test]
fn addresses_are_limited_and_malformed_orders_are_ignored() {
    let server_addresses = vec!["keys:7406".to_owned(); MAX_URLS + 1];
    let mut sent = v1::NetworkUnlockOrders { server_addresses, ..Default::default() };
    assert_eq!(UnlockOrders::parse(&DEVICE.to_string(), &sent).unwrap().addresses.len(), MAX_URLS);

    sent.bindings.push(v1::BindingOrder::default());
    assert_eq!(UnlockOrders::parse(&DEVICE.to_string(), &sent), None);
}
