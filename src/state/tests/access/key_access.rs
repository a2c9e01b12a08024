//! The property that nothing which devices and token holders do widens the set of people who can
//! obtain an existing key, on random sequences of operations and on known attacks.

mod model;

use holdfast_core::testing::property_config;
use proptest::prelude::*;

use model::{Access, BERLIN, BOARD, Model, PARIS, Step};

fn device_step() -> impl Strategy<Value = Step> {
    let device = || 1_u8..=3;
    let agent = || 0_usize..4;
    let volume = || 1_u8..=4;
    let token = || prop::sample::select(vec![BERLIN, PARIS, BOARD]);

    prop_oneof![
        6 => (token(), 1_u8..=3).prop_map(|(token, firmware)| Step::Enrol { token, firmware }),
        1 => Just(Step::UseConfiguredCa),
        5 => (agent(), 1_u8..=3, volume(), any::<bool>()).prop_map(
            |(agent, host, volume, claims)| Step::Report { agent, host, volume, claims }
        ),
        6 => (agent(), volume()).prop_map(|(agent, volume)| Step::Escrow { agent, volume }),
        3 => Just(Step::Resend),
        2 => agent().prop_map(Step::Renew),
        1 => agent().prop_map(Step::Flood),
        3 => agent().prop_map(Step::ClaimBoot),
        1 => (1_u8..=2, device()).prop_map(|(host, device)| Step::MergeMatch { host, device }),
    ]
}

fn other_step() -> impl Strategy<Value = Step> {
    let device = || 1_u8..=3;
    let host = || 1_u8..=2;
    let group = || prop::sample::select(vec![BERLIN, PARIS, BOARD]);

    prop_oneof![
        2 => Just(Step::Backup),
        4 => Just(Step::Restore),
        1 => Just(Step::Wait),
        2 => host().prop_map(Step::Import),
        1 => (host(), device()).prop_map(|(host, device)| Step::Merge { host, device }),
        2 => (device(), group()).prop_map(|(device, group)| Step::Assign { device, group }),
        1 => (host(), group()).prop_map(|(host, group)| Step::AssignImported { host, group }),
        1 => (device(), group()).prop_map(|(device, group)| Step::Remove { device, group }),
        2 => (0_usize..4, group()).prop_map(|(agent, group)| Step::Place { agent, group }),
    ]
}

proptest! {
    #![proptest_config(property_config(48))]

    #[test]
    fn only_an_administrator_widens_the_access_to_an_existing_key(
        steps in prop::collection::vec(prop_oneof![3 => device_step(), 1 => other_step()], 1..50),
    ) {
        Model::new().run(&steps);
    }
}

const fn enrol(token: &'static str, firmware: u8) -> Step {
    Step::Enrol { token, firmware }
}

/// Returns an escrow by the agent that was created last.
const fn escrow(volume: u8) -> Step {
    Step::Escrow { agent: 0, volume }
}

/// Returns a report by the agent that was created last, which claims the imported keys.
const fn report(host: u8, volume: u8) -> Step {
    Step::Report { agent: 0, host, volume, claims: true }
}

#[test]
fn enrolment_before_or_after_a_restore_does_not_capture_a_key_that_is_sent_again() {
    let victim = [enrol(BOARD, 1), escrow(1), Step::Restore];
    let after = [&victim[..], &[enrol(PARIS, 1)]].concat();
    let before = [&[enrol(PARIS, 1), Step::Backup], &victim[..]].concat();

    for (steps, agent) in [(after, 1), (before, 0)] {
        let mut model = Model::new();
        model.run(&steps).run(&[Step::Resend]);
        assert_eq!(model.help_desks(0), [("all", Access::WithApproval)]);

        model.run(&[Step::Place { agent, group: BOARD }]);
        let expected = [("all", Access::WithApproval), (BOARD, Access::WithApproval)];
        assert_eq!(model.help_desks(0), expected);
    }
}

#[test]
fn device_that_renewed_after_the_backup_keeps_the_access_to_its_earlier_key() {
    let mut model = Model::new();
    model.run(&[enrol(BERLIN, 1), escrow(1), Step::Backup, Step::Renew(0), Step::Restore]);
    model.run(&[report(1, 1), escrow(2)]);

    let direct = [("all", Access::Direct), (BERLIN, Access::Direct)];
    assert_eq!(model.help_desks(0), direct);
    assert_eq!(
        model.help_desks(1),
        [("all", Access::WithApproval), (BERLIN, Access::WithApproval)]
    );

    model.run(&[Step::Place { agent: 0, group: BERLIN }, Step::Renew(0), escrow(3)]);
    for key in 0..3 {
        assert_eq!(model.help_desks(key), direct);
    }
}

#[test]
fn automatic_merge_gives_no_access_in_either_direction() {
    let mut model = Model::new();
    model.run(&[Step::Import(1), Step::AssignImported { host: 1, group: BERLIN }]);
    model.run(&[enrol(PARIS, 1), report(1, 1)]);
    model.run(&[escrow(1), Step::MergeMatch { host: 1, device: 1 }, Step::Import(1)]);

    for (key, group) in [(0, BERLIN), (1, PARIS), (2, BERLIN)] {
        assert_eq!(model.help_desks(key), [("all", Access::Direct), (group, Access::Direct)]);
    }
}

#[test]
fn only_the_confirmation_of_an_automatic_merge_gives_access() {
    let mut model = Model::new();
    model.run(&[Step::Import(1), enrol(PARIS, 1), report(1, 1)]);
    model
        .run(&[Step::MergeMatch { host: 1, device: 1 }, Step::Assign { device: 1, group: BERLIN }]);

    assert_eq!(model.help_desks(0), [("all", Access::Direct)]);

    model.run(&[Step::Merge { host: 1, device: 1 }, Step::Remove { device: 1, group: BERLIN }]);
    assert_eq!(model.help_desks(0), [("all", Access::Direct), (PARIS, Access::Direct)]);
}

#[test]
fn withdrawn_claim_does_not_end_dual_control_of_an_imported_key() {
    let withdraw = Step::Report { agent: 0, host: 3, volume: 1, claims: false };
    for claim in [report(2, 1), Step::Report { agent: 0, host: 1, volume: 1, claims: false }] {
        let mut model = Model::new();
        model.run(&[Step::Import(1), enrol(BOARD, 1), claim, withdraw]);

        assert_eq!(model.help_desks(0), [("all", Access::WithApproval)]);
    }
}

#[test]
fn flood_of_volumes_does_not_end_the_restrictions_of_a_moved_disk() {
    let mut model = Model::new();
    model.run(&[enrol(BOARD, 1), report(1, 1), enrol(BERLIN, 2), report(2, 1), escrow(2)]);
    model.run(&[Step::Flood(0)]);

    let expected = [("all", Access::WithApproval), (BERLIN, Access::WithApproval)];
    assert_eq!(model.help_desks(0), expected);
}

#[test]
fn claim_about_the_boot_adds_no_key_of_another_device() {
    let mut model = Model::new();
    model.run(&[enrol(BERLIN, 1), escrow(1), escrow(2), enrol(PARIS, 1), escrow(3), escrow(4)]);

    model.run(&[Step::ClaimBoot(0), Step::ClaimBoot(1)]);
}
