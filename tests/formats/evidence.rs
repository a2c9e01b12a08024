//! Tests that evidence files generated here are verified by a program that was written from the
//! format documentation alone.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use holdfast_client::evidence::{Checkpoint, ExportHead, ExportWriter};
use holdfast_client::{Receipt, encode_record};
use holdfast_core::crypto::{CheckpointFields, NodeSigner, ReceiptFields};
use holdfast_core::domain::{
    Actor, AuditAction, AuditDetails, AuditOutcome, AuditRecord, CallerKind, ClusterId, Commitment,
    Detail, DetailKind, DeviceId, ErasedParts, KeyVersion, NodeId, PersonalPart, ProtectorId,
    Reason, RequestId, Salt, Text, Timestamp, User, VolumeId,
};
use holdfast_core::tls::Identity;
use holdfast_proto::v1;

use crate::{require, write};

struct Files {
    dir: tempfile::TempDir,
    cluster: ClusterId,
    signer: NodeSigner,
}

impl Files {
    /// Creates a node CA and a certificate for node 2 that is valid from five minutes ago.
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let run = |args: &[&str]| {
            let output = Command::new(crate::programs::holdfast()).args(args).output().unwrap();
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        };
        let pki = path("pki").display().to_string();
        let out = dir.path().display().to_string();
        run(&["cert", "init-pki", "--no-ca-passphrase", "--dir", &pki]);
        let node = ["cert", "issue", "node", "--dir", &pki, "--id", "2", "--host", "localhost"];
        run(&[&node[..], &["--out", &out]].concat());
        let identity = Identity::load(&path("node-2.pem"), &path("node-2.key")).unwrap();
        let uri = identity.leaf().uri.clone();
        let cluster: ClusterId = uri["spiffe://".len()..][..36].parse().unwrap();
        let signer = identity.node_signer(cluster, NodeId::new(2)).unwrap();
        Self { dir, cluster, signer }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn receipt(&self, chain: &[AuditRecord], at: Timestamp) -> String {
        let head = chain[1].head();
        let facts = ReceiptFields {
            device: DeviceId::from_bytes([1; 16]),
            volume: VolumeId::from_bytes([2; 16]),
            protector: ProtectorId::from_bytes([3; 16]),
            version: KeyVersion::new(7),
            sealed_digest: [0xd1; 32],
            term: 3,
            index: 258,
            audit_sequence: head.sequence,
            audit_hash: head.hash,
            escrowed_at: at,
        };
        let message = v1::Receipt {
            signature: self
                .signer
                .sign_receipts(&[facts, ReceiptFields { index: 0, ..facts }])
                .unwrap()
                .remove(0),
            signer_chain: self.signer.chain().to_vec(),
            ..v1::Receipt::default()
        };
        let receipt =
            Receipt { cluster: self.cluster, fields: facts, node: NodeId::new(2), message };
        receipt.to_file().unwrap()
    }

    fn checkpoint(&self, chain: &[AuditRecord], time: Timestamp) -> String {
        let facts =
            CheckpointFields { head: chain.last().unwrap().head(), term: 3, index: 300, time };
        let checkpoint = Checkpoint {
            cluster: self.cluster,
            fields: facts,
            node: NodeId::new(2),
            signature: self.signer.sign_checkpoint(&facts).unwrap(),
            signer_chain: self.signer.chain().to_vec(),
        };
        checkpoint.to_line().unwrap()
    }

    fn export(&self, chain: &[AuditRecord]) -> String {
        let head = ExportHead::new(self.cluster, chain.last().unwrap().head(), 9);
        let mut writer = ExportWriter::begin(Vec::new(), head).unwrap();
        for record in chain {
            writer.write_record(&encode_record(record)).unwrap();
        }
        String::from_utf8(writer.finish().unwrap().out).unwrap()
    }

    fn verify(&self) -> Output {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats/evidence.py");
        let mut command = Command::new(require::python_with("cryptography"));
        command.arg(script).arg(self.path("pki/node-ca.pem"));
        for name in ["receipt", "checkpoint", "export"] {
            command.arg(self.path(name));
        }
        command.output().unwrap()
    }
}

