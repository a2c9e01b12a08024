//! Determines what a backup lacks, as far as externally stored receipts, checkpoints and audit
//! records show it.

use std::io::BufReader;
use std::path::PathBuf;

use holdfast_cli::escrow::receipt::{failed, open, read_receipt};
use holdfast_client::console::{CliError, TextOutput, time};
use holdfast_client::evidence::{Checkpoint, ReceiptExpectations};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::crypto::Authority;
use holdfast_core::domain::ClusterId;
use holdfast_state::{StateMeta, Store, query};
use serde::Serialize;

use crate::lost_changes::LostChanges;

/// Checkpoints, receipts and audit records that were stored outside the cluster.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct EvidenceArgs {
    /// Saved audit checkpoints; reports how many records the backup lacks
    #[arg(long, value_name = "FILE")]
    checkpoints: Option<PathBuf>,
    /// Saved receipt; reports whether the backup lacks its key (repeatable)
    #[arg(long = "receipt", value_name = "FILE")]
    receipts: Vec<PathBuf>,
    /// Audit export or feed file; lists the changes that a restore undoes (repeatable)
    #[arg(long = "audit-file", value_name = "FILE")]
    audit_files: Vec<PathBuf>,
}

/// The audit records and keys that a backup lacks, as far as saved checkpoints and receipts prove
/// it.
#[derive(Serialize)]
pub(crate) struct Missing {
    /// Number of audit records that the newest checkpoint covers but the backup lacks; `None` if no
    /// checkpoints were given.
    audit_records: Option<u64>,
    /// When the newest checkpoint was signed, in milliseconds since the Unix epoch; 0 if none was
    /// given.
    checkpoint_ms: u64,
    /// Keys that have a receipt but are not in the backup, formatted as `KEY_ID version N`.
    keys: Vec<String>,
    receipts: usize,
    /// The changes that the audit files have and the backup lacks; `None` if none was given.
    pub(crate) changes: Option<LostChanges>,
}

impl EvidenceArgs {
    /// Returns arguments that name only audit exports or feed files.
    pub(crate) fn of_audit_files(audit_files: Vec<PathBuf>) -> Self {
        Self { audit_files, ..Self::default() }
    }

    /// Verifies the given checkpoints and receipts, and returns the audit records, keys and changes
    /// that the restored state lacks. `node_ca` is called only for checkpoints and receipts.
    pub(crate) fn check_against(
        &self,
        state: &impl Store,
        cluster: ClusterId,
        node_ca: impl Fn() -> Result<Authority, CliError>,
    ) -> Result<Missing, CliError> {
        let unreadable_state_error =
            |error: holdfast_state::StoreError| CliError::failed(error.to_string());
        let now = SystemClock.now();
        let mut missing = Missing {
            audit_records: None,
            checkpoint_ms: 0,
            keys: Vec::new(),
            receipts: self.receipts.len(),
            changes: LostChanges::find(state, cluster, &self.audit_files)?,
        };

        if let Some(path) = &self.checkpoints {
            let checkpoints =
                Checkpoint::read_all(BufReader::new(open(path)?), &node_ca()?, now)
                    .map_err(|error| failed(path, "a checkpoint doesn't verify", &error))?;
            let newest = checkpoints
                .iter()
                .filter(|checkpoint| checkpoint.cluster == cluster)
                .max_by_key(|checkpoint| checkpoint.fields.head.sequence)
                .ok_or_else(|| {
                    CliError::usage(format!("{}: contains none for this cluster", path.display()))
                })?;

            let last = StateMeta::load(state).map_err(unreadable_state_error)?.audit.sequence;
            missing.audit_records = Some(newest.fields.head.sequence.saturating_sub(last));
            missing.checkpoint_ms = newest.fields.time.as_millis();
        }

        let expected = ReceiptExpectations {
            cluster: Some(cluster),
            device: None,
            volume: None,
            protector: None,
            version: None,
            sealed_digest: None,
        };
        for path in &self.receipts {
            let facts = read_receipt(path, node_ca()?, &expected, now)?.receipt.fields;
            if query::key(state, facts.protector, facts.version)
                .map_err(unreadable_state_error)?
                .is_none()
            {
                missing.keys.push(format!("{} version {}", facts.protector, facts.version));
            }
        }

        Ok(missing)
    }
}

impl Missing {
    /// Appends lines about what the backup lacks to the text output.
    pub(crate) fn add_to(&self, output: TextOutput) -> TextOutput {
        let output = match self.audit_records {
            None => output,
            Some(0) => output.line("It has all audit records that the checkpoints cover."),
            Some(records) => output.line(format!(
                "It lacks {records} records of the audit log that were signed by {}.",
                time(self.checkpoint_ms)
            )),
        };

        let output = match (self.receipts, self.keys.len()) {
            (0, _) => output,
            (receipts, 0) => output.line(format!("It has the keys of all {receipts} receipts.")),
            (receipts, missing) => {
                output.line(format!("It lacks {missing} keys of {receipts} receipts:"))
            }
        };
        let output = output.lines(self.keys.iter().map(|key| format!("  {key}")));

        match &self.changes {
            Some(changes) => changes.add_to(output),
            None => output,
        }
    }
}
