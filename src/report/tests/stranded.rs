//! Tests of the machines that should boot unattended with network unlock, and will not.

use holdfast_core::domain::*;
use holdfast_core::report::{Cell, Cells, Report};
use holdfast_state::testing::*;
use holdfast_state::*;

use crate::{Filter, Fleet, Selection, device_lines};

const NETWORK: &str = "192.0.2.0/24";
const BY_ADDRESS: [&str; 3] = ["192.0.2.11:7406", "192.0.2.12:7406", "192.0.2.13:7406"];
const BY_NAME: [&str; 3] = ["keys1:7406", "keys2:7406", "keys3:7406"];

const GROUP_OFF: &str = "network unlock is off for the device's groups";
const MOVED: &str = "all servers of the binding were replaced or moved";
const NO_BINDING: &str = "the volume has no valid binding";

fn binding_id(number: u8) -> BindingId {
    BindingId::from_bytes([number; 32])
}

fn scope(groups: &str, networks: &str) -> CommandBody {
    let values = [(NetworkUnlockScope::GROUPS, groups), (NetworkUnlockScope::NETWORKS, networks)];
    CommandBody::EditSettings(
        values.map(|(key, value)| SettingEdit::new(key, value).unwrap()).into(),
    )
}

fn revoke_bindings() -> CommandBody {
    CommandBody::NetworkUnlock(NetworkUnlock::Revoke { device: device(1), binding: None })
}

/// Replaces all members by the nodes from `first_node` on, which publish these addresses.
fn set_servers(rig: &mut Rig, first_node: u64, addresses: [&str; 3]) {
    rig.entry(membership(b"servers", &[first_node, first_node + 1, first_node + 2]));
    for (id, address) in (first_node..).zip(addresses) {
        rig.accept(node(id), CommandBody::NetworkUnlock(NetworkUnlock::Announce(name(address))));
    }
}

/// Returns the report of volume 1, whose key is verified.
fn system_volume(rig: &Rig) -> VolumeCompliance {
    VolumeCompliance {
        kind: VolumeKind::OperatingSystem,
        unlocks: [UnlockMethod::Password].into(),
        ..verified(1, 1, 1, rig.now)
    }
}

/// Returns a cluster whose device 1 may use network unlock, and has reported the changed volume.
fn unbound(protector_kind: ProtectorKind, change: impl FnOnce(&mut VolumeCompliance)) -> Rig {
    let mut rig = Rig::ready();
    let mut volume = system_volume(&rig);
    change(&mut volume);

    rig.accept(operator(ROOT), agent_ca(1, 1));
    rig.accept(operator(ROOT), issue_for(1, group("racks", 1)));
    rig.accept(node(1), enrol_of(1, 1, 1, 1));
    rig.escrow(Escrow { protector_kind, volume_kind: volume.kind, ..escrow_of(1, 1, 1, 0, 1) });
    rig.accept(agent(1), CommandBody::ReportCompliance(report_of(1, vec![volume])));
    rig.accept(operator(ROOT), scope("racks,desks", NETWORK));
    rig
}

fn create_binding(rig: &mut Rig, number: u8) {
    let id = binding_id(number);
    let key = BindingKey { id, volume: volume(1), epoch: Epoch::new(1), nonce: [number; 16] };
    let create = NetworkUnlock::Create { device: device(1), key };
    rig.accept(agent(1), CommandBody::NetworkUnlock(create));
}

fn report_binding(rig: &mut Rig, number: u8, status: BindingStatus, cause: &str) {
    let binding = binding_id(number);
    let report = NetworkUnlock::Report { device: device(1), binding, status, cause: name(cause) };
    rig.accept(agent(1), CommandBody::NetworkUnlock(report));
}

