//! Tests of the audit record's hash, and of erasure.

use super::*;

/// Returns the three test vectors of `docs/reference/formats-audit.md`.
fn vectors() -> [AuditRecord; 3] {
    let first = AuditRecord {
        sequence: 1,
        time: Timestamp::from_millis(1_700_000_000_000),
        log_term: 1,
        log_index: 3,
        count: 1,
        actor: Some("operator/alice".parse().unwrap()),
        action: AuditAction::Bootstrap,
        outcome: AuditOutcome::Ok,
        request_id: Some("00000000-0000-0000-0000-000000000001".parse().unwrap()),
        device: None,
        volume: None,
        protector: None,
        version: KeyVersion::NONE,
        reason: None,
        user: None,
        ticket: Text::default(),
        details: AuditDetails::of(Detail::Grantee, "alice").with(Detail::Role, "administrator"),
        address: None,
        actor_name: Default::default(),
        caller_kind: CallerKind::Operator,
        host_name: Text::default(),
        caller: Commitment::Salted(Salt([0x11; 16])),
        subject: Commitment::Salted(Salt([0x12; 16])),
        erased: ErasedParts::default(),
        previous_hash: [0; 32],
    };

    let second = AuditRecord {
        sequence: 2,
        time: Timestamp::from_millis(1_700_000_060_000),
        log_term: 1,
        log_index: 9,
        count: 1,
        actor: Some("operator/bob".parse().unwrap()),
        action: AuditAction::Disclose,
        outcome: AuditOutcome::Ok,
        request_id: Some("00000000-0000-0000-0000-000000000002".parse().unwrap()),
        device: Some("8c9d0e1f-2a3b-4c5d-6e7f-8091a2b3c4d5".parse().unwrap()),
        volume: Some("0b5a7c3e-1d2f-4a6b-8c9d-0e1f2a3b4c5d".parse().unwrap()),
        protector: Some("1854c11f-6b44-08b0-91db-121a2fbf9ac0".parse().unwrap()),
        version: KeyVersion::new(4),
        reason: Some(Reason::new("LOST_PIN", "").unwrap()),
        user: Some(User::new("CORP", "eve").unwrap()),
        ticket: Text::name("ticket", "INC-7").unwrap(),
        details: AuditDetails::default(),
        address: Some("192.0.2.7".parse().unwrap()),
        host_name: Text::name("host_name", "PC-7").unwrap(),
        caller: Commitment::Salted(Salt([0x21; 16])),
        subject: Commitment::Salted(Salt([0x22; 16])),
        previous_hash: first.hash(),
        ..first.clone()
    };

    let third = AuditRecord {
        sequence: 3,
        time: Timestamp::from_millis(1_700_000_120_000),
        log_index: 12,
        actor: Some("node/1".parse().unwrap()),
        actor_name: Default::default(),
        caller_kind: CallerKind::Node,
        action: AuditAction::Erasure,
        request_id: Some("00000000-0000-0000-0000-000000000003".parse().unwrap()),
        details: AuditDetails::default(),
        caller: Commitment::Salted(Salt([0x31; 16])),
        subject: Commitment::Salted(Salt([0x32; 16])),
        erased: ErasedParts { callers: Vec::new(), subjects: vec![2] },
        previous_hash: second.hash(),
        ..first.clone()
    };

    [first, second, third]
}

#[test]
fn documented_test_vectors_match_the_canonical_bytes_and_hashes() {
    let documentation = include_str!("../../../../docs/reference/formats-audit.md");
    let packed: String = documentation.split_whitespace().collect();

    for record in vectors() {
        let canonical = hex::encode(record.canonical());
        assert!(packed.contains(&canonical), "canonical {}: {canonical}", record.sequence);

        let hash = hex::encode(record.hash());
        assert!(packed.contains(&hash), "hash {}: {hash}", record.sequence);
    }
}

