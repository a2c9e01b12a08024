//! Tests that every kind of tampering with an export is detected, and that the first bad record is
//! named.

use std::io::BufReader;

use holdfast_core::crypto::testing::{CLUSTER, CertificateSpec, DEVICE, TestCa, now};
use holdfast_core::domain::{
    AuditAction, AuditDetails, AuditOutcome, AuditRecord, CallerKind, ClusterId, Commitment,
    Detail, ErasedParts, KeyVersion, PersonalPart, ProtectorId, Reason, RequestId, Salt, Text,
    User, VolumeId,
};
use holdfast_core::testing::sample;
use serde_json::{Value, json};

use super::super::*;
use super::checkpoint::checkpoint;
use super::receipt::{facts, signed};
pub(super) use crate::encode_record as message;
use crate::with_causes;

/// Builds a chain of disclosure records. A different `ticket` yields a different chain.
pub(super) fn chain(records: u64, ticket: &str) -> Vec<AuditRecord> {
    let mut chain: Vec<AuditRecord> = Vec::new();
    for sequence in 1..=records {
        let record = AuditRecord {
            actor_name: Default::default(),
            caller_kind: CallerKind::Operator,
            host_name: Text::name("host_name", "PC-7").unwrap(),
            caller: Commitment::Salted(Salt([1; 16])),
            subject: Commitment::Salted(Salt([2; 16])),
            erased: ErasedParts::default(),
            address: None,
            sequence,
            time: Timestamp::from_millis(1000 * sequence),
            log_term: 1,
            log_index: 10 + sequence,
            count: 1,
            actor: Some("operator/alice".parse().unwrap()),
            action: AuditAction::Disclose,
            outcome: AuditOutcome::Ok,
            request_id: Some(RequestId::from_bytes([7; 16])),
            device: Some(DEVICE),
            volume: Some(VolumeId::from_bytes([2; 16])),
            protector: Some(ProtectorId::from_bytes([3; 16])),
            version: KeyVersion::new(4),
            reason: Some(Reason::new("OTHER", "said so").unwrap()),
            user: Some(User::new("CORP", "eve").unwrap()),
            ticket: Text::name("ticket", ticket).unwrap(),
            details: AuditDetails::of(Detail::Reason, "words \"quoted\" and ü")
                .with(Detail::Approval, 7),
            previous_hash: chain.last().map_or([0; 32], AuditRecord::hash),
        };
        chain.push(record);
    }

    chain
}

fn head(chain: &[AuditRecord], first: u64, last: u64) -> ExportHead {
    let mut head = ExportHead::new(CLUSTER, chain.last().unwrap().head(), 5000);
    head.first = first;
    head.last = last;
    head.previous_hash = chain[usize::try_from(first).unwrap() - 1].previous_hash;
    head
}

fn export_range(chain: &[AuditRecord], first: u64, last: u64) -> String {
    let mut writer = ExportWriter::begin(Vec::new(), head(chain, first, last)).unwrap();
    for record in chain.iter().filter(|record| (first..=last).contains(&record.sequence)) {
        writer.write_record(&message(record)).unwrap();
    }

    assert_eq!(writer.next(), None);
    let text = writer.finish().unwrap().out;
    String::from_utf8(text).unwrap()
}

pub(super) fn export(chain: &[AuditRecord]) -> String {
    export_range(chain, 1, u64::try_from(chain.len()).unwrap())
}

fn verify(text: &str, anchors: &[Anchor]) -> Result<VerifiedExport, String> {
    verify_export(text.as_bytes(), anchors).map_err(|error| with_causes(&error))
}

/// Returns the export after `tamper` has edited its lines.
fn tampered(text: &str, tamper: impl FnOnce(&mut Vec<String>)) -> String {
    let mut lines: Vec<String> = text.lines().map(ToOwned::to_owned).collect();
    tamper(&mut lines);
    lines.into_iter().map(|line| line + "\n").collect()
}

/// Returns the line with one field replaced, preserving the field order.
pub(super) fn with_field(line: &str, name: &str, value: &Value) -> String {
    let start = line.find(&format!("\"{name}\":")).unwrap() + name.len() + 3;
    let mut rest = serde_json::Deserializer::from_str(&line[start..]).into_iter::<Value>();
    rest.next().unwrap().unwrap();

    let end = start + rest.byte_offset();
    format!("{}{value}{}", &line[..start], &line[end..])
}

