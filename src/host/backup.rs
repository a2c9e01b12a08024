//! `holdfast backup`: writes the cluster state to a file, and verifies backup files offline.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::Stream;
use holdfast_cli::Context;
use holdfast_cli::operator::read_share;
use holdfast_cli::out_file::refuse_existing;
use holdfast_cli::receipt::pinned_ca;
use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit, Show, TextOutput, time};
use holdfast_client::{IncomingBackup, with_causes};
use holdfast_core::crypto::{Authority, BackupFields, RootKey, Share, StatementVerifier};
use holdfast_core::domain::{ClusterId, NodeId, Timestamp};
use holdfast_core::fs::StdFs;
use holdfast_proto::v1::BackupManifest;
use holdfast_replication::raft::{PendingRestore, RestoreError, RestoreTarget};
use holdfast_replication::storage::backup::BackupReader;
use holdfast_server::backups::{
    BackupLocation, BackupName, ListedBackup, OpenedBackup, open_backup,
};
use holdfast_service::{check_chain, check_keys};
use holdfast_state::{StateMeta, query};
use serde::Serialize;

use crate::missing::{EvidenceArgs, Missing};

/// Interval between progress messages during a backup.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Subcommands of `holdfast backup`, except those for disaster recovery.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up the cluster state to a new file
    ///
    /// The servers stay available during the backup. The recovery keys in a backup cannot be
    /// decrypted without the root key.
    ///
    /// Example: `holdfast backup create --to /var/backups/holdfast`
    Create(CreateArgs),
    /// List the backups in a directory or bucket, and whether they were verified
    List {
        /// Directory, or s3://BUCKET/PREFIX
        #[arg(value_name = "DIR|s3://...")]
        place: String,
    },
    /// Verify a backup offline
    ///
    /// Restores the backup into a temporary directory (TMPDIR), and checks every record, the audit
    /// log's hash chain and the signature.
    ///
    /// Example: `holdfast backup verify nightly.backup --key-file root.key`
    Verify(VerifyArgs),
}

/// Arguments of `holdfast backup create`.
#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// Destination: a new file, a directory, s3://BUCKET/PREFIX, or - for stdout
    ///
    /// In a directory or bucket, the backup gets a file name that contains the time.
    #[arg(long, value_name = "FILE|DIR|s3://...|-")]
    to: PathBuf,
}

/// Arguments of `holdfast backup verify`.
#[derive(Debug, clap::Args)]
pub(crate) struct VerifyArgs {
    /// Backup to verify: a file, or s3://BUCKET/PREFIX/NAME
    file: String,
    /// Root key file, used to test that recovery keys can be decrypted
    ///
    /// A sample of the keys is decrypted. No key is shown.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// File with a key share, instead of --key-file (repeat for each share)
    #[arg(long = "share-file", value_name = "FILE", conflicts_with = "key_file")]
    share_files: Vec<PathBuf>,
    #[command(flatten)]
    evidence: EvidenceArgs,
}

pub(crate) async fn run(context: &Context, command: BackupCommand) -> CommandResult {
    match command {
        BackupCommand::Create(args) => create(context, &args.to).await,
        BackupCommand::List { place } => list(context, &place).await,
        BackupCommand::Verify(args) => verify(context, &args).await,
    }
}

async fn create(context: &Context, to: &Path) -> CommandResult {
    let (place, named) = place(to)?;
    let backup = context.connection.client()?.create_backup().await?;
    let manifest = backup.manifest.clone();
    let name = match named {
        Some(name) => name,
        None => BackupName::from_manifest(&manifest)
            .ok_or_else(|| CliError::failed("the backup's manifest is malformed"))?
            .to_string(),
    };
    place.put(&name, &manifest, received(context, backup)).await?;
    if matches!(place, BackupLocation::Stdout) {
        return Ok(Exit::Ok);
    }
    let directory = if to.ends_with(&name) { None } else { Some(to.join(&name)) };
    context.printer.print(&CreatedView {
        file: directory.as_deref().unwrap_or(to).display().to_string(),
        node_id: manifest.node_id,
        created_at_ms: manifest.created_at_ms,
        size_bytes: manifest.size_bytes,
    })?;
    Ok(Exit::Ok)
}

