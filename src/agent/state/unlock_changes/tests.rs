//! Tests of the queue of changes, without a volume provider.

use std::path::Path;

use super::*;
use crate::testing::{DEVICE, NOW, volume};
use crate::volume::Fingerprint;

/// Returns a volume with a passphrase in slot 0 that has this identity.
fn with_passphrase(identity: u8) -> Volume {
    let identity = Some(Fingerprint::new([identity; 32]));
    let slot = Protector { kind: ProtectorType::Passphrase, own: None, slot: Some(0), identity };
    let bare = Volume::bare(Path::new("/dev/vdb"), Some(volume(1)), VolumeState::Protected);
    Volume { protectors: vec![slot], ..bare }
}

#[test]
fn full_queue_refuses_requests_and_combines_later_changes() {
    let mut history = UnlockHistory::default();
    for identity in 0..40 {
        history.observe(&with_passphrase(identity), Author::Unknown, None, NOW);
    }
    assert_eq!(history.pending.len(), 32);
    assert!(!history.expect_change_by(Author::Unknown));

    while let Some(request) = history.next_request(DEVICE, volume(1)) {
        history.delivered(&request.request_id);
    }
    history.observe(&with_passphrase(39), Author::Unknown, None, NOW);
    assert_eq!(history.pending.len(), 1);
}

#[test]
fn account_survives_a_restart_and_an_unreadable_volume_and_applies_once() {
    let mut history = UnlockHistory::default();
    history.observe(&with_passphrase(1), Author::Unknown, None, NOW);
    let ivan = Author::from(&User::new("CORP", "ivan").unwrap());
    assert!(history.expect_change_by(ivan.clone()));

    history = serde_json::from_str(&serde_json::to_string(&history).unwrap()).unwrap();
    let damaged =
        Volume { state: VolumeState::Damaged, protectors: Vec::new(), ..with_passphrase(1) };
    for volume in [damaged, with_passphrase(2), with_passphrase(3)] {
        history.observe(&volume, Author::Unknown, None, NOW);
    }

    let authors: Vec<_> = history.pending.into_iter().map(|change| change.author).collect();
    assert_eq!(authors, [ivan, Author::Unknown]);
}