/// Creates checkpoints of these records and reads them back from a file as anchors.
fn anchors(ca: &TestCa, chain: &[AuditRecord], records: &[usize]) -> Vec<Anchor> {
    let lines = records
        .iter()
        .map(|sequence| checkpoint(ca, chain[sequence - 1].head()).to_line().unwrap());
    let file: String = lines.collect();
    let checkpoints = Checkpoint::read_all(BufReader::new(file.as_bytes()), &ca.authority(), now());
    checkpoints.unwrap().iter().map(Anchor::from).collect()
}

#[test]
fn export_verifies_alone_and_against_checkpoints() {
    let ca = TestCa::new("node");
    let chain = chain(9, "INC-7");
    let text = export(&chain);

    let verified = verify(&text, &[]).unwrap();
    assert_eq!((verified.records, verified.end, verified.anchors), (9, chain[8].head(), 0));

    let verified = verify(&text, &anchors(&ca, &chain, &[3, 6])).unwrap();
    assert_eq!((verified.anchors, verified.known_to), (2, 6));
    assert_eq!(verify(&text, &anchors(&ca, &chain, &[9])).unwrap().known_to, 9);

    let windows = export(&chain).replace('\n', "\r\n");
    assert!(verify(&windows, &[]).is_ok(), "a file that has come by way of Windows");
}

#[test]
fn an_edited_record_is_named_whichever_field_was_edited() {
    let text = export(&chain(9, "INC-7"));
    let line: Value = serde_json::from_str(text.lines().nth(5).unwrap()).unwrap();
    let fields = line.as_object().unwrap();
    assert_eq!(fields.len(), 26);

    for (name, value) in fields {
        let other = match value {
            Value::Number(number) => json!(number.as_u64().unwrap() + 1),
            Value::String(text) if name.contains("hash") => json!(text.replace('0', "1")),
            Value::String(text) if name == "line" => json!(format!("x{text}")),
            Value::String(_) if name == "actor" => json!("operator/mallory"),
            Value::String(_) if name == "caller_kind" => json!("oidc"),
            Value::Object(_) if name == "details" => json!({ "approval": 8 }),
            Value::Object(_) => json!({ "salt": "09".repeat(16) }),
            Value::String(_) if name == "action" => json!("find"),
            Value::String(_) if name == "reason_code" => json!("LOST_PIN"),
            Value::String(_) if name.ends_with("_id") => {
                json!(DEVICE.to_string().replace('d', "e"))
            }
            Value::String(text) => json!(format!("{text}x")),
            other => panic!("{other}"),
        };

        let edited = tampered(&text, |lines| lines[5] = with_field(&lines[5], name, &other));
        assert_ne!(edited, text, "{name}");

        let error = verify(&edited, &[]).unwrap_err();
        let expected =
            if name == "line" { "unknown variant" } else { "record 5 does not continue" };
        assert!(error.starts_with("line 6: ") && error.contains(expected), "{name}: {error}");
    }
}

#[test]
fn record_edited_with_its_hash_is_detected_at_the_next_record() {
    let mut chain = chain(9, "INC-7");
    let text = export(&chain);

    chain[4].ticket = Text::name("ticket", "INC-8").unwrap();
    let hash = json!(hex::encode(chain[4].hash()));
    let edited = tampered(&text, |lines| {
        let line = with_field(&lines[5], "ticket", &json!("INC-8"));
        lines[5] = with_field(&line, "hash", &hash);
    });

    let error = verify(&edited, &[]).unwrap_err();
    assert!(error.contains("audit record 6") && error.contains("previous hash"), "{error}");
}

