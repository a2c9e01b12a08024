//! Tests of a host name that passes from a lost machine to its replacement.

use super::holders::{correct, data_disk, ended_claims, evidence, import, key_named, lose};
use super::sources::add_holder;
use super::*;

/// This is also the name of device 1.
const NAME: &str = "pc-1";
const UNCHANGED: Accepted = Accepted::Done { changed: false };

fn stolen() -> DeviceId {
    DeviceId::of_name(NAME)
}

/// Imports a key for [`NAME`] three days later, dated at that time.
fn import_new(rig: &mut Rig, key_number: u8, source_volume: Option<VolumeId>) {
    rig.now += 3 * DAY_MS;
    import(rig, ImportedKey { source_volume, created: at(rig.now), ..key_named(NAME, key_number) });
}

/// Returns a state in which the computer with key 9 on volume 9 is lost.
fn with_theft() -> Rig {
    let mut rig = Rig::ready();
    import_new(&mut rig, 9, Some(volume(9)));
    rig.now += DAY_MS;
    rig.enact(lose(stolen()));
    rig
}

fn reuse(device: DeviceId) -> CommandBody {
    CommandBody::ReuseName { device, since: None }
}

fn record_of(rig: &Rig, key_number: u8) -> DeviceId {
    query::key_record(rig.store(), protector(key_number), KeyVersion::NONE).unwrap().unwrap().device
}

#[test]
fn replacement_is_free_for_good_and_the_lost_machine_stays_restricted() {
    let drive_letter = VolumeId::new(DeviceId::of_name("pc-1/volume/C:").uuid());
    for source_volume in [Some(volume(2)), Some(drive_letter), None] {
        let mut rig = Rig::ready();
        import_new(&mut rig, 8, Some(drive_letter));
        import_new(&mut rig, 9, Some(volume(9)));
        rig.now += 1;
        rig.enact(lose(stolen()));
        import_new(&mut rig, 2, source_volume);
        import_new(&mut rig, 7, Some(volume(9)));
        assert!(needs_approval(&mut rig, 2));

        assert_pending(&mut rig, reuse(stolen()));
        approve_last(&mut rig);
        import_new(&mut rig, 3, source_volume);
        import_new(&mut rig, 6, Some(volume(9)));
        import(&mut rig, key_named(NAME, 5));

        let restricted = [2, 3, 5, 6, 7, 8, 9].map(|p| needs_approval(&mut rig, p));
        assert_eq!(restricted, [false, false, true, true, true, true, true]);
        assert_eq!(record_of(&rig, 2), record_of(&rig, 3));
        assert_eq!(evidence(&rig, stolen()).disclosures.len(), 0);
        assert_eq!(rig.agree(reuse(stolen())), Accepted::Done { changed: false });
    }
}

#[test]
fn correction_of_the_lost_machines_key_does_not_connect_its_replacement() {
    let mut rig = with_theft();
    import_new(&mut rig, 2, Some(volume(2)));
    rig.enact(reuse(stolen()));
    import(&mut rig, key_named("other", 3));
    rig.enact(lose(DeviceId::of_name("other")));

    correct(&mut rig, &ImportedKey { created: at(0), ..key_named("other", 9) });
    assert_eq!([2, 9].map(|p| needs_approval(&mut rig, p)), [false, true]);

    let transition = Transition::MarkFound;
    let found = StateChange { device: record_of(&rig, 3), transition, reason: name("case 7") };
    rig.enact(CommandBody::ChangeDeviceState(found));
    assert!(needs_approval(&mut rig, 9), "the correction may be wrong");
}

#[test]
fn third_machine_keeps_one_record_if_the_second_had_an_agent() {
    let mut rig = with_theft();
    rig.enact(reuse(stolen()));
    rig.now += DAY_MS;
    report(&mut rig, 1, Vec::new());
    rig.now += DAY_MS;
    rig.enact(lose(device(1)));

    import_new(&mut rig, 2, Some(volume(2)));
    rig.enact(reuse(device(1)));
    import_new(&mut rig, 3, Some(volume(2)));
    assert_eq!(record_of(&rig, 2), record_of(&rig, 3));
    assert_eq!([2, 3, 9].map(|p| needs_approval(&mut rig, p)), [false, false, true]);
}

