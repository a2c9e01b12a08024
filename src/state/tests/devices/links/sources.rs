//! Tests of keys that a source lists under several computers.

use super::holders::{data_disk, evidence, import, key_named, lose};
use super::*;

/// Makes the computer of `key` a holder of the stored key with its id, as a server does that has
/// compared the passwords.
pub(super) fn add_holder(rig: &mut Rig, key: &ImportedKey) -> Accepted {
    let stored = query::key_record(rig.store(), key.protector, KeyVersion::NONE).unwrap().unwrap();
    rig.accept(
        operator(MIA),
        CommandBody::ImportHolders { holders: vec![key.holder_of(stored.at)] },
    )
}

fn on_volume(host: &str, key_number: u8, volume_number: u8) -> ImportedKey {
    ImportedKey { source_volume: Some(volume(volume_number)), ..key_named(host, key_number) }
}

/// Returns a state in which the disk with the keys 8 and 9 has moved from `old` to `new`, whose
/// source lists key 9. `old` has another disk with key 7.
fn with_moved_disk() -> Rig {
    let mut rig = Rig::ready();
    for (key_number, volume_number) in [(7, 2), (8, 1), (9, 1)] {
        import(&mut rig, on_volume("old", key_number, volume_number));
    }
    assert_eq!(add_holder(&mut rig, &key_named("new", 9)), Accepted::Done { changed: true });
    rig
}

#[test]
fn computer_that_lists_a_key_restricts_the_keys_of_that_disk_and_no_others() {
    let new = DeviceId::of_name("new");
    let mut rig = with_moved_disk();
    assert_eq!([7, 8, 9].map(|p| needs_approval(&mut rig, p)), [false; 3]);

    rig.enact(lose(new));
    assert_eq!([7, 8, 9].map(|p| needs_approval(&mut rig, p)), [false, true, true]);

    let evidence = evidence(&rig, new);
    assert_eq!(evidence.disclosures.len(), 2);
    let by_id = query::KeyRelation::Held(query::Connection::KeyId(protector(9)));
    assert!(evidence.relations.values().eq(&[by_id; 2]));
}

#[test]
fn search_for_a_listing_computer_finds_the_key_within_its_scope_until_the_claim_ends() {
    let new = DeviceId::of_name("new");
    let found = |rig: &mut Rig, requester: &str, query: FindQuery| match rig
        .accept(operator(requester), CommandBody::FindKeys(query))
    {
        Accepted::Found { keys, .. } => Vec::from_iter(keys.iter().map(|key| key.protector)),
        other => panic!("{other:?}"),
    };
    let mut rig = with_moved_disk();
    for query in [FindQuery::Term(term("new")), FindQuery::Device(new)] {
        assert_eq!(found(&mut rig, HUGO, query), [protector(9)]);
    }

    report(&mut rig, 2, vec![data_disk(5, &[7])]);
    let mut reporter = rig.fork();
    reporter.enact(add_to_group(2, "berlin"));
    reporter.enact(CommandBody::MergeDevice { old: new, new: device(2), automatic: false });
    reporter.enact(grant_for("bea", Role::HelpDesk, &["berlin"]));
    assert_eq!(found(&mut reporter, HUGO, FindQuery::Device(device(2))), [protector(9)]);
    assert_eq!(found(&mut reporter, "bea", FindQuery::Device(device(2))), []);

    rig.enact(CommandBody::EndClaim { claimant: new, device: None });
    assert_eq!(found(&mut rig, HUGO, FindQuery::Device(new)), []);
}

#[test]
fn listing_of_another_password_under_the_id_does_not_offer_the_imported_key() {
    let mut rig = Rig::ready();
    import(&mut rig, key_named("old", 9));
    rig.escrow(escrow_of(1, 1, 9, 0, 1));
    let escrowed = KeyRef { protector: protector(9), version: KeyVersion::new(1) };
    let holders = vec![key_named("new", 9).holder_of(escrowed)];
    rig.accept(operator(MIA), CommandBody::ImportHolders { holders });

    assert_eq!(rig.find(FindQuery::Device(DeviceId::of_name("new"))), (Vec::new(), false));
}

#[test]
fn search_for_a_computer_that_lists_too_many_keys_is_truncated() {
    let mut rig = Rig::ready();
    for number in 1..=u8::try_from(limits::MAX_REPLY_KEYS + 1).unwrap() {
        import(&mut rig, key_named(&format!("old-{number}"), number));
        add_holder(&mut rig, &key_named("new", number));
    }

    let (keys, is_truncated) = rig.find(FindQuery::Term(term("new")));
    assert_eq!((keys.len(), is_truncated), (limits::MAX_REPLY_KEYS, true));
}

