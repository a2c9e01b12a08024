//! `holdfast key verify-receipt`: verifies saved receipts offline.

use std::fs::File;
use std::path::{Path, PathBuf};

use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit, Show, TextOutput, time};
use holdfast_client::evidence::{
    EvidenceError, ReceiptExpectations, SavedReceipt, VerifiedReceipt,
};
use holdfast_client::with_causes;
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::crypto::Authority;
use holdfast_core::domain::{ClusterId, DeviceId, KeyVersion, ProtectorId, Timestamp, VolumeId};
use serde::Serialize;

use crate::Context;
use crate::escrow::ReceiptView;
use crate::values::guid;

/// The receipt to verify, and the values that it must match.
#[derive(Debug, clap::Args)]
pub struct VerifyArgs {
    /// Receipt file
    file: PathBuf,
    /// Require this cluster id
    #[arg(long, value_name = "UUID", value_parser = guid::<ClusterId>)]
    cluster: Option<ClusterId>,
    /// Require this device id
    #[arg(long, value_name = "UUID", value_parser = guid::<DeviceId>)]
    device: Option<DeviceId>,
    /// Require this volume id
    #[arg(long, value_name = "UUID", value_parser = guid::<VolumeId>)]
    volume: Option<VolumeId>,
    /// Require this key id
    #[arg(long, value_name = "UUID", value_parser = guid::<ProtectorId>)]
    protector: Option<ProtectorId>,
    /// Require this key version
    #[arg(long)]
    key_version: Option<u32>,
    /// Require this SHA-256 of the encrypted key (64 hexadecimal digits)
    ///
    /// `holdfast key escrow -o json` prints the digest.
    #[arg(long, value_name = "HEX", value_parser = parse_digest)]
    sealed_digest: Option<[u8; 32]>,
    /// Require the receipt to match exactly this escrow request
    ///
    /// The file holds the encoded EscrowRecoveryKeyRequest that an agent keeps until it has the
    /// receipt.
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = ["device", "volume", "protector", "key_version", "sealed_digest"]
    )]
    sealed_key: Option<PathBuf>,
}

pub(crate) fn run(context: &Context, args: &VerifyArgs) -> CommandResult {
    let ca = pinned_ca(context)?;
    let expected = match &args.sealed_key {
        Some(path) => ReceiptExpectations::of_request(open(path)?)
            .map_err(|error| failed(path, "nothing is verified", &error))?,
        None => ReceiptExpectations {
            cluster: None,
            device: args.device,
            volume: args.volume,
            protector: args.protector,
            version: args.key_version.map(KeyVersion::new),
            sealed_digest: args.sealed_digest,
        },
    };
    let expected = ReceiptExpectations { cluster: args.cluster, ..expected };

    let now = SystemClock.now();
    let verified = read_receipt(&args.file, ca, &expected, now)?;
    context.printer.print(&VerifiedView::new(&verified, now))?;
    Ok(Exit::Ok)
}

/// Reads a saved escrow receipt from `path`, and verifies it against `ca` and the expected values.
pub fn read_receipt(
    path: &Path,
    ca: Authority,
    expected: &ReceiptExpectations,
    now: Timestamp,
) -> Result<VerifiedReceipt, CliError> {
    SavedReceipt::read(open(path)?)
        .and_then(|saved| saved.verify(ca, expected, now))
        .map_err(|error| failed(path, "the receipt doesn't verify", &error))
}

/// Loads the node CA from `--cacert`, which is the trust anchor of all offline verification.
pub fn pinned_ca(context: &Context) -> Result<Authority, CliError> {
    let path = context
        .connection
        .cacert
        .as_deref()
        .ok_or_else(|| context.connection.missing("--cacert", "HOLDFAST_CACERT"))?;
    Authority::from_pem_file("node", path).map_err(|error| CliError::usage(with_causes(&error)))
}

/// Opens a file that was named on the command line.
pub fn open(path: &Path) -> Result<File, CliError> {
    let path_error = |error| CliError::usage(format!("{}: {error}", path.display()));
    let file = File::open(path).map_err(path_error)?;
    if file.metadata().map_err(path_error)?.is_dir() {
        return Err(CliError::usage(format!("{} is a directory", path.display())));
    }

    Ok(file)
}

/// Builds the CLI error for a failed check of a receipt, checkpoint or audit export, from a
/// verdict, the file's path and the cause.
pub fn failed(path: &Path, verdict: &str, error: &EvidenceError) -> CliError {
    CliError::failed(format!("{verdict}: {}: {}", path.display(), with_causes(error)))
}

fn parse_digest(text: &str) -> Result<[u8; 32], String> {
    let mut bytes = [0; 32];
    hex::decode_to_slice(text, &mut bytes)
        .map_err(|_| "must have 64 hexadecimal digits".to_owned())?;
    Ok(bytes)
}

/// The result of successfully verifying a receipt.
#[derive(Serialize)]
struct VerifiedView {
    #[serde(flatten)]
    receipt: ReceiptView,
    signer: String,
    certificate_serial: String,
    certificate_not_before_ms: u64,
    certificate_not_after_ms: u64,
    certificate_expired_since: bool,
}

impl VerifiedView {
    fn new(verified: &VerifiedReceipt, now: Timestamp) -> Self {
        let signer = &verified.signer;
        Self {
            receipt: ReceiptView::from(&verified.receipt),
            signer: signer.uri.clone(),
            certificate_serial: signer.serial.clone(),
            certificate_not_before_ms: signer.not_before.as_millis(),
            certificate_not_after_ms: signer.not_after.as_millis(),
            certificate_expired_since: signer.not_after < now,
        }
    }
}

impl Show for VerifiedView {
    fn text_output(&self) -> TextOutput {
        let until = time(self.certificate_not_after_ms);
        let expired = if self.certificate_expired_since { ", expired since" } else { "" };
        let valid = format!("{} to {until}{expired}", time(self.certificate_not_before_ms));

        TextOutput::new().line("receipt verified").key_values([
            ("cluster", self.receipt.cluster_id.clone()),
            ("device", self.receipt.device_id.clone()),
            ("volume", self.receipt.volume_id.clone()),
            ("key id", self.receipt.protector_id.clone()),
            ("version", self.receipt.version.to_string()),
            ("sealed digest", self.receipt.sealed_digest.clone()),
            ("escrowed", time(self.receipt.escrowed_at_ms)),
            ("audit record", self.receipt.audit_sequence.to_string()),
            ("signed by", self.signer.clone()),
            ("certificate", valid),
        ])
    }
}
