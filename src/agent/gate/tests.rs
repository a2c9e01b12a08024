#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that can't go on has failed"
)]

mod mishaps;

use holdfast_core::domain::ProtectorId;

use super::*;

fn key(version: u32, id: u8) -> KeyName {
    KeyName { version: KeyVersion::new(version), id: ProtectorId::from_bytes([id; 16]) }
}

/// A volume that is protected by its first key.
fn protected() -> Facts {
    Facts {
        media: Media::Encrypted,
        on_volume: vec![key(1, 1)],
        let_in: false,
        admin_due: false,
        receipt: Some(key(1, 1)),
        was_escrowed: true,
        known: KeyVersion::new(1),
        proven: Some(key(1, 1)),
        waiting: false,
        in_hand: None,
        rotation_due: false,
    }
}

fn untouched() -> Facts {
    Facts {
        media: Media::Plain,
        on_volume: Vec::new(),
        let_in: false,
        admin_due: false,
        receipt: None,
        was_escrowed: false,
        known: KeyVersion::NONE,
        proven: None,
        waiting: false,
        in_hand: None,
        rotation_due: false,
    }
}

#[test]
fn nothing_is_done_to_a_volume_before_the_receipt_for_this_very_key() {
    let made = Facts { in_hand: Some(key(1, 1)), waiting: true, ..untouched() };
    assert_eq!(made.next(), Step::AwaitReceipt);
    // A receipt for another key, of the same version even, opens nothing.
    for other in [key(1, 2), key(2, 1)] {
        let facts = Facts { receipt: Some(other), known: other.version, ..made.clone() };
        assert_eq!(facts.next(), Step::AwaitReceipt);
        let facts = Facts { waiting: false, ..facts };
        assert_eq!(facts.next(), Step::MakeKey(other.version.next().unwrap()));
    }
}

#[test]
fn with_the_receipt_a_header_is_made_and_its_key_proven_before_anything_is_encrypted() {
    let mut facts = Facts {
        in_hand: Some(key(1, 1)),
        receipt: Some(key(1, 1)),
        known: KeyVersion::new(1),
        ..untouched()
    };
    assert_eq!(facts.next(), Step::Begin);
    facts.media = Media::Encrypting { begun: false };
    facts.on_volume = vec![key(1, 1)];
    assert_eq!(facts.next(), Step::Prove);
    facts.proven = Some(key(1, 1));
    assert_eq!(facts.next(), Step::Encrypt);
    facts.media = Media::Encrypted;
    (facts.let_in, facts.admin_due, facts.rotation_due) = (true, true, true);
    assert_eq!(facts.next(), Step::AdminKey);
    facts.admin_due = false;
    assert_eq!(facts.next(), Step::LetIn);
    facts.let_in = false;
    assert_eq!(facts.next(), Step::MakeKey(KeyVersion::new(2)));
    facts.rotation_due = false;
    assert_eq!(facts.next(), Step::Nothing);
}

#[test]
fn a_volume_that_is_encrypted_already_gets_its_key_added_and_proven() {
    let mut facts = Facts {
        in_hand: Some(key(1, 1)),
        receipt: Some(key(1, 1)),
        known: KeyVersion::new(1),
        media: Media::Encrypted,
        ..untouched()
    };
    assert_eq!(facts.next(), Step::Add);
    facts.on_volume = vec![key(1, 1)];
    assert_eq!(facts.next(), Step::Prove);
    facts.proven = Some(key(1, 1));
    assert_eq!(facts.next(), Step::Nothing);
}

#[test]
fn a_start_without_the_plaintext_delivers_what_waits_and_then_makes_the_next_version() {
    let facts = Facts { waiting: true, ..untouched() };
    assert_eq!(facts.next(), Step::AwaitReceipt);
    let facts = Facts { receipt: Some(key(1, 1)), known: KeyVersion::new(1), ..untouched() };
    assert_eq!(facts.next(), Step::MakeKey(KeyVersion::new(2)));
    // Likewise if it stands on the volume already, but nobody has seen it open it.
    let facts = Facts { media: Media::Encrypted, on_volume: vec![key(1, 1)], ..facts };
    assert_eq!(facts.next(), Step::MakeKey(KeyVersion::new(2)));
}

#[test]
fn a_header_whose_key_is_gone_is_taken_back_as_long_as_nothing_is_encrypted() {
    let facts = Facts {
        media: Media::Encrypting { begun: false },
        on_volume: vec![key(1, 1)],
        receipt: Some(key(1, 1)),
        was_escrowed: true,
        known: KeyVersion::new(1),
        proven: Some(key(1, 1)),
        ..untouched()
    };
    assert_eq!(facts.next(), Step::Abandon);
    // Then only going on is left, with the key from whoever has it; no other key can be added.
    for in_hand in [None, Some(key(2, 2))] {
        let facts = Facts { media: Media::Encrypting { begun: true }, in_hand, ..facts.clone() };
        assert_eq!(facts.next(), Step::Encrypt);
    }
}