/// Lets a server audit a request for binding 1 from `address`.
fn request_unlock(rig: &mut Rig, server: u64, address: &str) {
    rig.now += limits::UNLOCK_ANSWER_WINDOW_MS;
    let request = NetworkUnlock::Request { device: device(1), binding: binding_id(1) };
    let encoded = rig.encode(node(server), CommandBody::NetworkUnlock(request));
    let command =
        Command { address: address.parse().ok(), ..codec::decode_command(&encoded).unwrap() };
    rig.entry(Entry::Command(codec::encode_command(&command)));
}

/// Returns a cluster whose device 1 has a ready binding to servers at these addresses.
fn bound(addresses: [&str; 3]) -> Rig {
    let mut rig = unbound(ProtectorKind::Luks2RecoveryKey, |_| {});
    set_servers(&mut rig, 1, addresses);
    create_binding(&mut rig, 1);
    request_unlock(&mut rig, 1, "192.0.2.1");
    report_binding(&mut rig, 1, BindingStatus::Ready, "");
    rig
}

/// Returns the reason that the report on keys gives for device 1, and checks the count against it.
fn reason(rig: &Rig) -> Option<String> {
    let now = at(rig.now);
    let all = &DeviceScope::ALL;
    let fleet = Fleet::read(rig.store(), now).unwrap();

    let mut cells = Cells::default();
    device_lines(Report::KeyHealth, &fleet, device(1), all, rig.store(), now, &mut cells).unwrap();
    let reason = cells.lines.first().and_then(|line| {
        let Cell::Text(problem) = &line[5] else { return None };
        problem.strip_prefix("will not boot unattended: ").map(str::to_owned)
    });

    let filter = Filter { stranded_only: true, ..Filter::default() };
    let selection = Selection { filter, limit: 1, ..Selection::default() };
    let selected = fleet.select(Report::KeyHealth, &selection, all, rig.store(), now).unwrap();
    assert_eq!(selected.total, usize::from(reason.is_some()));
    reason
}

#[test]
fn change_that_strands_a_machine_is_reported_with_its_reason() {
    let working = bound(BY_ADDRESS);
    assert_eq!(reason(&working), None);

    let dual_control = set_policy(0, |policy| policy.dual_control = [group_name("racks")].into());
    for (changes, expected) in [
        (vec![scope("desks", NETWORK)], Some(GROUP_OFF)),
        (vec![scope("", "")], Some(GROUP_OFF)),
        (vec![remove_from_group(1, "racks")], Some(GROUP_OFF)),
        (
            vec![scope("racks", "192.0.2.128/25")],
            Some("the machine's last address is outside network_unlock.networks"),
        ),
        (
            vec![deny(&agent(1).to_string())],
            Some("the device or its certificate is on the deny-list"),
        ),
        (
            vec![dual_control],
            Some("the device or a linked one is lost, unplaced or under dual control"),
        ),
        (vec![revoke_bindings()], Some(NO_BINDING)),
        (vec![scope("racks", "192.0.2.0/25")], None),
        // These machines are no longer meant to boot unattended.
        (vec![remove_from_group(1, "racks"), revoke_bindings()], None),
        (vec![change_state(1, Transition::MarkLost)], None),
        (vec![change_state(1, Transition::Retire)], None),
    ] {
        let mut rig = working.fork();
        for change in changes.clone() {
            rig.enact(change);
        }
        assert_eq!(reason(&rig).as_deref(), expected, "{changes:?}");
    }
}

#[test]
fn binding_that_expires_after_a_disclosure_is_reported_beforehand() {
    let mut rig = bound(BY_ADDRESS);
    rig.disclose(1, 0);

    let expected = "the binding will expire after a disclosure, and the agent has not replaced it";
    assert_eq!(reason(&rig).as_deref(), Some(expected));
}