#[test]
fn agent_with_the_name_of_the_listing_computer_restricts_the_key() {
    let mut rig = Rig::ready();
    import(&mut rig, key_named("old", 9));
    add_holder(&mut rig, &key_named("PC-2.corp.example", 9));
    report(&mut rig, 2, Vec::new());
    rig.disclose(9, 0);

    rig.enact(lose(device(2)));
    assert!(needs_approval(&mut rig, 9));
    assert_eq!(evidence(&rig, device(2)).disclosures.len(), 1);
}

#[test]
fn listing_computer_restricts_an_escrowed_key_and_its_successor() {
    let mut rig = Rig::ready();
    rig.escrow(escrow_of(1, 1, 1, 0, 1));
    report(&mut rig, 1, vec![data_disk(1, &[1])]);
    assert_eq!(add_holder(&mut rig, &key_named("PC-1", 1)), Accepted::Done { changed: false });
    add_holder(&mut rig, &key_named("new", 1));
    rig.escrow(escrow_of(1, 1, 2, 1, 2));

    rig.enact(lose(DeviceId::of_name("new")));
    assert_eq!([1, 2].map(|p| needs_approval(&mut rig, p)), [true; 2]);
}

#[test]
fn listing_gives_no_access_and_keeps_the_key_from_deletion() {
    let [old, new] = ["old", "new"].map(DeviceId::of_name);
    let mut rig = with_moved_disk();
    rig.enact(CommandBody::AddToGroup { device: new, group: group_name("berlin") });
    rig.enact(grant_for("bea", Role::HelpDesk, &["berlin"]));
    assert_eq!(disclose(&mut rig, "bea", 9), Err(Rejection::OutsideGroups));

    let retire = StateChange { device: old, transition: Transition::Retire, reason: name("old") };
    rig.enact(CommandBody::ChangeDeviceState(retire));
    let delete = CommandBody::DeleteDevice { device: old, reason: name("scrapped") };
    assert_eq!(rig.refuse(operator(ROOT), delete), Rejection::DeletionKeyInUse(new));
}

#[test]
fn sync_learns_which_computers_do_not_hold_a_stored_key() {
    let rig = with_moved_disk();
    let names = ["OLD.corp.example", "new", "third", "", "new"].map(name);
    let ids = [9, 9, 9, 9, 8].map(protector);

    assert_eq!(query::missing_imports(rig.store(), &ids, &names).unwrap().unlisted, [2, 4]);
}

#[test]
fn sync_still_reads_an_id_that_came_in_an_envelope() {
    let mut rig = Rig::ready();
    import(&mut rig, ImportedKey { is_from_envelope: true, ..key_named("pc-1", 1) });
    import(&mut rig, key_named("pc-2", 2));

    let missing = query::missing_imports(rig.store(), &[1, 2].map(protector), &[]).unwrap();
    assert_eq!(missing.escrowed, [protector(1)]);
}

#[test]
fn name_connects_imports_of_two_dns_domains_only_if_it_restricted_before_the_upgrade() {
    for is_lost_before in [false, true] {
        let mut rig = Rig::ready().fork_as(StateVersion::THIRD);
        import(&mut rig, key_named("pc.a.example", 1));
        import(&mut rig, key_named("pc.b.example", 2));
        import(&mut rig, key_named("pc.office.a.example", 3));

        let lost = lose(DeviceId::of_name("pc.a.example"));
        if is_lost_before {
            rig.enact(lost.clone());
        }
        let mut rig = rig.upgraded();
        rig.run(operator(ROOT), lost);
        assert_eq!([2, 3].map(|p| needs_approval(&mut rig, p)), [is_lost_before, true]);
    }
}

#[test]
fn ended_claim_of_a_namesake_stays_ended_for_later_imports() {
    let [lost, other] = ["pc", "pc/serial/2"].map(DeviceId::of_name);
    let mut rig = Rig::ready();
    import(&mut rig, key_named("pc", 1));
    import(&mut rig, ImportedKey { device: other, ..key_named("pc", 2) });
    rig.enact(lose(lost));
    assert!(needs_approval(&mut rig, 2));

    rig.enact(CommandBody::EndClaim { claimant: lost, device: Some(other) });
    import(&mut rig, ImportedKey { device: other, ..key_named("pc", 3) });
    assert_eq!([1, 2, 3].map(|p| needs_approval(&mut rig, p)), [true, false, false]);
}