#[test]
fn nothing_is_encrypted_without_a_receipt_for_a_key_that_stands_on_the_volume() {
    for begun in [false, true] {
        let by_hand = Facts { media: Media::Encrypting { begun }, ..untouched() };
        // Nor by a receipt for a key that never came to it.
        let (receipt, known) = (Some(key(1, 1)), KeyVersion::new(1));
        let never_there = Facts { receipt, known, in_hand: receipt, ..by_hand.clone() };
        for facts in [by_hand, never_there] {
            assert_eq!(facts.next(), Step::AwaitVolume(NOT_OURS.to_owned()));
        }
    }
    // Begun by an agent that has lost all it knew.
    let media = Media::Encrypting { begun: true };
    let lost = Facts { media, on_volume: vec![key(1, 1)], ..untouched() };
    assert_eq!(lost.next(), Step::AwaitVolume(NOT_OURS.to_owned()));
}

#[test]
fn the_only_key_of_a_volume_is_escrowed_again_if_the_servers_have_lost_it() {
    let lost = Facts {
        on_volume: vec![key(1, 1)],
        in_hand: Some(key(1, 1)),
        known: KeyVersion::new(4),
        media: Media::Encrypting { begun: true },
        ..untouched()
    };
    assert_eq!(lost.next(), Step::EscrowAgain(KeyVersion::new(5)));
    let waiting = Facts { waiting: true, ..lost.clone() };
    assert_eq!(waiting.next(), Step::AwaitReceipt, "nothing more is encrypted without a receipt");
    let last = Facts { known: KeyVersion::new(u32::MAX), ..lost.clone() };
    assert_eq!(last.next(), Step::Exhausted);
    // The servers have it under another version than the volume says.
    let mut again = Facts { receipt: Some(key(5, 1)), known: KeyVersion::new(5), ..lost };
    assert_eq!(again.next(), Step::Prove);
    again.proven = Some(key(1, 1));
    assert_eq!(again.next(), Step::Encrypt);
    (again.media, again.let_in) = (Media::Encrypted, true);
    assert_eq!(again.next(), Step::LetIn);
    again.let_in = false;
    assert_eq!(again.next(), Step::MakeKey(KeyVersion::new(6)));
}

#[test]
fn a_key_that_the_servers_have_lost_lets_others_in_before_another_one_is_made() {
    let mut facts = Facts {
        on_volume: vec![key(3, 1)],
        in_hand: Some(key(3, 1)),
        known: KeyVersion::new(1),
        media: Media::Encrypting { begun: false },
        ..untouched()
    };
    assert_eq!(facts.next(), Step::Abandon);
    facts.media = Media::Encrypted;
    assert_eq!(facts.next(), Step::Prove);
    (facts.proven, facts.admin_due, facts.let_in) = (facts.in_hand, true, true);
    assert_eq!(facts.next(), Step::AdminKey);
    facts.admin_due = false;
    assert_eq!(facts.next(), Step::LetIn);
    facts.let_in = false;
    assert_eq!(facts.next(), Step::MakeKey(KeyVersion::new(2)));
}

#[test]
fn a_key_goes_only_when_a_newer_one_is_proven() {
    let mut facts = Facts {
        on_volume: vec![key(1, 1), key(2, 2)],
        receipt: Some(key(2, 2)),
        known: KeyVersion::new(2),
        in_hand: Some(key(2, 2)),
        ..protected()
    };
    assert_eq!(facts.next(), Step::Prove);
    facts.proven = Some(key(2, 2));
    assert_eq!(facts.next(), Step::Remove(key(1, 1)));
    facts.on_volume = vec![key(2, 2)];
    assert_eq!(facts.next(), Step::Nothing);
}

#[test]
fn a_later_key_that_the_servers_have_is_never_taken_off_by_an_earlier_one() {
    // The proof is of version 1, and somebody has escrowed version 3 meanwhile.
    let facts =
        Facts { known: KeyVersion::new(3), on_volume: vec![key(1, 1), key(3, 3)], ..protected() };
    assert_eq!(facts.next(), Step::MakeKey(KeyVersion::new(4)));
}

#[test]
fn a_key_that_is_gone_from_the_volume_or_has_changed_is_replaced() {
    let gone = Facts { on_volume: Vec::new(), ..protected() };
    assert_eq!(gone.next(), Step::MakeKey(KeyVersion::new(2)));
    let changed = Facts { proven: None, ..protected() };
    assert_eq!(changed.next(), Step::MakeKey(KeyVersion::new(2)));
    let due = Facts { rotation_due: true, ..protected() };
    assert_eq!(due.next(), Step::MakeKey(KeyVersion::new(2)));
    assert_eq!(protected().next(), Step::Nothing);
}

#[test]
fn a_volume_that_cannot_be_worked_with_is_left_alone() {
    let facts = Facts { media: Media::Unusable("it is locked".to_owned()), ..protected() };
    assert_eq!(facts.next(), Step::AwaitVolume("it is locked".to_owned()));
}

#[test]
fn the_last_version_is_followed_by_none() {
    let facts = Facts { known: KeyVersion::new(u32::MAX), ..untouched() };
    assert_eq!(facts.next(), Step::Exhausted);
}
