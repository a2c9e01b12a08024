//! Tests for rotation requests in the servers' response to a report.

use super::*;

#[tokio::test]
async fn rotation_request_for_an_unknown_volume_creates_no_record() {
    let fs = disk();
    let world = World::new();
    let mut reconciler = start(&fs, &world);
    assert!(is_done(&round(&mut reconciler).await));

    let known = reconciler.volume_store().records().next().unwrap().volume;
    let unknown = (0..100).map(|number| VolumeId::from_bytes([number; 16]));
    let rotation_due = unknown.chain([known]).collect();
    reconciler
        .handle_event(&UploadEvent::Reported {
            rotation_due,
            newest: Vec::new(),
            exposed: Vec::new(),
        })
        .unwrap();

    let records =
        reconciler.volume_store().records().map(|record| (record.volume, record.is_rotation_due()));
    assert_eq!(records.collect::<Vec<_>>(), [(known, true)]);
}

#[tokio::test]
async fn disclosed_key_is_rotated_even_if_its_token_was_removed() {
    let fs = disk();
    let world = World::new();
    let mut reconciler = start(&fs, &world);
    round(&mut reconciler).await;

    let old = world.0.lock().disclosed();
    let name = world.0.lock().slots[0].0;
    world.0.lock().tokenless = Some(name);

    request_rotation_via_report(&world, &mut reconciler).await;
    assert_protected(&world, &round(&mut reconciler).await);
    assert!(!world.0.lock().opens(&old));
}
