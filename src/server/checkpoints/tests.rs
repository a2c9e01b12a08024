use std::fs::{File, OpenOptions};
use std::io::Write as _;

use holdfast_core::crypto::CheckpointFields;
use holdfast_core::crypto::testing::{CLUSTER, CertificateSpec, TestCa, now};
use holdfast_core::domain::{AuditPosition, NodeId};

use super::*;

fn find(path: &Path) -> (CheckpointFile, u64) {
    let (file, newest) = CheckpointFile::load(path, CLUSTER).unwrap();
    (file, newest.map_or(0, |newest| newest.fields.head.sequence))
}

pub(crate) fn checkpoint(ca: &TestCa, sequence: u64) -> Checkpoint {
    signed(ca, AuditPosition { sequence, hash: [9; 32] })
}

pub(crate) fn signed(ca: &TestCa, head: AuditPosition) -> Checkpoint {
    let issued = ca.issue(&CertificateSpec::node(2));
    let node = NodeId::new(2);
    let signer = NodeSigner::new(CLUSTER, node, issued.chain(), &issued.private_key).unwrap();

    let fields = CheckpointFields { head, term: 3, index: 99, time: now() };
    let signature = signer.sign_checkpoint(&fields).unwrap();
    Checkpoint { cluster: CLUSTER, fields, node, signature, signer_chain: issued.chain() }
}

fn read(path: &Path, ca: &TestCa) -> Result<Vec<u64>, EvidenceError> {
    let bytes = std::fs::read(path).unwrap();
    let checkpoints = Checkpoint::read_all(bytes.as_slice(), &ca.authority(), now())?;
    Ok(checkpoints.iter().map(|checkpoint| checkpoint.fields.head.sequence).collect())
}

fn truncate_by(path: &Path, bytes: u64) {
    let file = OpenOptions::new().write(true).open(path).unwrap();
    let length = file.metadata().unwrap().len();
    file.set_len(length - bytes).unwrap();
}

#[test]
fn restart_resumes_after_the_last_complete_checkpoint() {
    let ca = TestCa::new("node");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("checkpoints.jsonl");
    let (file, last) = find(&path);
    assert_eq!(last, 0);

    for sequence in [3, 7, 12] {
        file.append(&checkpoint(&ca, sequence)).unwrap();
    }
    assert_eq!(find(&path).1, 12);

    // Wherever a crash truncated the last line, that line is removed and the others are kept.
    for bytes in [1, 10, 400] {
        truncate_by(&path, bytes);
        assert!(read(&path, &ca).is_err());

        let (file, last) = find(&path);
        assert_eq!(last, 7, "{bytes}");
        file.append(&checkpoint(&ca, 12)).unwrap();
        assert_eq!(read(&path, &ca).unwrap(), [3, 7, 12]);
    }

    // A file that was moved away is created again.
    std::fs::rename(&path, dir.path().join("checkpoints.1")).unwrap();
    file.append(&checkpoint(&ca, 15)).unwrap();
    assert_eq!(read(&path, &ca).unwrap(), [15]);

    truncate_by(&path, 1);
    let (_, last) = find(&path);
    assert_eq!(last, 0, "a first line that was cut off is none");
}

#[test]
fn file_with_other_content_is_not_appended_to() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("other");
    let texts = [b"a log line\n".to_vec(), b"no newline".to_vec(), vec![b'x'; 200_000]];

    for text in texts {
        File::create(&path).unwrap().write_all(&text).unwrap();
        let error = CheckpointFile::load(&path, CLUSTER).unwrap_err();
        assert!(matches!(error, CheckpointFileError::Content { .. }), "{error}");
        assert_eq!(std::fs::read(&path).unwrap(), text, "it is as it was");
    }

    let line = checkpoint(&TestCa::new("node"), 3).to_line().unwrap();
    File::create(&path).unwrap().write_all(line.as_bytes()).unwrap();
    let error = CheckpointFile::load(&path, ClusterId::from_bytes([1; 16])).unwrap_err();
    assert!(matches!(error, CheckpointFileError::WrongCluster { .. }), "{error}");

    let nowhere = CheckpointFile::load(&dir.path().join("none/file"), CLUSTER).unwrap_err();
    assert!(nowhere.to_string().contains("none/file: No such file"), "{nowhere}");
}

#[test]
fn line_being_appended_by_another_process_is_not_truncated() {
    let ca = TestCa::new("node");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("checkpoints.jsonl");
    let (file, _) = find(&path);

    let mut other = OpenOptions::new().append(true).open(&path).unwrap();
    other.lock().unwrap();
    let line = checkpoint(&ca, 3).to_line().unwrap();
    let (half, rest) = line.split_at(100);
    other.write_all(half.as_bytes()).unwrap();

    let error = file.append(&checkpoint(&ca, 4)).unwrap_err();
    assert!(matches!(error, CheckpointFileError::Io { .. }), "{error}");

    other.write_all(rest.as_bytes()).unwrap();
    other.unlock().unwrap();
    file.append(&checkpoint(&ca, 4)).unwrap();
    assert_eq!(read(&path, &ca).unwrap(), [3, 4]);
}

#[test]
fn checkpoint_is_due_after_n_records_or_a_minute_after_any_record() {
    let begun = Instant::now();
    let schedule = CheckpointSchedule { records: 10, last: 5, written: begun };
    let later = begun + MAX_CHECKPOINT_DELAY;

    for (head, now, due) in [
        (5, begun, false),
        (5, later, false),
        (4, later, false),
        (6, begun, false),
        (6, later, true),
        (14, begun, false),
        (15, begun, true),
    ] {
        assert_eq!(schedule.is_due(head, now), due, "{head}");
    }
}