#[test]
fn every_field_is_part_of_the_hash() {
    let [_, record, _] = vectors();
    let id: RequestId = "00000000-0000-0000-0000-000000000009".parse().unwrap();
    let changes: [fn(&mut AuditRecord); 25] = [
        |record| record.actor_name = Text::name("name", "Bob").unwrap(),
        |record| record.sequence = 3,
        |record| record.time = Timestamp::from_millis(1),
        |record| record.log_term = 2,
        |record| record.log_index = 1,
        |record| record.count = 2,
        |record| record.actor = None,
        |record| record.action = AuditAction::Find,
        |record| record.outcome = AuditOutcome::Repeated,
        |record| record.device = None,
        |record| record.volume = None,
        |record| record.protector = None,
        |record| record.version = KeyVersion::new(5),
        |record| record.reason = None,
        |record| record.user = None,
        |record| record.ticket = Text::default(),
        |record| record.previous_hash = [1; 32],
        |record| record.address = None,
        |record| record.host_name = Text::default(),
        |record| record.reason = Some(Reason::new("LOST_PIN", "again").unwrap()),
        |record| record.caller_kind = CallerKind::SelfService,
        |record| record.caller = Commitment::default(),
        |record| record.subject = Commitment::default(),
        |record| record.erased.callers.push(1),
        |record| record.erased.subjects.push(1),
    ];

    let mut seen = std::collections::BTreeSet::from([record.hash()]);
    for change in changes {
        let mut other = record.clone();
        change(&mut other);
        assert!(seen.insert(other.hash()), "{other:?}");
    }

    let mut other = AuditRecord { request_id: Some(id), ..record.clone() };
    assert!(seen.insert(other.hash()));

    other = record;
    for detail in
        [Detail::Reason, Detail::SearchTerm, Detail::Group, Detail::Groups, Detail::Groups]
    {
        other.details = other.details.with(detail, "x");
        assert!(seen.insert(other.hash()));
    }

    for address in ["192.0.2.8", "2001:db8::7"] {
        other.address = Some(address.parse().unwrap());
        assert!(seen.insert(other.hash()));
    }
}

#[test]
fn moving_text_between_adjacent_fields_changes_the_canonical_bytes() {
    let [record, ..] = vectors();
    let text = Text::name("text", "x").unwrap();
    let moved = AuditRecord { ticket: text.clone(), ..record.clone() };
    let record = AuditRecord { host_name: text, ..record };

    assert_ne!(moved.canonical(), record.canonical());
    assert_eq!(moved.canonical().len(), record.canonical().len());
}

#[test]
fn names_of_actions_and_outcomes_round_trip() {
    for action in AuditAction::ALL {
        assert_eq!(action.as_str().parse(), Ok(action));
    }

    for text in ["ok", "repeated", "NOT_GRANTED"] {
        assert_eq!(AuditOutcome::from(text).as_str(), text);
    }

    assert!("disclosed".parse::<AuditAction>().is_err());
}

/// Returns the number of erased records and the awaited `erasure` record, or the first fault.
fn verify(records: &[AuditRecord]) -> Result<(u64, Option<u64>), ChainError> {
    verify_chain(AuditPosition::default(), records)?;

    let mut erasures = ErasureVerifier::default();
    records.iter().try_for_each(|record| erasures.verify_next(record))?;
    Ok((erasures.erased(), erasures.awaited()))
}

#[test]
fn erasing_a_part_keeps_the_hash_and_the_other_part() {
    let [_, mut record, _] = vectors();
    record.reason = Some(Reason::new("OTHER", "eve called").unwrap());
    let mut erased = record.clone();
    let hash = record.hash();

    erased.erase(PersonalPart::Subject, 3);
    assert_eq!((erased.hash(), &erased.actor, &erased.user), (hash, &record.actor, &None));
    assert_eq!(
        erased.reason.as_ref().map(|reason| (reason.code(), reason.text())),
        Some(("OTHER", ""))
    );

    erased.erase(PersonalPart::Caller, 3);
    assert_eq!((erased.hash(), erased.caller_kind), (hash, CallerKind::Operator));

    let remaining = format!("{erased:?}");
    for personal in ["eve", "bob", "192.0.2.7", "PC-7", "INC-7", "Salt"] {
        assert!(!remaining.contains(personal), "{personal}: {remaining}");
    }
}