#[test]
fn a_deleted_a_reordered_and_an_inserted_record_are_named() {
    let text = export(&chain(9, "INC-7"));
    let deleted = tampered(&text, |lines| drop(lines.remove(5)));
    let error = verify(&deleted, &[]).unwrap_err();
    assert!(error.contains("audit record 5 ") && error.contains("its number is 6"), "{error}");

    let reordered = tampered(&text, |lines| lines.swap(5, 6));
    let error = verify(&reordered, &[]).unwrap_err();
    assert!(error.contains("audit record 5 ") && error.contains("its number is 6"), "{error}");

    let inserted = tampered(&text, |lines| lines.insert(6, lines[5].clone()));
    let error = verify(&inserted, &[]).unwrap_err();
    assert!(error.contains("audit record 6 ") && error.contains("its number is 5"), "{error}");

    let foreign = export(&chain(9, "INC-8"));
    let replaced = tampered(&text, |lines| {
        lines[6] = foreign.lines().nth(6).unwrap().to_owned();
    });
    let error = verify(&replaced, &[]).unwrap_err();
    assert!(error.contains("audit record 6 ") && error.contains("previous hash"), "{error}");
}

#[test]
fn an_export_cut_off_at_any_byte_is_refused() {
    let text = export(&chain(3, "INC-7"));
    for length in sample(0..text.len()) {
        let cut = verify_export(&text.as_bytes()[..length], &[]);
        assert!(cut.is_err(), "{length} of {} bytes", text.len());
    }

    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    let error = verify(&lines[..3].concat(), &[]).unwrap_err();
    assert_eq!(error, "it was cut off after record 2: the line that ends an export is missing");

    let error = verify(text.trim_end(), &[]).unwrap_err();
    assert_eq!(error, "line 5: it was cut off in the middle of a line");
}

#[test]
fn no_byte_of_a_record_can_be_changed() {
    let text = export(&chain(2, "INC-7"));
    let first = text.find('\n').unwrap() + 1;
    let end = text[first..].rfind("{\"line\":\"end\"").unwrap() + first;

    for offset in sample(first..end) {
        for mask in [1, 2, 0x20, 0x80] {
            let mut bytes = text.clone().into_bytes();
            bytes[offset] ^= mask;
            assert!(verify_export(bytes.as_slice(), &[]).is_err(), "byte {offset} ^ {mask}");
        }
    }
}

#[test]
fn truncation_with_matching_header_is_detected_by_a_checkpoint() {
    let ca = TestCa::new("node");
    let whole = chain(9, "INC-7");
    let cut = export(&whole[..7]);

    verify(&cut, &[]).unwrap();
    verify(&cut, &anchors(&ca, &whole, &[7])).unwrap();

    let error = verify(&cut, &anchors(&ca, &whole, &[4, 9])).unwrap_err();
    assert!(error.starts_with("it ends at record 7, but the checkpoint that node 2"), "{error}");
    assert!(error.contains("shows that record 9 exists"), "{error}");
}

#[test]
fn export_ending_before_a_checkpoint_is_rejected_whatever_its_date() {
    let ca = TestCa::new("node");
    let whole = chain(9, "INC-7");
    let anchors = anchors(&ca, &whole, &[4, 9]);
    let signed = anchors[1].time.unwrap().as_millis();
    let exported_at = |ms: u64| {
        let text = tampered(&export(&whole[..7]), |lines| {
            lines[0] = with_field(&lines[0], "exported_at_ms", &json!(ms));
        });
        verify_export(text.as_bytes(), &anchors).unwrap_err()
    };

    let later = exported_at(signed + MAX_CLOCK_SKEW_MS + 1);
    assert!(matches!(later, EvidenceError::Truncated { last: 7, known: 9, .. }), "{later}");

    // Clocks may differ by this much, and an attacker who truncates the file can write any date.
    for ms in [signed + MAX_CLOCK_SKEW_MS, signed, 5000] {
        let earlier = exported_at(ms);
        let expected =
            matches!(earlier, EvidenceError::PossiblyTruncated { last: 7, known: 9, good: 4, .. });
        assert!(expected, "{earlier}");
        assert!(earlier.to_string().contains("Take a checkpoint first"), "{earlier}");
    }
}

