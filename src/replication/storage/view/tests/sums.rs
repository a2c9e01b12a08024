//! I4: the sums of sections stay right, and a view that is still being checked answers only by them.

use super::*;
use crate::storage::view::engine::EngineWrite;

/// A view that nobody closed, whose engine has then come to hold something else under a key; and what it should hold.
fn crashed(home: &Path, harm: Option<EngineWrite>) -> (View, MemoryStore) {
    let (view, model) = (View::open(home, small()).unwrap(), MemoryStore::default());
    let mut changes = step(0);
    for table in [Table::Devices, Table::Tokens] {
        for key in ["a1", "a2", "b1"] {
            changes.0.extend(put(table, key, "now").0);
        }
    }
    changes.0.extend(put(Table::Audit, LATE.to_vec(), "late").0);
    view.commit(described(&model, changes, 0)).unwrap();
    view.flush().unwrap();
    view.inner.engine.read().as_deref().unwrap().apply(harm.as_slice()).unwrap();
    assert!(view.inner.engine.read().as_deref().unwrap().flush().unwrap());
    drop(view);
    (View::open(home, small()).unwrap(), model)
}

/// An audit record in another section than the first ones.
const LATE: [u8; 8] = (1_u64 << 16).to_be_bytes();

#[test]
fn i4_a_view_in_doubt_answers_from_whole_sections_and_from_no_other() {
    let dir = tempfile::tempdir().unwrap();
    let other = Bytes::from("other");
    let lost_block = inner::packed(Table::Audit, 16, &pack::Block::new()).unwrap();
    let mut harms = vec![(Table::Audit, 17_u64.to_be_bytes().to_vec(), lost_block, &LATE[..])];
    for table in [Table::Devices, Table::Tokens] {
        // Lost, as it was earlier, back after its removal, and the same in a section that is empty.
        for (key, value) in
            [("a1", None), ("a1", Some(&other)), ("a3", Some(&other)), ("c1", Some(&other))]
        {
            harms.push((table, key.into(), inner::plain(table, key.as_bytes(), value), b"b1"));
        }
    }
    for (n, (table, key, harm, elsewhere)) in harms.into_iter().enumerate() {
        let home = dir.path().join(n.to_string());
        let (view, model) = crashed(&home, Some(harm));
        view.doubt(&home).unwrap();
        assert_eq!(view.get(table, elsewhere).unwrap(), model.get(table, elsewhere).unwrap());
        assert!(View::may_be_tried(&home, || false), "{n}");
        assert!(view.get(table, &key).is_err(), "{n}");
        assert!(view.scan(table, &key, b"", 9).is_err(), "{n}");
        assert!(view.scan(table, b"", b"", 99).is_err(), "{n}");
        assert!(!View::may_be_tried(&home, || false), "{n}: the next start would use it");
    }
}

#[test]
fn i4_a_key_is_known_to_be_new_without_reading_the_records_of_its_shelf() {
    let dir = tempfile::tempdir().unwrap();
    let harm = inner::plain(Table::Devices, b"a1", Some(&"other".into()));
    let (view, _) = crashed(dir.path(), Some(harm));
    view.doubt(dir.path()).unwrap();
    assert_eq!(view.get(Table::Devices, b"a7").unwrap(), None);
    assert_eq!(view.scan(Table::Devices, b"a7", b"", 1).unwrap(), []);
    assert!(view.get(Table::Devices, b"a2").is_err());
}

#[test]
fn i4_commits_go_on_beside_the_check_and_reach_the_engine_only_if_that_is_whole() {
    for harm in [None, Some(inner::plain(Table::Tokens, b"b1", None))] {
        let (dir, is_whole) = (tempfile::tempdir().unwrap(), harm.is_none());
        let (view, model) = crashed(dir.path(), harm);
        view.inner.control.lock().held = true;
        view.commit(described(&model, step(1), 1)).unwrap();
        view.verify_meanwhile(dir.path()).unwrap();
        view.inner.control.lock().held = false;
        assert_eq!(view.flush().is_ok(), is_whole);
        assert_eq!(view.is_in_doubt(), !is_whole);
        assert_eq!(View::may_be_tried(dir.path(), || false), is_whole);
        if is_whole {
            same(&view, &model);
            view.verify().unwrap();
        }
    }
}

#[test]
fn i4_a_stop_within_the_check_does_not_mark_a_damaged_view_as_clean() {
    let dir = tempfile::tempdir().unwrap();
    let (view, _) = crashed(dir.path(), Some(inner::plain(Table::Tokens, b"b1", None)));
    view.verify_meanwhile(dir.path()).unwrap();
    assert!(view.close_clean().is_err());
    drop(view);
    // Whether or not the check had come to the damage, the next one does; and a stop after that names it.
    let view = View::open(dir.path(), small()).unwrap();
    assert!(!view.opened_clean());
    view.verify_meanwhile(dir.path()).unwrap();
    drop(view.hold());
    let error = view.close_clean().unwrap_err().to_string();
    assert!(error.contains("is damaged"), "{error}");
    assert!(!View::may_be_tried(dir.path(), || false));
}

#[test]
fn i4_a_stop_ends_the_check_and_counts_not_against_the_view() {
    let dir = tempfile::tempdir().unwrap();
    let (mut view, model) = crashed(dir.path(), None);
    for stop in 0..=CHANCES {
        assert!(View::may_be_tried(dir.path(), || true), "{stop}");
        // The check waits for this lock at its first page.
        let mut control = view.inner.control.lock();
        view.verify_meanwhile(dir.path()).unwrap();
        control.closed = true;
        drop(control);
        assert!(matches!(view.close_clean(), Err(ViewError::Unchecked)), "{stop}");
        drop(view);
        view = View::open(dir.path(), small()).unwrap();
        assert!(!view.opened_clean());
    }
    same(&view, &model);
    view.doubt(dir.path()).unwrap();
    assert!(view.close_clean().is_err());
    assert!(view.inner.control.lock().closed, "a check would go on");
}

#[test]
fn i9_a_write_that_a_full_disk_has_stopped_is_read_meanwhile_and_made_later() {
    let dir = tempfile::tempdir().unwrap();
    let (view, model) = (View::open(dir.path(), small()).unwrap(), MemoryStore::default());
    view.inner.control.lock().held = true;
    // The failed write removes this link again.
    std::os::unix::fs::symlink("/dev/full", dir.path().join("gen-1/values/00000000")).unwrap();
    for (index, is_starved) in [(0, true), (1, false)] {
        view.commit(described(&model, step(index), index)).unwrap();
        view.inner.write_out().unwrap();
        assert_eq!((view.starved(), view.flush().is_err()), (is_starved, is_starved));
        same(&view, &model);
    }
    drop(view);
    let view = View::open(dir.path(), small()).unwrap();
    view.verify().unwrap();
    same(&view, &model);
}