#[test]
fn undated_key_is_restricted_again_if_its_date_turns_out_to_precede_the_theft() {
    let mut rig = with_theft();
    let before_theft = at(rig.now - 2 * DAY_MS);
    let undated = ImportedKey { created: Timestamp::default(), ..key_named(NAME, 2) };
    rig.now += DAY_MS;
    import(&mut rig, undated.clone());
    rig.enact(reuse(stolen()));
    import_new(&mut rig, 3, Some(volume(3)));
    assert!(!needs_approval(&mut rig, 2));

    let dated = ImportedKey { created: before_theft, ..undated };
    let keys = vec![dated.amendment(protector(2), record_of(&rig, 2))];
    rig.accept(operator(MIA), CommandBody::AmendImports { keys, correct: false });

    assert_eq!([2, 3].map(|p| needs_approval(&mut rig, p)), [true, false]);
}

#[test]
fn name_selects_the_replacement_and_can_be_reused_again() {
    let mut rig = with_theft();
    rig.enact(reuse(stolen()));
    import_new(&mut rig, 2, Some(volume(2)));

    let select = |rig: &Rig, purpose| {
        let term = SearchTerm::new("name", NAME).unwrap();
        query::resolve_device(rig.store(), &term, purpose, &DeviceScope::ALL).unwrap().selected
    };
    let second = record_of(&rig, 2);
    assert_eq!(select(&rig, query::NamePurpose::Change), Some(second));

    rig.now += 1;
    rig.enact(lose(second));
    import_new(&mut rig, 3, Some(volume(3)));
    assert_eq!(select(&rig, query::NamePurpose::Reuse), Some(second));
    rig.enact(reuse(second));
    import_new(&mut rig, 4, None);
    assert_eq!([9, 2, 3, 4].map(|p| needs_approval(&mut rig, p)), [true, true, false, false]);
}

#[test]
fn agent_and_import_are_separated_in_both_directions() {
    let mut rig = with_theft();
    rig.now += DAY_MS;
    rig.escrow(escrow_of(1, 1, 1, 0, 1));
    report(&mut rig, 1, vec![data_disk(1, &[1])]);
    assert!(needs_approval(&mut rig, 1));
    rig.enact(reuse(stolen()));
    assert!(!needs_approval(&mut rig, 1));

    rig.now += 1;
    rig.enact(lose(device(1)));
    import_new(&mut rig, 2, Some(volume(2)));
    assert!(needs_approval(&mut rig, 2));
    rig.enact(reuse(device(1)));
    assert_eq!([9, 1, 2].map(|p| needs_approval(&mut rig, p)), [true, true, false]);
}

#[test]
fn key_with_only_the_date_of_the_theft_goes_by_its_arrival() {
    let mut rig = Rig::ready();
    rig.now += 3 * DAY_MS;
    let today = at(rig.now - 3_600_000);
    import(&mut rig, ImportedKey { created: today, ..key_named(NAME, 9) });
    rig.now += 1;
    rig.enact(lose(stolen()));
    rig.now += 1;
    import(&mut rig, ImportedKey { created: today, ..key_named(NAME, 2) });

    rig.enact(reuse(stolen()));
    assert_eq!([9, 2].map(|p| needs_approval(&mut rig, p)), [true, false]);
}

#[test]
fn earlier_time_corrects_the_reuse_and_keeps_a_disclosure_in_the_evidence() {
    let mut rig = Rig::ready();
    import_new(&mut rig, 9, Some(volume(9)));
    let first_key_at = rig.now;
    import_new(&mut rig, 2, Some(volume(2)));
    rig.disclose(2, 0);
    assert_eq!(rig.refuse(operator(ROOT), reuse(stolen())), Rejection::NameStillInUse);

    rig.now += DAY_MS;
    rig.enact(lose(stolen()));
    rig.enact(reuse(stolen()));
    assert!(needs_approval(&mut rig, 2));

    let since = |ms| CommandBody::ReuseName { device: stolen(), since: Some(at(ms)) };
    for ms in [first_key_at - 1, rig.now + DAY_MS] {
        assert_eq!(rig.refuse(operator(ROOT), since(ms)), Rejection::ImplausibleReuseTime);
    }
    rig.enact(since(first_key_at + DAY_MS));
    assert_eq!([9, 2].map(|p| needs_approval(&mut rig, p)), [true, false]);
    assert_eq!(ended_claims(&rig, stolen()), 1);
}

