//! Tests of a device that claims the ids of many other records.

use super::holders::{data_disk, end_claim, evidence, import, key_named, lose};
use super::*;

const FIRST: u8 = 100;

fn imported(number: u8) -> DeviceId {
    DeviceId::of_name(&format!("imported-{number}"))
}

/// Imports one computer for each key from [`FIRST`] to 199.
fn with_imports(mut rig: Rig) -> Rig {
    for number in FIRST..200 {
        import(&mut rig, key_named(&format!("imported-{number}"), number));
    }
    rig
}

/// Lets device 2 report the first `count` imported keys.
fn claim(rig: &mut Rig, count: u8) {
    let ids: Vec<u8> = (FIRST..FIRST + count).collect();
    let volumes = (10..).zip(ids.chunks(32)).map(|(number, ids)| data_disk(number, ids));
    report(rig, 2, volumes.collect());
}

fn beyond_limit(rig: &Rig) -> Vec<DeviceId> {
    query::devices_beyond_claim_limit(rig.store()).unwrap()
}

#[test]
fn claims_to_more_than_64_records_are_audited_and_pass_on_no_other_loss() {
    for (count, is_beyond) in [(64, false), (65, true)] {
        let mut rig = with_imports(Rig::ready());
        claim(&mut rig, count);
        assert_eq!(rig.last_audit().action == AuditAction::ClaimLimit, is_beyond);
        assert_eq!(beyond_limit(&rig).len(), usize::from(is_beyond));

        rig.enact(lose(imported(199)));
        assert!(!needs_approval(&mut rig, 101), "an unconnected loss is never assumed");

        rig.enact(lose(imported(FIRST)));
        assert_eq!(needs_approval(&mut rig, 101), !is_beyond);
        assert_eq!(evidence(&rig, imported(FIRST)).disclosures.is_empty(), is_beyond);
    }
}

#[test]
fn own_restrictions_and_earlier_claims_keep_their_effect_until_the_claims_are_ended() {
    let mut rig = with_imports(Rig::ready());
    claim(&mut rig, 2);
    claim(&mut rig, 90);
    rig.enact(lose(imported(FIRST)));
    assert_eq!([101, 102].map(|p| needs_approval(&mut rig, p)), [true, false]);

    rig.enact(mark(2, Transition::MarkLost));
    assert!(needs_approval(&mut rig, 102));

    rig.enact(end_claim(2, None));
    assert_eq!([101, 102].map(|p| needs_approval(&mut rig, p)), [false, false]);
    assert_eq!(beyond_limit(&rig), []);
}

#[test]
fn escrowed_copies_and_names_count_as_claims() {
    let mut by_escrow = with_imports(Rig::ready());
    let mut by_name = by_escrow.fork();
    for (version, number) in (0..).zip(FIRST..170) {
        by_escrow.escrow(escrow_of(2, 2, number, version, number));

        let host_name = name(&format!("imported-{number}"));
        let report = ReportCompliance { host_name, ..report_of(2, Vec::new()) };
        by_name.accept(agent(2), CommandBody::ReportCompliance(report));
    }

    assert_eq!([&by_escrow, &by_name].map(beyond_limit), [[device(2)]; 2]);
}

#[test]
fn upgrade_reports_a_device_that_is_beyond_the_limit_and_ends_the_assumption() {
    let mut rig = with_imports(Rig::ready().fork_as(StateVersion::THIRD));
    claim(&mut rig, 90);
    rig.enact(lose(imported(199)));
    assert!(needs_approval(&mut rig, 101));

    let mut rig = rig.upgraded();
    assert_eq!(beyond_limit(&rig), [device(2)]);
    assert!(!needs_approval(&mut rig, 101));
}

#[test]
fn key_with_more_than_10_000_linked_records_needs_an_approval_and_is_not_called_lost() {
    let clone = |number: u128| ImportedKey {
        protector: ProtectorId::new(uuid::Uuid::from_u128(number)),
        source_volume: Some(volume(7)),
        ..key_named(&format!("clone-{number}"), 1)
    };
    let mut rig = Rig::ready();
    import(&mut rig, ImportedKey { source_volume: Some(volume(7)), ..key_named("first", 9) });
    let numbers: Vec<_> = (1..=limits::MAX_RESTRICTING_DEVICES as u128).collect();
    for chunk in numbers.chunks(limits::MAX_IMPORTED_KEYS) {
        let keys = chunk.iter().copied().map(clone).collect();
        rig.accept(operator(MIA), CommandBody::ImportKeys(keys));
    }
    assert!(!restrictions(&rig, 9).is_unknown);

    import(&mut rig, clone(0));
    assert!(needs_approval(&mut rig, 9));
    assert_eq!(restrictions(&rig, 9).lost, None);
}