/// Parses `--to` into the backup location and, if one is given, the file name.
fn place(to: &Path) -> Result<(BackupLocation, Option<String>), CliError> {
    let text = to.to_string_lossy();
    if text == "-" {
        return Ok((BackupLocation::Stdout, Some(String::new())));
    }
    if to.is_dir() || text.starts_with("s3://") {
        return Ok((BackupLocation::open(&text)?, None));
    }
    if text.ends_with('/') {
        return Err(CliError::usage(format!("--to: there is no directory {text}")));
    }
    refuse_existing(to)?;
    let name = to.file_name().unwrap_or_default().to_string_lossy().into_owned();
    Ok((BackupLocation::open(&holdfast_core::fs::parent(to).to_string_lossy())?, Some(name)))
}

/// Returns the backup data from the server as a stream, and prints progress periodically.
fn received(
    context: &Context,
    backup: IncomingBackup,
) -> impl Stream<Item = Result<Bytes, CliError>> {
    let (printer, all) = (context.printer, backup.manifest.size_bytes);
    let begun = (Instant::now(), Instant::now(), 0_u64);
    futures::stream::try_unfold((backup, begun), move |(mut backup, begun)| async move {
        let Some(data) = backup.next().await? else { return Ok(None) };
        let (begun, mut last_report, received) = begun;
        let received = received.saturating_add(data.len() as u64);
        if last_report.elapsed() > PROGRESS_INTERVAL {
            last_report = Instant::now();
            printer.progress(progress(received, all, begun.elapsed()));
        }
        Ok(Some((data, (backup, (begun, last_report, received)))))
    })
}

fn progress(received: u64, all: u64, taken: Duration) -> String {
    const MB: u64 = 1_000_000;
    let rate = (received / u64::try_from(taken.as_millis()).unwrap_or(1).max(1)).max(1);
    let left = all.saturating_sub(received) / rate / 1000;
    format!("{} of {} MB, {} MB/s, {left} s left", received / MB, all / MB, rate * 1000 / MB)
}

async fn list(context: &Context, place: &str) -> CommandResult {
    let kept = BackupLocation::open(place)?.list(None).await?;
    let row = |kept: &ListedBackup| KeptView {
        name: kept.name.to_string(),
        cluster_id: kept.name.cluster.to_string(),
        node_id: kept.name.node.get(),
        taken_at_ms: kept.name.taken_at.as_millis(),
        size_bytes: kept.bytes,
        verified: kept.verified,
    };
    context.printer.print(&ListView { backups: kept.iter().map(row).collect() })?;
    Ok(Exit::Ok)
}

fn cluster_of(manifest: &BackupManifest) -> Result<ClusterId, CliError> {
    let cluster = manifest.cluster_id.parse();
    cluster.map_err(|error| CliError::failed(format!("the backup's manifest: {error}")))
}

/// Verifies the signature of a backup's manifest and returns the signing node, or `None` if no
/// server signed the backup.
pub(crate) fn signer_of(
    manifest: &BackupManifest,
    node_ca: Authority,
) -> Result<Option<NodeId>, CliError> {
    let failed = |what: String| CliError::failed(format!("the backup's manifest: {what}"));
    let cluster = cluster_of(manifest)?;
    if manifest.node_id == 0 {
        return Ok(None);
    }
    let sha256 = <[u8; 32]>::try_from(&*manifest.sha256);
    let sha256 = sha256.map_err(|_| failed("its SHA-256 is malformed".to_owned()))?;
    let facts = BackupFields { sha256, created_at: Timestamp::from_millis(manifest.created_at_ms) };
    let node = NodeId::new(manifest.node_id);
    let verifier = StatementVerifier::new(cluster, node_ca);
    let verified = verifier.backup(&facts, node, &manifest.signer_chain, &manifest.signature);
    verified.map_err(|error| {
        failed(format!("it was not signed by node {node}: {}", with_causes(&error)))
    })?;
    Ok(Some(node))
}