#[test]
fn fully_forged_chain_is_detected_by_a_checkpoint() {
    let ca = TestCa::new("node");
    let whole = chain(9, "INC-7");
    let forged = export(&chain(9, "INC-8"));

    verify(&forged, &[]).unwrap();
    let error = verify(&forged, &anchors(&ca, &whole, &[8])).unwrap_err();
    assert!(error.contains("record 8 has another hash than the checkpoint that node 2"), "{error}");

    // More checkpoints narrow down between which records the forgery begins.
    let mut forged_tail = whole.clone();
    forged_tail[4].ticket = Text::name("ticket", "INC-8").unwrap();
    for n in 5..9 {
        forged_tail[n].previous_hash = forged_tail[n - 1].hash();
    }
    let forged_tail = export(&forged_tail);

    verify(&forged_tail, &[]).unwrap();
    let error = verify(&forged_tail, &anchors(&ca, &whole, &[2, 4, 7, 9])).unwrap_err();
    assert!(error.contains("record 7 has another hash"), "{error}");
    assert!(error.ends_with("and after record 4, which is verified"), "{error}");

    // A receipt also reveals the forgery.
    let mut facts = facts(now());
    facts.audit_sequence = 6;
    facts.audit_hash = whole[5].hash();
    let receipt = Anchor::from(&signed(&ca.issue(&CertificateSpec::node(1)), facts));
    assert_eq!(verify(&export(&whole), std::slice::from_ref(&receipt)).unwrap().known_to, 6);
    let error = verify(&forged_tail, &[receipt]).unwrap_err();
    assert!(error.contains("than the receipt of key"), "{error}");
}

#[test]
fn range_export_is_verified_from_the_preceding_record() {
    let ca = TestCa::new("node");
    let chain = chain(9, "INC-7");
    let text = export_range(&chain, 4, 7);

    assert_eq!(verify(&text, &[]).unwrap().records, 4);
    for sequence in [3, 4, 7] {
        assert_eq!(
            verify(&text, &anchors(&ca, &chain, &[sequence])).unwrap().anchors,
            1,
            "{sequence}"
        );
    }

    let error = verify(&text, &anchors(&ca, &chain, &[2])).unwrap_err();
    assert!(error.contains("is about record 2, which comes before record 4"), "{error}");
    let error = verify(&text, &anchors(&ca, &chain, &[5, 8])).unwrap_err();
    assert!(error.contains("records 4 to 7 only") && error.contains("record 8"), "{error}");

    let other = tampered(&text, |lines| {
        lines[0] = with_field(&lines[0], "previous_hash", &json!("11".repeat(32)));
    });
    let error = verify(&other, &[]).unwrap_err();
    assert!(error.contains("audit record 4") && error.contains("previous hash"), "{error}");
}

#[test]
fn export_from_another_cluster_than_the_checkpoint_is_rejected() {
    let ca = TestCa::new("node");
    let chain = chain(3, "INC-7");
    let other = json!(ClusterId::from_bytes([1; 16]).to_string());
    let text = tampered(&export(&chain), |lines| {
        lines[0] = with_field(&lines[0], "cluster_id", &other);
    });

    let error = verify(&text, &anchors(&ca, &chain, &[3])).unwrap_err();
    assert!(error.starts_with("it is from cluster 01010101"), "{error}");
}

#[test]
fn malformed_or_misplaced_export_lines_are_rejected() {
    let text = export(&chain(3, "INC-7"));
    let line = |n: usize| text.lines().nth(n).unwrap().to_owned();
    let cases: [(&str, String); 9] = [
        (
            "line 1: an export must begin with its header",
            tampered(&text, |lines| drop(lines.remove(0))),
        ),
        ("line 3: a second header", tampered(&text, |lines| lines.insert(2, line(0)))),
        ("line 6: something follows", tampered(&text, |lines| lines.push(line(1)))),
        ("line 4: its last record is 2, not 3", tampered(&text, |lines| drop(lines.remove(3)))),
        ("line 1: it is not a well-formed", tampered(&text, |lines| lines[0] = "{".to_owned())),
        ("line 2: it is not a well-formed", tampered(&text, |lines| lines[1].insert(1, ' '))),
        ("line 1: its format is", text.replace("export v1", "export v2")),
        ("line 5: its number of records is 3, not 4", text.replace("\"count\":3", "\"count\":4")),
        ("it is empty", String::new()),
    ];

    for (expected, text) in cases {
        let error = verify(&text, &[]).unwrap_err();
        assert!(error.contains(expected), "{expected}: {error}");
    }

    let first = tampered(&text, |lines| lines[0] = with_field(&lines[0], "first", &json!(0)));
    assert!(verify(&first, &[]).unwrap_err().contains("first, last"));

    let head = json!("11".repeat(32));
    let head = tampered(&text, |lines| lines[0] = with_field(&lines[0], "head_hash", &head));
    assert!(verify(&head, &[]).unwrap_err().contains("its head is"));
}

