//! `holdfast audit`: reads the audit log and verifies its hash chain locally.

mod evidence;
mod export;
mod times;

use std::path::PathBuf;

use holdfast_proto::v1;
use serde::Serialize;

use self::evidence::VerifyArgs;
use self::export::ExportArgs;
pub(crate) use self::times::TimeArgs;
use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit, Show, TextOutput, dash, time};
use holdfast_client::views::user_text;
use holdfast_client::{AuditFilter, ChainVerifier, Client};
use holdfast_core::domain::{AuditAction, ProtectorId, host_name_matches};

use crate::Context;
use crate::named::{self, NamedDevice};
use crate::values::guid;

/// Subcommands of `holdfast audit`.
#[derive(Debug, clap::Subcommand)]
pub enum AuditCommand {
    /// List audit records
    ///
    /// A record is listed only if it matches all given filters.
    ///
    /// Example: `holdfast audit list --action disclose --since 2026-11-01`
    List(ListArgs),
    /// Show the sequence number and hash of the newest audit record
    Head {
        /// Read the contacted server's local state, which may be out of date
        #[arg(long)]
        stale: bool,
    },
    /// Verify the hash chain of the audit log or of an exported file
    ///
    /// The verification runs on this machine. It can also check that the chain contains a record
    /// that you know from another source.
    ///
    /// Example: `holdfast audit verify audit.jsonl --checkpoint checkpoint.json`
    Verify(VerifyArgs),
    /// Export the audit log to a file that can be verified offline
    ///
    /// Example: `holdfast audit export --out audit.jsonl`
    Export(ExportArgs),
    /// Save a signed checkpoint of the audit log
    ///
    /// The checkpoint is the signed head of the hash chain. Store it outside the servers: it later
    /// proves whether the audit log has been rewritten or truncated.
    Checkpoint {
        /// Output file (must not exist)
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
        /// Read the contacted server's local state, which may be out of date
        #[arg(long)]
        stale: bool,
    },
}

/// Arguments of `holdfast audit list`.
#[derive(Debug, clap::Args)]
pub struct ListArgs {
    /// Start at this sequence number
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// End at this sequence number (inclusive); 0 means the newest record
    #[arg(long, default_value_t = 0)]
    to: u64,
    /// Filter by actor, such as operator/alice or agent/PC-123
    #[arg(long, default_value = "")]
    actor: String,
    /// Filter by action
    #[arg(long, value_parser = clap::builder::PossibleValuesParser::new(AuditAction::ALL.map(AuditAction::as_str)))]
    action: Option<String>,
    /// Filter by device id or host name
    #[arg(long, value_name = "DEVICE", value_parser = named::device)]
    device: Option<NamedDevice>,
    /// Filter by key id
    #[arg(long, value_name = "UUID", value_parser = guid::<ProtectorId>)]
    protector: Option<ProtectorId>,
    #[command(flatten)]
    times: TimeArgs,
    /// Read the contacted server's local state, which may be out of date
    #[arg(long)]
    stale: bool,
}

pub async fn run(context: &Context, command: AuditCommand) -> CommandResult {
    if let AuditCommand::Verify(args) = &command
        && let Some(path) = &args.file
    {
        return evidence::verify(context, path, args, known(args)?);
    }
    let client = context.connection.client()?;
    match command {
        AuditCommand::List(args) => {
            let records = list(&client, args).await?;
            context.printer.print(&RecordsView { records })?;
        }
        AuditCommand::Head { stale } => {
            let answer = client.audit_head(stale).await?;
            let head = answer.head.unwrap_or_default();
            context.printer.print(&HeadView {
                sequence: head.sequence,
                hash: hex::encode(&head.hash),
                applied_index: answer.applied_index,
            })?;
        }
        AuditCommand::Verify(args) => {
            context.printer.print(&verify(&client, known(&args)?).await?)?;
        }
        AuditCommand::Export(args) => return export::export(context, &client, &args).await,
        AuditCommand::Checkpoint { out, stale } => {
            return evidence::checkpoint(context, &client, &out, stale).await;
        }
    }
    Ok(Exit::Ok)
}

async fn list(client: &Client, args: ListArgs) -> Result<Vec<RecordView>, CliError> {
    let [since_ms, until_ms] = args.times.millis();
    // An auditor may lack permission to list devices, so a host name is matched against the host
    // names that are returned with the records.
    let (device, host_name) = match args.device {
        Some(NamedDevice::Id(id)) => (id.to_string(), None),
        Some(NamedDevice::HostName(name)) => (String::new(), Some(name)),
        None => (String::new(), None),
    };
    let filter = AuditFilter {
        first: args.from,
        last: args.to,
        actor: args.actor,
        action: args.action.unwrap_or_default(),
        device,
        protector: args.protector.map(|id| id.to_string()).unwrap_or_default(),
        since_ms,
        until_ms,
        stale: args.stale,
        host_names: true,
    };
    let mut listing = client.audit_records(&filter);
    let mut records = Vec::new();
    while let Some(page) = listing.next().await? {
        records.extend(page.into_iter().map(RecordView::from));
    }
    for record in &mut records {
        let name = listing.host_names().get(&record.device_id);
        record.host_name = name.cloned().unwrap_or_default();
    }
    if let Some(wanted) = host_name {
        records.retain(|record| host_name_matches(&record.host_name, &wanted));
    }
    Ok(records)
}

fn known(args: &VerifyArgs) -> Result<Option<(u64, [u8; 32])>, CliError> {
    args.known.as_deref().map(parse_known).transpose()
}