/// Loads a backup into a data directory and checks its SHA-256 against the signed manifest.
pub(crate) fn load_backup(
    mut backup: BackupReader<std::fs::File>,
    founder: RestoreTarget,
    file: &str,
) -> Result<PendingRestore, CliError> {
    let failed = |error: RestoreError| CliError::failed(format!("{file}: {}", with_causes(&error)));
    let manifest = backup.manifest().clone();
    let restoring = PendingRestore::begin(StdFs, founder, (manifest.size_bytes, &mut backup));
    let restoring = restoring.map_err(failed)?;
    let sha256 = restoring.received().sha256().map_err(|error| failed(error.into()))?;
    if sha256[..] != manifest.sha256[..] {
        return Err(CliError::failed("the backup is not the one that its manifest describes"));
    }
    Ok(restoring)
}

/// A backup that has been restored into a temporary directory.
struct TrialRestore {
    found: OpenedBackup,
    manifest: BackupManifest,
    restoring: PendingRestore,
    _work: tempfile::TempDir,
}

/// Restores a backup into a temporary directory, under a node id that no real server has.
async fn trial_restore(file: &str) -> Result<TrialRestore, CliError> {
    let failed = |error: std::io::Error| CliError::failed(format!("{file}: {error}"));
    let found = open_backup(file).await?;
    let backup = found.file.try_clone().and_then(BackupReader::open).map_err(failed)?;
    let manifest = backup.manifest().clone();
    let work = tempfile::tempdir().map_err(failed)?;
    let founder = RestoreTarget {
        cluster: cluster_of(&manifest)?,
        id: NodeId::new(u64::MAX),
        data_dir: work.path().join("data"),
        peer_address: String::new(),
        client_address: String::new(),
    };
    let restoring = load_backup(backup, founder, file)?;
    Ok(TrialRestore { found, manifest, restoring, _work: work })
}

/// Returns a backup's cluster id and the node id of the server on which it can be restored.
pub(crate) async fn next_server(file: &str) -> Result<(ClusterId, NodeId), CliError> {
    let named = |error| CliError::failed(format!("{file}: {error}"));
    let backup = BackupReader::open(open_backup(file).await?.file).map_err(named)?;
    let manifest = backup.manifest();
    Ok((cluster_of(manifest)?, NodeId::new(manifest.free_node_id)))
}

async fn verify(context: &Context, args: &VerifyArgs) -> CommandResult {
    let ca = pinned_ca(context)?;
    let failed = |what: String| CliError::failed(format!("{}: {what}", args.file));
    let TrialRestore { found, manifest, restoring, _work } = trial_restore(&args.file).await?;
    let signer = signer_of(&manifest, ca.clone())?;
    let (cluster, view) = (cluster_of(&manifest)?, restoring.state_store());
    let broken = |error: holdfast_service::BackupCheckError| failed(with_causes(&error));
    check_chain(view).map_err(broken)?;
    let opened = match root_key(args)? {
        None => None,
        Some(root) => {
            let (opened, failed_keys) = check_keys(view, &root).map_err(broken)?;
            if !failed_keys.is_empty() {
                return Err(failed(format!(
                    "keys that can't be decrypted: {}",
                    failed_keys.join(", ")
                )));
            }
            Some(opened)
        }
    };
    let unread = |error: holdfast_state::StoreError| failed(error.to_string());
    let heads = StateMeta::load(view).map_err(unread)?;
    let keyring = query::keyring(view).map_err(unread)?;
    let newest = keyring.and_then(|keyring| keyring.epochs.last().map(|last| last.epoch.get()));
    if let Err(error) = found.mark_verified().await {
        context.printer.progress(format!("`backup list` won't show it as verified: {error}"));
    }
    context.printer.print(&VerifiedView {
        cluster_id: manifest.cluster_id,
        created_at_ms: manifest.created_at_ms,
        signed_by: signer.map(NodeId::get),
        log_index: heads.position.map_or(0, |at| at.index),
        newest_command_ms: heads.time.as_millis(),
        records: heads.records,
        audit_records: heads.audit.sequence - heads.audit_start().sequence,
        archived_sequence: heads.audit_start().sequence,
        audit_hash: hex::encode(heads.audit.hash),
        newest_epoch: newest.unwrap_or_default(),
        keys_opened: opened,
        missing: args.evidence.check_against(view, cluster, &ca)?,
    })?;
    Ok(Exit::Ok)
}

