//! I4: the section checksums stay correct, and an unverified state store returns only data that
//! matches them.

use super::*;
use crate::storage::state_store::engine::EngineWrite;

/// Returns a state store that was not closed cleanly and whose engine was corrupted by the write
/// `corruption`, together with a model of its correct contents.
fn crashed(store_dir: &Path, corruption: Option<EngineWrite>) -> (StateStore, MemoryStore) {
    let store = StateStore::open(store_dir, small()).unwrap();
    let model = MemoryStore::default();

    let mut changes = step(0);
    for table in [Table::Devices, Table::Tokens] {
        for key in ["a1", "a2", "b1"] {
            changes.0.extend(put(table, key, "now").0);
        }
    }
    changes.0.extend(put(Table::Audit, LATE.to_vec(), "late").0);
    store.commit(with_state_meta(&model, changes, 0)).unwrap();
    store.flush().unwrap();

    store.inner.engine.read().as_deref().unwrap().apply(corruption.as_slice()).unwrap();
    assert!(store.inner.engine.read().as_deref().unwrap().flush().unwrap());
    drop(store);

    (StateStore::open(store_dir, small()).unwrap(), model)
}

/// The key of an audit record in a different section from the first records.
const LATE: [u8; 8] = (1_u64 << 16).to_be_bytes();

#[test]
fn i4_unverified_state_store_reads_only_from_intact_sections() {
    let dir = tempfile::tempdir().unwrap();
    let other = Bytes::from("other");
    let lost_block = inner::block_write(Table::Audit, 16, &pack::Block::new()).unwrap();
    let mut corruptions =
        vec![(Table::Audit, 17_u64.to_be_bytes().to_vec(), lost_block, &LATE[..])];
    for table in [Table::Devices, Table::Tokens] {
        // A lost record, a stale value, a deleted record that reappears, and the same in an empty
        // section.
        for (key, value) in
            [("a1", None), ("a1", Some(&other)), ("a3", Some(&other)), ("c1", Some(&other))]
        {
            corruptions.push((
                table,
                key.into(),
                inner::record_write(table, key.as_bytes(), value),
                b"b1",
            ));
        }
    }

    for (n, (table, key, corruption, elsewhere)) in corruptions.into_iter().enumerate() {
        let store_dir = dir.path().join(n.to_string());
        let (store, model) = crashed(&store_dir, Some(corruption));
        store.mark_unverified(&store_dir).unwrap();

        assert_eq!(store.get(table, elsewhere).unwrap(), model.get(table, elsewhere).unwrap());
        assert!(StateStore::begin_recovery_attempt(&store_dir, || false), "{n}");

        assert!(store.get(table, &key).is_err(), "{n}");
        assert!(store.scan(table, &key, b"", 9).is_err(), "{n}");
        assert!(store.scan(table, b"", b"", 99).is_err(), "{n}");
        assert!(
            !StateStore::begin_recovery_attempt(&store_dir, || false),
            "{n}: the next start would use it"
        );
    }
}

#[test]
fn i4_absent_key_is_detected_without_reading_its_partition() {
    let dir = tempfile::tempdir().unwrap();
    let corruption = inner::record_write(Table::Devices, b"a1", Some(&"other".into()));
    let (store, _) = crashed(dir.path(), Some(corruption));
    store.mark_unverified(dir.path()).unwrap();

    assert_eq!(store.get(Table::Devices, b"a7").unwrap(), None);
    assert_eq!(store.scan(Table::Devices, b"a7", b"", 1).unwrap(), []);
    assert!(store.get(Table::Devices, b"a2").is_err());
}

#[test]
fn i4_commits_during_verification_reach_the_engine_only_if_intact() {
    for corruption in [None, Some(inner::record_write(Table::Tokens, b"b1", None))] {
        let dir = tempfile::tempdir().unwrap();
        let is_intact = corruption.is_none();
        let (store, model) = crashed(dir.path(), corruption);

        store.inner.control.lock().held = true;
        store.commit(with_state_meta(&model, step(1), 1)).unwrap();
        store.verify_in_background(dir.path()).unwrap();
        store.inner.control.lock().held = false;

        assert_eq!(store.flush().is_ok(), is_intact);
        assert_eq!(store.is_unverified(), !is_intact);
        assert_eq!(StateStore::begin_recovery_attempt(dir.path(), || false), is_intact);
        if is_intact {
            assert_matches_model(&store, &model);
            store.verify().unwrap();
        }
    }
}

#[test]
fn i4_shutdown_during_verification_does_not_mark_damage_as_clean() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = crashed(dir.path(), Some(inner::record_write(Table::Tokens, b"b1", None)));
    store.verify_in_background(dir.path()).unwrap();
    assert!(store.close_clean().is_err());
    drop(store);

    // Whether or not the first verification reached the damage, the next one does, and a shutdown
    // after that reports it.
    let store = StateStore::open(dir.path(), small()).unwrap();
    assert!(!store.opened_clean());
    store.verify_in_background(dir.path()).unwrap();
    drop(store.pause_writer());
    let error = store.close_clean().unwrap_err().to_string();
    assert!(error.contains("is damaged"), "{error}");
    assert!(!StateStore::begin_recovery_attempt(dir.path(), || false));
}

#[test]
fn i4_shutdown_aborts_verification_without_counting_an_attempt() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, model) = crashed(dir.path(), None);
    for stop in 0..=MAX_RECOVERY_ATTEMPTS {
        assert!(StateStore::begin_recovery_attempt(dir.path(), || true), "{stop}");

        // Verification waits for this lock at its first page.
        let mut control = store.inner.control.lock();
        store.verify_in_background(dir.path()).unwrap();
        control.closed = true;
        drop(control);

        assert!(matches!(store.close_clean(), Err(StateStoreError::Unchecked)), "{stop}");
        drop(store);
        store = StateStore::open(dir.path(), small()).unwrap();
        assert!(!store.opened_clean());
    }

    assert_matches_model(&store, &model);
    store.mark_unverified(dir.path()).unwrap();
    assert!(store.close_clean().is_err());
    assert!(store.inner.control.lock().closed, "a check would go on");
}

#[test]
fn i9_write_blocked_by_a_full_disk_stays_readable_and_is_retried() {
    let dir = tempfile::tempdir().unwrap();
    let store = StateStore::open(dir.path(), small()).unwrap();
    let model = MemoryStore::default();
    store.inner.control.lock().held = true;
    // The failed write deletes this symlink.
    std::os::unix::fs::symlink("/dev/full", dir.path().join("gen-1/values/00000000")).unwrap();

    for (index, is_disk_full) in [(0, true), (1, false)] {
        store.commit(with_state_meta(&model, step(index), index)).unwrap();
        store.inner.write_out().unwrap();
        assert_eq!((store.is_disk_full(), store.flush().is_err()), (is_disk_full, is_disk_full));
        assert_matches_model(&store, &model);
    }

    drop(store);
    let store = StateStore::open(dir.path(), small()).unwrap();
    store.verify().unwrap();
    assert_matches_model(&store, &model);
}