/// Returns a chain of four audit records: one with only the mandatory fields, one with every
/// field, one that is erased, and the record of that erasure.
fn chain() -> Vec<AuditRecord> {
    let bare = AuditRecord {
        actor_name: Default::default(),
        caller_kind: CallerKind::Node,
        host_name: Text::default(),
        caller: Commitment::Salted(Salt([1; 16])),
        subject: Commitment::Salted(Salt([2; 16])),
        erased: ErasedParts::default(),
        address: None,
        sequence: 1,
        time: Timestamp::from_millis(1_795_392_000_123),
        log_term: 1,
        log_index: 3,
        count: 1,
        actor: Some(Actor::Node(NodeId::new(2))),
        action: AuditAction::Refuse,
        outcome: AuditOutcome::from("ROLE_MISSING"),
        request_id: Some(RequestId::from_bytes([9; 16])),
        device: None,
        volume: None,
        protector: None,
        version: KeyVersion::NONE,
        reason: None,
        user: None,
        ticket: Text::default(),
        details: AuditDetails::default(),
        previous_hash: [0; 32],
    };
    let full = AuditRecord {
        sequence: 2,
        // The details include `clock_set_back`, which permits an earlier time.
        time: Timestamp::from_millis(bare.time.as_millis() - 1),
        actor_name: Text::name("actor_name", "Hugo Müller (hugo)").unwrap(),
        log_index: 5,
        host_name: Text::name("host_name", "PC-7").unwrap(),
        device: Some(DeviceId::from_bytes([1; 16])),
        volume: Some(VolumeId::from_bytes([2; 16])),
        protector: Some(ProtectorId::from_bytes([3; 16])),
        version: KeyVersion::new(7),
        reason: Some(Reason::new("OTHER", "sagte \"müde\" \\ und ging").unwrap()),
        user: Some(User::new("CORP", "eve").unwrap()),
        ticket: Text::name("ticket", "INC-7").unwrap(),
        details: every_detail(),
        address: Some("2001:db8::7".parse().unwrap()),
        previous_hash: bare.hash(),
        ..bare.clone()
    };
    let mut erased = AuditRecord { sequence: 3, previous_hash: full.hash(), ..full.clone() };
    let last = AuditRecord {
        sequence: 4,
        action: AuditAction::Erasure,
        erased: ErasedParts { callers: vec![3], subjects: vec![3] },
        previous_hash: erased.hash(),
        ..bare.clone()
    };
    for part in PersonalPart::ALL {
        erased.erase(part, 4);
    }
    vec![bare, full, erased, last]
}

/// Returns details with every name of the catalogue, so that the verifier must classify them all.
fn every_detail() -> AuditDetails {
    Detail::ALL.iter().fold(AuditDetails::default(), |details, detail| {
        let value = match detail.kind() {
            DetailKind::Number => "7",
            DetailKind::Flag => "true",
            DetailKind::Code => "restore",
            DetailKind::Login => "operator/ada",
            DetailKind::Operator => "ada",
            DetailKind::Name | DetailKind::Text => "\u{1f511} \u{2028}",
        };
        details.with_all(*detail, vec![value; if detail.is_list() { 2 } else { 1 }])
    })
}

#[test]
fn independent_verifier_agrees_on_receipts_checkpoints_and_exports() {
    let files = Files::new();
    let chain = chain();
    let now = holdfast_core::clock::Clock::now(&holdfast_core::clock::SystemClock);
    let long_ago = Timestamp::from_millis(now.as_millis() - 86_400_000);
    let good = [
        ("receipt", files.receipt(&chain, long_ago)),
        ("checkpoint", files.checkpoint(&chain, now)),
        ("export", files.export(&chain)),
    ];
    for (name, text) in &good {
        write(&files.path(name), text);
    }
    let ran = files.verify();
    assert_eq!(String::from_utf8_lossy(&ran.stderr), "");
    assert_eq!(String::from_utf8_lossy(&ran.stdout).trim(), "all of it holds; erased records: 1");
    // As a control, the verifier rejects tampered files.
    let bad = [
        ("receipt", "\"version\": 7", "\"version\": 8", "the signature is wrong"),
        ("receipt", "\"node_id\": 2", "\"node_id\": 3", "signed by"),
        ("checkpoint", "\"term\":3", "\"term\":4", "the signature is wrong"),
        ("export", "\"clock_set_back\":true,", "", "record 2 is older"),
        ("export", "INC-7", "INC-8", "record 2 has not its hash"),
        ("export", "\"count\":4", "\"count\":5", "another end"),
        ("export", "\"erased_by\":4", "\"erased_by\":2", "record 3 was blanked"),
        ("export", "\"actor\":\"\"", "\"actor\":\"node/1\"", "record 3 has content"),
    ];
    for (name, from, to, expected) in bad {
        let (_, text) = good.iter().find(|(good, _)| *good == name).unwrap();
        let changed = text.replacen(from, to, 1);
        assert_ne!(changed, *text);
        write(&files.path(name), &changed);
        let stderr = files.verify().stderr;
        let stderr = String::from_utf8_lossy(&stderr).into_owned();
        assert!(stderr.starts_with(expected), "{expected}: {stderr}");
        write(&files.path(name), text);
    }
}