#[test]
fn replacement_holds_a_key_of_the_earlier_machine_once_a_source_lists_it_anew() {
    let mut rig = with_replacement();
    let replacement = record_of(&rig, 2);

    let unlisted = |rig: &Rig| {
        let (ids, names) = ([2, 9].map(protector), [NAME; 2].map(name));
        query::missing_imports(rig.store(), &ids, &names).unwrap().unlisted
    };
    let held = |rig: &Rig| query::held_key_ids(rig.store(), replacement).unwrap();
    let old_listing = key_named(NAME, 9);
    let new_listing = ImportedKey { created: at(rig.now), ..old_listing.clone() };
    let of_own_id = ImportedKey { device: device(1), ..new_listing.clone() };

    // The source may list either key with a date of the other machine.
    assert!(!list_at(&mut rig, 9, old_listing.created.as_millis()));
    assert_eq!((unlisted(&rig), held(&rig)), (vec![0, 1], Vec::new()));

    for listing in [new_listing, of_own_id] {
        let mut rig = rig.fork();
        for changed in [true, false] {
            assert_eq!(add_holder(&mut rig, &listing), Accepted::Done { changed });
        }
        assert_eq!((unlisted(&rig), held(&rig)), (vec![0], vec![protector(9)]));
        assert_eq!([2, 9].map(|p| needs_approval(&mut rig, p)), [false, true]);
    }
}

#[test]
fn new_date_of_the_lost_machines_own_key_does_not_make_the_replacement_its_holder() {
    let mut rig = with_replacement();
    import_new(&mut rig, 7, Some(volume(9)));

    let again = ImportedKey { created: at(rig.now), ..key_named(NAME, 7) };
    assert_eq!(add_holder(&mut rig, &again), Accepted::Done { changed: false });
}

/// Returns a state in which the replacement with key 2 has got the name of the lost computer.
fn with_replacement() -> Rig {
    let mut rig = with_theft();
    import_new(&mut rig, 2, Some(volume(2)));
    rig.enact(reuse(stolen()));
    rig
}

/// Lists a key under [`NAME`] twice, and returns whether the first listing has added a holder.
fn list_at(rig: &mut Rig, key_number: u8, time_ms: u64) -> bool {
    let listing = ImportedKey { created: at(time_ms), ..key_named(NAME, key_number) };
    let key = KeyRef { protector: listing.protector, version: KeyVersion::IMPORTED };
    let effect = query::listing_effect(rig.store(), &listing.holder_of(key), at(rig.now)).unwrap();
    assert_eq!(add_holder(rig, &listing), Accepted::Done { changed: effect.is_some() });
    assert_eq!(add_holder(rig, &listing), UNCHANGED);
    effect == Some(query::ListingEffect::NewHolder)
}

#[test]
fn old_listing_of_the_replacements_key_gives_it_the_lost_mark() {
    let mut rig = with_replacement();
    import_new(&mut rig, 3, Some(volume(3)));

    assert!(!list_at(&mut rig, 3, 0));
    assert!(list_at(&mut rig, 3, 1));
    assert_eq!([2, 3].map(|p| needs_approval(&mut rig, p)), [false, true]);
}

#[test]
fn new_listing_counts_with_only_its_day_and_after_it_has_corrected_the_date() {
    let mut rig = with_replacement();
    let marked_at = query::device(rig.store(), stolen()).unwrap().unwrap().lost.unwrap().at;
    assert!(list_at(&mut rig.fork(), 9, marked_at.as_millis() - DAY_MS / 2));

    let now = rig.now;
    correct(&mut rig, &ImportedKey { created: at(now), ..key_named(NAME, 9) });
    assert!(list_at(&mut rig, 9, now));
}

#[test]
fn new_listing_is_stored_once_although_both_machines_count_as_earlier() {
    let mut rig = with_replacement();
    let old = record_of(&rig, 2);
    rig.enact(CommandBody::MergeDevice { old, new: stolen(), automatic: false });
    rig.enact(reuse(stolen()));

    let now = rig.now;
    assert!(!list_at(&mut rig, 9, now));
}

/// The steps that give key 3 an old and a new date under [`NAME`], and declare the reuse.
#[derive(Debug, Clone, Copy)]
enum Step {
    Old,
    New,
    CorrectToNew,
    UnderOtherName,
    Disclose,
    Reuse,
}