/// Loads the root key from `--key-file`, or combines it from the given key shares.
fn root_key(args: &VerifyArgs) -> Result<Option<RootKey>, CliError> {
    let wrong = |error: &dyn std::error::Error| CliError::usage(with_causes(error));
    if let Some(path) = &args.key_file {
        return RootKey::load_without_data_dir(path).map(Some).map_err(|error| wrong(&error));
    }
    let shares = args.share_files.iter().map(|path| read_share(Some(path)));
    let shares = shares.collect::<Result<Vec<_>, _>>()?;
    if shares.is_empty() {
        return Ok(None);
    }
    let root = Share::combine(&shares.iter().collect::<Vec<_>>());
    root.map(Some).map_err(|error| wrong(&error))
}

#[derive(Serialize)]
struct CreatedView {
    file: String,
    node_id: u64,
    created_at_ms: u64,
    size_bytes: u64,
}

impl Show for CreatedView {
    fn text_output(&self) -> TextOutput {
        TextOutput::new().line(format!(
            "{}: the state at {}, from node {}. Check it with `holdfast backup verify`",
            self.file,
            time(self.created_at_ms),
            self.node_id
        ))
    }
}

#[derive(Serialize)]
struct ListView {
    backups: Vec<KeptView>,
}

#[derive(Serialize)]
struct KeptView {
    name: String,
    cluster_id: String,
    node_id: u64,
    taken_at_ms: u64,
    size_bytes: u64,
    verified: bool,
}

impl Show for ListView {
    fn text_output(&self) -> TextOutput {
        let rows = self.backups.iter().map(|kept| {
            let verified = if kept.verified { "yes" } else { "never" };
            let megabytes = kept.size_bytes.div_ceil(1_000_000).to_string();
            [kept.name.clone(), time(kept.taken_at_ms), megabytes, verified.to_owned()]
        });
        TextOutput::new().table(["name", "taken", "MB", "verified"], rows)
    }
}

#[derive(Serialize)]
struct VerifiedView {
    cluster_id: String,
    created_at_ms: u64,
    signed_by: Option<u64>,
    log_index: u64,
    newest_command_ms: u64,
    records: u64,
    audit_records: u64,
    /// The audit records up to this number were archived, and are not in the backup; 0 if none was.
    archived_sequence: u64,
    audit_hash: String,
    newest_epoch: u32,
    keys_opened: Option<u64>,
    missing: Missing,
}

impl Show for VerifiedView {
    fn text_output(&self) -> TextOutput {
        let signer = self.signed_by.map_or_else(
            || "unsigned: created by `holdfast backup from-data-dir`".to_owned(),
            |node| format!("node {node}"),
        );
        let opened = self.keys_opened.map_or_else(
            || "not tried: give --key-file or --share-file".to_owned(),
            |opened| format!("{opened} of {opened} tried"),
        );
        let sheet = TextOutput::new().line("the backup is intact").key_values([
            ("cluster", self.cluster_id.clone()),
            ("created", time(self.created_at_ms)),
            ("signed by", signer),
            ("log index", self.log_index.to_string()),
            ("newest entry", time(self.newest_command_ms)),
            ("records", self.records.to_string()),
            ("audit log", format!("{} records, head {}", self.audit_records, self.audit_hash)),
            ("newest epoch", self.newest_epoch.to_string()),
            ("decrypted", opened),
        ]);
        self.missing
            .add_to(sheet.lines(holdfast_client::views::archived_notice(self.archived_sequence)))
    }
}