#[test]
fn endless_line_is_rejected_at_the_size_limit() {
    let text = export(&chain(2, "INC-7"));
    let header = text.lines().next().unwrap().to_owned() + "\n";
    let endless = std::io::Read::chain(header.as_bytes(), std::io::repeat(b'x'));

    let error = verify_export(BufReader::new(endless), &[]).unwrap_err();
    assert_eq!(
        error.to_string(),
        "line 2: it is too large for a line of such a file: it has more than 65536 bytes"
    );
}

#[test]
fn export_interrupted_at_any_byte_resumes_to_the_same_file() {
    let chain = chain(3, "INC-7");
    let text = export(&chain);
    let header = text.find('\n').unwrap() + 1;

    for length in sample((header..=text.len()).rev()) {
        let partial = read_resumable(&text.as_bytes()[..length]).unwrap();
        let mut kept = text.as_bytes()[..usize::try_from(partial.length).unwrap()].to_vec();
        if partial.complete {
            assert_eq!(length, text.len());
        } else {
            let mut writer = ExportWriter::resume(&mut kept, partial);
            while let Some(next) = writer.next() {
                writer.write_record(&message(&chain[usize::try_from(next).unwrap() - 1])).unwrap();
            }
            writer.finish().unwrap();
        }

        assert_eq!(String::from_utf8(kept).unwrap(), text, "{length}");
    }

    // An export that was edited in the meantime is not resumed.
    let edited = text.replacen("INC-7", "INC-8", 1);
    assert!(read_resumable(edited.as_bytes()).unwrap_err().to_string().contains("record 1"));
}

#[test]
fn broken_or_incomplete_chain_is_not_exported() {
    let chain = chain(3, "INC-7");
    let mut writer = ExportWriter::begin(Vec::new(), head(&chain, 1, 3)).unwrap();
    writer.write_record(&message(&chain[0])).unwrap();

    let error = writer.write_record(&message(&chain[2])).unwrap_err();
    assert!(error.to_string().contains("audit record 2 "), "{error}");

    let error = writer.finish().unwrap_err();
    assert_eq!(error.to_string(), "its last record is 1, not 3");

    let mut head = head(&chain, 1, 3);
    head.head_hash = [1; 32];
    let mut writer = ExportWriter::begin(Vec::new(), head).unwrap();
    for record in &chain {
        writer.write_record(&message(record)).unwrap();
    }
    assert!(writer.finish().unwrap_err().to_string().contains("its head is"));
}

#[test]
fn an_erasure_keeps_old_checkpoints_valid_and_blanking_is_not_an_erasure() {
    let ca = TestCa::new("node");
    let mut chain = chain(4, "INC-7");
    let before = anchors(&ca, &chain, &[3]);
    chain[3].action = AuditAction::Erasure;
    chain[3].erased.subjects = vec![2];
    chain[1].erase(PersonalPart::Subject, 4);

    let text = export(&chain);
    assert!(!text.lines().nth(2).unwrap().contains("eve"), "{text}");

    let verified = verify(&text, &before).unwrap();
    assert_eq!((verified.erased, verified.newest_erasure, verified.known_to), (1, 4, 3));
    let range = verify(&export_range(&chain, 1, 3), &before).unwrap();
    assert!(range.newest_erasure > range.end.sequence);

    chain[2].erase(PersonalPart::Subject, 4);
    let blanked = export_range(&chain, 3, 3).lines().nth(1).unwrap().to_owned();
    let error = verify(&tampered(&text, |lines| lines[3] = blanked), &before).unwrap_err();
    assert!(error.contains("audit record 3 ") && error.contains("not an erasure of it"), "{error}");

    let forged = tampered(&text, |lines| lines[2] = with_field(&lines[2], "ticket", &json!("X")));
    assert!(verify(&forged, &before).unwrap_err().contains("marked as erased has content"));
}
