//! Saves signed checkpoints of the audit log, and verifies an export against them offline.

use std::io::BufReader;
use std::path::{Path, PathBuf};

use holdfast_client::Client;
use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit, Show, TextOutput, time};
use holdfast_client::evidence::{
    Anchor, Checkpoint, EvidenceError, ReceiptExpectations, VerifiedExport, verify_export,
};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::AuditPosition;
use serde::Serialize;

use crate::Context;
use crate::escrow::receipt::{failed, open, pinned_ca, read_receipt};
use crate::out_file::OutFile;

/// Arguments of `holdfast audit verify`.
#[derive(Debug, clap::Args)]
pub struct VerifyArgs {
    /// File from `audit export` to verify offline
    ///
    /// Without a file, the audit log on the servers is verified.
    #[arg(value_name = "FILE")]
    pub(super) file: Option<PathBuf>,
    /// File of signed checkpoints that the chain must contain (repeatable)
    ///
    /// The file holds one checkpoint per line.
    #[arg(long, value_name = "FILE", requires = "file")]
    checkpoint: Vec<PathBuf>,
    /// Receipt whose audit record the chain must contain (repeatable)
    #[arg(long, value_name = "FILE", requires = "file")]
    receipt: Vec<PathBuf>,
    /// Require the chain to contain a record with this number and hash
    ///
    /// Take both from a receipt or from an earlier `holdfast audit head`.
    #[arg(long, value_name = "NUMBER:HASH")]
    pub(super) known: Option<String>,
}

/// Fetches a signed checkpoint of the audit log and writes it to the new file `out`.
pub(super) async fn save_checkpoint(
    context: &Context,
    client: &Client,
    out: &Path,
    stale: bool,
) -> CommandResult {
    let file = OutFile::create(out)?;
    let checkpoint = client.audit_checkpoint(stale).await?;

    let line = checkpoint
        .to_line()
        .map_err(|error| CliError::failed(format!("serialising JSON: {error}")))?;
    file.write(line.as_bytes())?;

    context.printer.print(&CheckpointView::from(&checkpoint))?;
    Ok(Exit::Ok)
}

/// Verifies an audit export offline against all given checkpoints, receipts and known records.
pub(super) fn verify(
    context: &Context,
    path: &Path,
    args: &VerifyArgs,
    known: Option<AuditPosition>,
) -> CommandResult {
    let now = SystemClock.now();
    let mut anchors = Vec::new();
    if !args.checkpoint.is_empty() || !args.receipt.is_empty() {
        let ca = pinned_ca(context)?;
        for path in &args.checkpoint {
            let checkpoints = Checkpoint::read_all(BufReader::new(open(path)?), &ca, now)
                .map_err(|error| failed(path, "the checkpoint doesn't verify", &error))?;
            anchors.extend(checkpoints.iter().map(Anchor::from));
        }

        for path in &args.receipt {
            let expected = ReceiptExpectations::default();
            let verified = read_receipt(path, ca.clone(), &expected, now)?;
            anchors.push(Anchor::from(&verified.receipt));
        }
    }

    if let Some(position) = known {
        let source = "--known".to_owned();
        anchors.push(Anchor { position, cluster: None, time: None, source });
    }

    let verified =
        verify_export(BufReader::new(open(path)?), &anchors).map_err(|error| match error {
            // These errors are not evidence of tampering, but they do not rule it out either.
            EvidenceError::PossiblyTruncated { .. } | EvidenceError::PartialExport { .. } => {
                let message =
                    format!("the audit export may be incomplete: {}: {error}", path.display());
                CliError::new(Exit::Partial, message).with_reason("EXPORT_ENDS_EARLIER")
            }
            error => failed(path, "the audit export doesn't verify", &error),
        })?;

    if verified.newest_erasure > verified.end.sequence {
        let message = format!(
            "the hash chain of {} is intact, but it ends at record {}, and some of its {} erased \
             records name an erasure up to record {}: the file does not show that they were erased \
             rather than blanked. Verify the audit log on the servers, or an export that reaches \
             that record",
            path.display(),
            verified.end.sequence,
            verified.erased,
            verified.newest_erasure
        );
        return Err(CliError::new(Exit::Partial, message).with_reason("ERASURE_NOT_IN_EXPORT"));
    }

    context.printer.print(&FileView::from(&verified))?;
    Ok(Exit::Ok)
}

/// Output of `holdfast audit checkpoint`.
#[derive(Debug, Serialize)]
struct CheckpointView {
    cluster_id: String,
    sequence: u64,
    hash: String,
    index: u64,
    time_ms: u64,
    signed_by_node: u64,
}

impl From<&Checkpoint> for CheckpointView {
    fn from(checkpoint: &Checkpoint) -> Self {
        let fields = &checkpoint.fields;
        Self {
            cluster_id: checkpoint.cluster.to_string(),
            sequence: fields.head.sequence,
            hash: hex::encode(fields.head.hash),
            index: fields.index,
            time_ms: fields.time.as_millis(),
            signed_by_node: checkpoint.node.get(),
        }
    }
}

impl Show for CheckpointView {
    fn text_output(&self) -> TextOutput {
        TextOutput::new().key_values([
            ("record", self.sequence.to_string()),
            ("hash", self.hash.clone()),
            ("log index", self.index.to_string()),
            ("time", time(self.time_ms)),
            ("checkpoint", format!("verified, signed by node {}", self.signed_by_node)),
        ])
    }
}

/// Output of `holdfast audit verify` after an exported file has been verified.
#[derive(Debug, Serialize)]
struct FileView {
    verified: bool,
    cluster_id: String,
    first: u64,
    last: u64,
    records: u64,
    head_hash: String,
    anchors: u64,
    known_to: u64,
    erased: u64,
    /// Whether a checkpoint, receipt or known hash confirms the record of every erasure.
    erasures_confirmed: bool,
}

impl From<&VerifiedExport> for FileView {
    fn from(export: &VerifiedExport) -> Self {
        Self {
            verified: true,
            cluster_id: export.head.cluster_id.to_string(),
            first: export.head.first,
            last: export.end.sequence,
            records: export.records,
            head_hash: hex::encode(export.end.hash),
            anchors: export.anchors,
            known_to: export.known_to,
            erased: export.erased,
            erasures_confirmed: export.newest_erasure <= export.known_to,
        }
    }
}

impl Show for FileView {
    fn text_output(&self) -> TextOutput {
        let Self { first, last, records, head_hash, anchors, known_to, .. } = self;
        let summary =
            format!("audit log verified: {records} records, {first} to {last}, head {head_hash}");
        let coverage = if *anchors == 0 {
            "only the hash chain was checked, so truncation or a complete forgery cannot be ruled \
                     out: give --checkpoint"
                .to_owned()
        } else if known_to == last {
            format!(
                "all records are confirmed by checkpoints, receipts or known hashes ({anchors} \
                         checked)"
            )
        } else {
            format!(
                "records up to {known_to} are confirmed by checkpoints, receipts or known hashes; \
                         for the rest only the hash chain was checked"
            )
        };

        let output = TextOutput::new().line(summary).line(coverage);
        match (self.erased, self.erasures_confirmed) {
            (0, _) => output,
            (erased, true) => output.line(format!(
                "{erased} records are erased, as confirmed erasure records list them"
            )),
            (erased, false) => output.line(format!(
                "{erased} records are erased, but no checkpoint confirms the erasure records, \
                 which may be forged: give a --checkpoint from after the erasure"
            )),
        }
    }
}