#[test]
fn an_erased_part_must_be_listed_by_the_erasure_record_that_it_names() {
    let erase = |index: usize, part, by| {
        let mut records = vectors();
        records[index].erase(part, by);
        verify(&records)
    };

    assert_eq!(verify(&vectors()), Ok((0, None)));
    assert_eq!(erase(1, PersonalPart::Subject, 3), Ok((1, None)));
    assert_eq!(erase(1, PersonalPart::Caller, 9), Ok((1, Some(9))));

    let unlisted = |sequence, by| Err(ChainError { sequence, fault: ChainFault::Unlisted(by) });
    assert_eq!(erase(1, PersonalPart::Caller, 3), unlisted(2, 3));
    assert_eq!(erase(0, PersonalPart::Subject, 3), unlisted(1, 3));
    assert_eq!(erase(0, PersonalPart::Subject, 2), unlisted(1, 2));
    assert_eq!(erase(1, PersonalPart::Subject, 1), unlisted(2, 1));
}

#[test]
fn a_field_cannot_be_forged_in_an_erased_part() {
    let mut records = vectors();
    records[1].erase(PersonalPart::Subject, 3);
    records[1].user = Some(User::new("CORP", "mallory").unwrap());

    assert_eq!(verify(&records), Err(ChainError { sequence: 2, fault: ChainFault::ErasedField }));
}

#[test]
fn every_part_of_every_record_has_its_own_salt() {
    let mut seen = std::collections::BTreeSet::new();
    for (command, sequence) in [(1, 1), (1, 2), (2, 1)] {
        for part in PersonalPart::ALL {
            assert!(seen.insert(Salt([command; 16]).derive(sequence, part).0));
        }
    }
}

#[test]
fn an_erasure_removes_only_personal_details_and_none_can_be_forged_afterwards() {
    let [mut record, ..] = vectors();
    let hash = record.hash();

    record.erase(PersonalPart::Subject, 3);
    assert_eq!(record.details, AuditDetails::of(Detail::Role, "administrator"));
    assert!(record.hash() == hash && !record.has_unhashed_fields());

    record.details = record.details.with(Detail::Grantee, "mallory");
    assert!(record.has_unhashed_fields());
}

#[test]
fn details_have_json_types_and_only_the_written_form_is_read() {
    let details = AuditDetails::of(Detail::Node, 2)
        .with_all(Detail::Shares, [3, 1])
        .with_flag(Detail::WithPackage, true)
        .with(Detail::Reason, "7");
    let json = r#"{"node":2,"reason":"7","shares":[3,1],"with_package":true}"#;

    assert_eq!(details.to_json(), json);
    assert_eq!(serde_json::from_str::<AuditDetails>(json).unwrap(), details);

    for other in [
        r#"{"node":"2"}"#,
        r#"{"node":[2]}"#,
        r#"{"node":2,"node":3}"#,
        r#"{"shares":[1],"shares":[2]}"#,
        r#"{"shares":[]}"#,
        r#"{"with_package":false}"#,
        r#"{"approver":"nobody"}"#,
        r#"{"cause":"unknown"}"#,
        r#"{"unknown":1}"#,
    ] {
        assert!(serde_json::from_str::<AuditDetails>(other).is_err(), "{other}");
    }
}

#[test]
fn values_that_could_not_be_read_back_are_counted_instead_of_stored() {
    let details = AuditDetails::of(Detail::Reason, "a\nb").with_all(Detail::Roles, 0..102);
    assert_eq!((details.all(Detail::Roles).len(), details.number(Detail::Omitted)), (100, Some(3)));

    let pairs = details.pairs().into_iter().map(|(detail, value)| (detail.name(), value.into()));
    assert_eq!(AuditDetails::from_pairs(pairs).as_ref(), Ok(&details));
}