fn parse_known(text: &str) -> Result<(u64, [u8; 32]), CliError> {
    let bad = || CliError::usage("--known must be NUMBER:HASH with 64 hexadecimal digits");
    let (number, hash) = text.split_once(':').ok_or_else(bad)?;
    let mut bytes = [0; 32];
    hex::decode_to_slice(hash, &mut bytes).map_err(|_| bad())?;
    Ok((number.parse().map_err(|_| bad())?, bytes))
}

/// Streams all audit records and verifies the hash chain, which must contain the record `known`
/// (sequence number and hash).
pub(crate) async fn verify(
    client: &Client,
    known: Option<(u64, [u8; 32])>,
) -> Result<VerifiedView, CliError> {
    let mut listing = client.audit_records(&AuditFilter::default());
    let mut chain = ChainVerifier::new();
    while let Some(page) = listing.next().await? {
        for record in &page {
            chain.verify_next(record)?;
            if let Some((number, hash)) = known
                && number == record.sequence
                && chain.head().hash != hash
            {
                return Err(CliError::failed(format!(
                    "record {number} does not have the hash given with --known"
                )));
            }
        }
    }
    let head = listing.head().cloned().unwrap_or_default();
    let end = chain.finish(&head)?;
    if let Some((number, _)) = known
        && number > end.sequence
    {
        let what =
            format!("record {number} is missing: the audit log ends at record {}", end.sequence);
        return Err(CliError::failed(what));
    }
    Ok(VerifiedView { verified: true, records: end.sequence, head_hash: hex::encode(end.hash) })
}

/// Output of `holdfast audit head`.
#[derive(Debug, Serialize)]
struct HeadView {
    sequence: u64,
    hash: String,
    applied_index: u64,
}

impl Show for HeadView {
    fn text_output(&self) -> TextOutput {
        TextOutput::new().key_values([
            ("record", self.sequence.to_string()),
            ("hash", self.hash.clone()),
            ("log index", self.applied_index.to_string()),
        ])
    }
}

/// Output of `holdfast audit verify` after the hash chain on the servers has been verified.
#[derive(Debug, Serialize)]
pub struct VerifiedView {
    verified: bool,
    pub(crate) records: u64,
    pub(crate) head_hash: String,
}

impl Show for VerifiedView {
    fn text_output(&self) -> TextOutput {
        TextOutput::new()
            .line(format!("audit log verified: {} records, head {}", self.records, self.head_hash))
    }
}

/// One audit record as printed by `holdfast audit list`.
#[derive(Debug, Serialize)]
pub struct RecordView {
    sequence: u64,
    time_ms: u64,
    actor: String,
    action: String,
    outcome: String,
    request_id: String,
    device_id: String,
    /// The host name that the device currently reports; empty if unknown. It is not part of the
    /// audit record.
    host_name: String,
    volume_id: String,
    protector_id: String,
    version: u32,
    reason_code: String,
    reason_text: String,
    user: String,
    ticket: String,
    detail: String,
    count: u64,
    index: u64,
    previous_hash: String,
    hash: String,
}

impl From<v1::AuditRecord> for RecordView {
    fn from(record: v1::AuditRecord) -> Self {
        let reason = record.reason.unwrap_or_default();
        Self {
            user: record.user.as_ref().map(user_text).unwrap_or_default(),
            index: record.position.map_or(0, |position| position.index),
            previous_hash: hex::encode(&record.previous_hash),
            hash: hex::encode(&record.hash),
            reason_code: reason.code,
            reason_text: reason.text,
            sequence: record.sequence,
            time_ms: record.time_ms,
            actor: record.actor,
            action: record.action,
            outcome: record.outcome,
            request_id: record.request_id,
            device_id: record.device_id,
            host_name: String::new(),
            volume_id: record.volume_id,
            protector_id: record.protector_id,
            version: record.version,
            ticket: record.ticket,
            detail: record.detail,
            count: record.count,
        }
    }
}

impl RecordView {
    /// Returns a one-line summary of the audit record's subject and details, for the listing.
    fn summary(&self) -> String {
        let mut parts = Vec::new();
        if !self.protector_id.is_empty() {
            parts.push(format!("key {}", self.protector_id.get(..8).unwrap_or_default()));
        }
        if !self.host_name.is_empty() {
            parts.push(format!("device {}", self.host_name));
        } else if self.protector_id.is_empty() && !self.device_id.is_empty() {
            parts.push(format!("device {}", self.device_id));
        }
        if self.protector_id.is_empty() && !self.volume_id.is_empty() {
            parts.push(format!("volume {}", self.volume_id));
        }
        if !self.user.is_empty() {
            parts.push(format!("for {}", self.user));
        }
        if !self.reason_code.is_empty() {
            parts.push(self.reason_code.clone());
        }
        if !self.reason_text.is_empty() {
            parts.push(format!("{:?}", self.reason_text));
        }
        if !self.ticket.is_empty() {
            parts.push(format!("ticket {}", self.ticket));
        }
        if !self.detail.is_empty() {
            parts.push(self.detail.clone());
        }
        if self.count > 1 {
            parts.push(format!("{} times", self.count));
        }
        parts.join(", ")
    }
}

/// Output of `holdfast audit list`.
#[derive(Debug, Serialize)]
pub struct RecordsView {
    pub records: Vec<RecordView>,
}

impl Show for RecordsView {
    fn text_output(&self) -> TextOutput {
        let rows = self.records.iter().map(|record| {
            [
                record.sequence.to_string(),
                time(record.time_ms),
                record.actor.clone(),
                record.action.clone(),
                record.outcome.clone(),
                dash(&record.summary()),
                record.hash.get(..12).unwrap_or_default().to_owned(),
            ]
        });
        TextOutput::new().table(["#", "time", "who", "what", "outcome", "about", "hash"], rows)
    }
}