#[test]
fn key_with_dates_of_both_machines_has_the_marks_of_both_in_any_order() {
    use Step::*;
    let orders: [&[Step]; 12] = [
        &[Old, New, Reuse],
        &[New, Old, Reuse],
        &[Old, Reuse, New],
        &[New, Reuse, Old],
        &[Reuse, Old, New],
        &[Reuse, New, Old],
        &[Old, CorrectToNew, Reuse],
        &[New, Disclose, Old, Reuse],
        &[New, Disclose, Reuse, Old],
        &[UnderOtherName, Old, New, Reuse],
        &[UnderOtherName, Reuse, Old, New],
        &[UnderOtherName, Old, CorrectToNew, Disclose, Reuse],
    ];

    for order in orders {
        let mut rig = Rig::ready();
        import_new(&mut rig, 9, Some(volume(9)));
        let old = ImportedKey { created: at(rig.now), ..key_named(NAME, 3) };
        let since = Some(at(rig.now + 2 * DAY_MS));
        import_new(&mut rig, 2, Some(volume(2)));
        let new = ImportedKey { created: at(rig.now), ..old.clone() };

        let list = |rig: &mut Rig, key: &ImportedKey| {
            if query::key_record(rig.store(), key.protector, KeyVersion::NONE).unwrap().is_some() {
                add_holder(rig, key);
            } else {
                import(rig, key.clone());
            }
        };
        for step in order {
            match step {
                Old => list(&mut rig, &old),
                New => list(&mut rig, &new),
                CorrectToNew => correct(&mut rig, &new),
                UnderOtherName => {
                    import(&mut rig, ImportedKey { created: new.created, ..key_named("other", 3) })
                }
                Disclose => drop(rig.disclose(3, 0)),
                Reuse => rig.enact(CommandBody::ReuseName { device: stolen(), since }),
            }
        }
        assert_eq!(rig.agree(CommandBody::ReuseName { device: stolen(), since }), UNCHANGED);

        for (own_key, restricted) in [(2, [true, true, false]), (9, [false, true, true])] {
            let mut rig = rig.fork();
            rig.enact(lose(record_of(&rig, own_key)));
            assert_eq!([2, 3, 9].map(|p| needs_approval(&mut rig, p)), restricted, "{order:?}");
        }
    }
}

#[test]
fn listing_restores_a_claim_that_was_ended_before_it_and_only_once() {
    let mut rig = with_replacement();
    import(&mut rig, ImportedKey { source_volume: Some(volume(9)), ..key_named("other", 3) });
    let end = CommandBody::EndClaim { claimant: stolen(), device: Some(record_of(&rig, 3)) };

    for is_restored in [true, false] {
        rig.enact(end.clone());
        assert!(!needs_approval(&mut rig, 3));
        list_at(&mut rig, 3, 1);
        assert_eq!(needs_approval(&mut rig, 3), is_restored);
    }
}

#[test]
fn key_remembers_its_dates_under_16_other_names_and_always_under_its_own() {
    let mut rig = with_theft();
    let created = at(rig.now);
    for host in (0..17).map(|n| format!("other-{n}")).chain([NAME.to_owned()]) {
        add_holder(&mut rig, &ImportedKey { created, ..key_named(&host, 9) });
    }

    let key = query::key_record(rig.store(), protector(9), KeyVersion::NONE).unwrap().unwrap();
    let is_noted = |host| {
        let claim = crate::records::Claim::host_name(&name(host));
        key.listed_dates.iter().any(|dates| Some(dates.name) == claim)
    };
    assert_eq!(["other-15", "other-16", NAME].map(is_noted), [true, false, true]);
}

#[test]
fn name_is_reused_at_most_32_times() {
    let mut rig = with_theft();
    for count in 0..=limits::MAX_NAME_REUSES {
        rig.now += DAY_MS;
        let again = CommandBody::ReuseName { device: stolen(), since: Some(at(rig.now - 1)) };
        let rejection = rig.run(operator(ROOT), again).outcome.err();
        assert_eq!(rejection, (count == 32).then_some(Rejection::NameNotReusable));
    }
}

#[test]
fn former_owner_learns_no_requester_of_the_next_machines_key() {
    let mut rig = with_theft();
    let assignment = UserChange {
        device: stolen(),
        user: user("ann"),
        key: Some(protector(9)),
        sid: Default::default(),
    };
    rig.enact(CommandBody::AssignUser(assignment));
    import_new(&mut rig, 2, Some(volume(2)));
    import_new(&mut rig, 7, Some(volume(9)));

    let notified = |rig: &Rig, key_number| {
        let users = query::users_to_notify(rig.store(), protector(key_number), KeyVersion::NONE);
        let query::UsersToNotify { own, others, .. } = users.unwrap();
        (own.len(), others.iter().flat_map(|holder| &holder.users).count())
    };
    assert_eq!([9, 7].map(|p| notified(&rig, p)), [(1, 0); 2]);
    assert_eq!(notified(&rig, 2).0, 0);

    rig.enact(reuse(stolen()));
    assert_eq!(notified(&rig, 2), (0, 0));
}