#[test]
fn machine_is_stranded_once_none_of_its_servers_is_known_to_be_at_its_address() {
    let elsewhere = ["192.0.2.21:7406", "192.0.2.22:7406", "192.0.2.23:7406"];
    let one_stays = [elsewhere[0], elsewhere[1], BY_ADDRESS[2]];
    for (before, first_node, after, expected) in [
        (BY_ADDRESS, 4, elsewhere, Some(MOVED)),
        (BY_ADDRESS, 1, elsewhere, Some(MOVED)),
        (BY_ADDRESS, 4, one_stays, None),
        (BY_ADDRESS, 4, BY_ADDRESS, None),
        (BY_NAME, 4, BY_NAME, Some(MOVED)),
        (BY_NAME, 1, ["keys4:7406", "keys5:7406", BY_NAME[2]], None),
    ] {
        let mut rig = bound(before);
        set_servers(&mut rig, first_node, after);
        assert_eq!(reason(&rig).as_deref(), expected, "{before:?} {first_node} {after:?}");
    }
}

#[test]
fn answer_of_a_new_server_or_a_tested_new_binding_ends_the_stranding() {
    let mut rig = bound(BY_NAME);
    set_servers(&mut rig, 4, BY_NAME);

    let mut answered = rig.fork();
    request_unlock(&mut answered, 5, "198.51.100.1");
    assert_eq!(reason(&answered).as_deref(), Some(MOVED));
    request_unlock(&mut answered, 5, "192.0.2.1");
    assert_eq!(reason(&answered), None);

    create_binding(&mut rig, 2);
    assert_eq!(reason(&rig).as_deref(), Some("the binding is not tested successfully"));
    report_binding(&mut rig, 2, BindingStatus::Ready, "");
    assert_eq!(reason(&rig), None);
}

#[test]
fn one_working_binding_suffices_until_it_expires() {
    let mut rig = bound(BY_ADDRESS);

    let mut replacing = rig.fork();
    create_binding(&mut replacing, 2);
    assert_eq!(reason(&replacing), None);

    rig.disclose(1, 0);
    rig.now += limits::DISCLOSED_BINDING_DAYS * DAY_MS;
    assert_eq!(reason(&rig).as_deref(), Some("the binding has expired after a disclosure"));
}

#[test]
fn binding_that_its_agent_cannot_use_is_reported_with_the_cause() {
    let mut rig = bound(BY_ADDRESS);
    report_binding(&mut rig, 1, BindingStatus::NotAtBoot, "no clevis");
    let expected =
        "the binding is tested, but the boot cannot use it (the agent reports: no clevis)";
    assert_eq!(reason(&rig).as_deref(), Some(expected));

    report_binding(&mut rig, 1, BindingStatus::Tested, "");
    assert_eq!(reason(&rig), None);
}

#[test]
fn unbound_volume_is_reported_only_if_the_boot_needs_a_binding_for_it() {
    use ProtectorKind::{BitLockerRecoveryPassword, Luks2RecoveryKey, SnapdRecoveryKey};
    use UnlockMethod::{ExternalKey, Network, Password, StaleTpm, Tpm};
    use VolumeKind::{FixedData, OperatingSystem, RemovableData};

    for (key, kind, boot_order, method, is_stranded) in [
        (Luks2RecoveryKey, OperatingSystem, 1, Password, true),
        (Luks2RecoveryKey, OperatingSystem, 1, Network, true),
        (Luks2RecoveryKey, OperatingSystem, 1, StaleTpm, true),
        (Luks2RecoveryKey, OperatingSystem, 1, Tpm, false),
        (Luks2RecoveryKey, FixedData, 2, Password, true),
        (Luks2RecoveryKey, FixedData, 2, ExternalKey, false),
        (Luks2RecoveryKey, FixedData, 0, Password, false),
        (Luks2RecoveryKey, RemovableData, 2, Password, false),
        (BitLockerRecoveryPassword, OperatingSystem, 1, Password, false),
        (SnapdRecoveryKey, OperatingSystem, 1, Password, false),
    ] {
        let rig = unbound(key, |volume| {
            volume.kind = kind;
            volume.boot_order = boot_order;
            volume.unlocks = [method].into();
        });
        let expected = is_stranded.then_some(NO_BINDING);
        assert_eq!(reason(&rig).as_deref(), expected, "{key} {kind} {boot_order} {method}");
    }
}
