//! `holdfast backup restore` and `holdfast backup from-data-dir`: disaster recovery after the
//! permanent loss of a majority of the servers.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use bytes::Bytes;
use holdfast_auth::{Caller, identify};
use holdfast_cli::Context;
use holdfast_cli::out_file::OutFile;
use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit, Show, TextOutput, time};
use holdfast_client::with_causes;
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::crypto::RootKey;
use holdfast_core::domain::{Actor, Epoch, RequestId, Text};
use holdfast_core::fs::StdFs;
use holdfast_core::tls::{Identity, PeerCertificates};
use holdfast_proto::v1::BackupManifest;
use holdfast_replication::raft::{PendingRestore, RestoreTarget, salvage};
use holdfast_replication::storage::backup::{BackupReader, BackupWriter};
use holdfast_server::Credentials;
use holdfast_server::backups::{BackupName, OpenedBackup, open_backup};
use holdfast_server::config::{Config, ConfigSources};
use holdfast_service::{count_keys, next_epoch};
use holdfast_state::{Command, CommandBody, StateMeta, StateVersion, Unseal, UnsealedBy, query};
use serde::Serialize;
use uuid::Uuid;

use crate::backup::{load_backup, signer_of};
use crate::missing::{EvidenceArgs, Missing};
use crate::server::check_user;

/// Number of bytes copied at a time from a salvaged snapshot into the backup file.
const COPY_CHUNK_BYTES: usize = 1024 * 1024;

/// The backup to restore, and the configuration of the target server.
#[derive(Debug, clap::Args)]
pub(crate) struct RestoreArgs {
    /// Backup to restore: a file, or s3://BUCKET/PREFIX/NAME
    file: String,
    /// Accept an unsigned backup, as created by `holdfast backup from-data-dir`
    ///
    /// Writes that other servers acknowledged after the end of this backup are lost.
    #[arg(long)]
    unsigned: bool,
    #[command(flatten)]
    evidence: EvidenceArgs,
    #[command(flatten)]
    sources: ConfigSources,
}

/// Arguments of `holdfast backup from-data-dir`.
#[derive(Debug, clap::Args)]
pub(crate) struct FromDataDirArgs {
    /// Data directory of a stopped server; it is not modified
    #[arg(value_name = "DIR")]
    data_dir: PathBuf,
    /// Output file for the backup (must not exist)
    ///
    /// Its directory needs additional free space for a copy of the data.
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
}

impl RestoreArgs {
    /// Returns the restore arguments for a newly set up server with the configuration file
    /// `config`.
    pub(crate) fn for_new_host(file: &str, unsigned: bool, config: PathBuf) -> Self {
        let sources = ConfigSources { config: Some(config), ..ConfigSources::default() };
        Self { file: file.to_owned(), unsigned, evidence: EvidenceArgs::default(), sources }
    }
}

pub(crate) async fn restore(context: &Context, args: RestoreArgs) -> CommandResult {
    context.printer.print(&restore_here(context, args).await?)?;
    Ok(Exit::Ok)
}

/// Restores a backup into the data directory of this host's server, which must be stopped.
pub(crate) async fn restore_here(
    context: &Context,
    args: RestoreArgs,
) -> Result<RestoredView, CliError> {
    let config = args.sources.load().map_err(|error| CliError::usage(error.to_string()))?;
    let credentials = Credentials::load(&config);
    let credentials = credentials.map_err(|error| CliError::usage(with_causes(&error)))?;
    let administrator = administrator(context, &config, &credentials)?;
    let named = |error| CliError::failed(format!("{}: {error}", args.file));
    let found = open_backup(&args.file).await?;
    let backup = found.file.try_clone().and_then(BackupReader::open).map_err(named)?;
    let manifest = backup.manifest().clone();
    let signer = signer_of(&manifest, credentials.authorities.node())?;
    if signer.is_none() && !args.unsigned {
        return Err(CliError::usage(
            "no server has signed this backup: it was created from one server's disk. If you continue, later acknowledged writes are lost, including keys, denials and role revocations. If there is no other backup that is newer, repeat the command with --unsigned",
        ));
    }
    if config.data_dir.exists() {
        check_user(&config)?;
    }
    let root = config.auto_unseal_key_file.as_deref();
    let root = root.map(|path| RootKey::load(path, &config.data_dir)).transpose();
    let root = root.map_err(|error| CliError::usage(with_causes(&error)))?;
    let founder = RestoreTarget {
        cluster: config.cluster_id,
        id: config.node_id,
        data_dir: config.data_dir.clone(),
        peer_address: config.peer_address.clone(),
        client_address: config.client_address.clone(),
    };
    let restoring = load_backup(backup, founder, &args.file)?;
    let meta = restoring.received().meta().clone();
    let source = signer.map_or_else(|| "one disk".to_owned(), |node| format!("node {node}"));
    let index = meta.last.map_or(0, |last| last.index);
    let detail = format!(
        "restored on node {} from a backup of {} made {}, log index {index}",
        config.node_id,
        source,
        time(manifest.created_at_ms)
    );
    let missing = args.evidence.check_against(
        restoring.state_store(),
        config.cluster_id,
        &credentials.authorities.node(),
    )?;
    let newer_backups = newer_backups(context, &found, &manifest, &restoring).await?;
    let (devices, keys) = count_keys(restoring.state_store())
        .map_err(|error| CliError::failed(with_causes(&error)))?;
    let restore = CommandBody::Restore { detail: text(detail)?, state_time: meta.time, devices };
    let commands = first_commands(&restoring, &config, &administrator, root.as_ref(), restore)?;
    let finished = restoring.finish(&commands);
    finished.map_err(|error| {
        CliError::failed(format!("nothing is restored; run it again: {}", with_causes(&error)))
    })?;
    Ok(RestoredView {
        runs: false,
        node_id: config.node_id.get(),
        log_index: index,
        newest_command_ms: meta.time.as_millis(),
        epoch_made: root.is_some(),
        devices,
        keys,
        missing,
        newer_backups,
    })
}

/// Returns the file names of the cluster's backups, in the same location as the chosen one, that
/// hold changes which it lacks, newest first. A location that cannot be listed is reported and does
/// not stop the restore.
async fn newer_backups(
    context: &Context,
    found: &OpenedBackup,
    manifest: &BackupManifest,
    restoring: &PendingRestore,
) -> Result<Vec<String>, CliError> {
    let chosen = BackupName::from_manifest(manifest);
    let chosen = chosen.ok_or_else(|| CliError::failed("the backup's manifest is malformed"))?;
    let mut neighbours = found.siblings().await.unwrap_or_else(|error| {
        context.printer.progress(format!(
            "WARNING: could not check for newer backups beside this one: {}",
            with_causes(&error)
        ));
        Vec::new()
    });
    neighbours.retain(|(name, _)| name.cluster == chosen.cluster && *name != chosen);
    neighbours.sort_unstable();
    let mut newer = Vec::new();
    let meta = holdfast_state::StateMeta::load(restoring.state_store());
    let meta = meta.map_err(|error| CliError::failed(error.to_string()))?;
    neighbours.retain(|(name, _)| name.taken_at > chosen.taken_at || !name.is_before_log(&meta));
    for (name, file) in neighbours.into_iter().rev() {
        let record = name.record_in(restoring.state_store());
        if record.map_err(|error| CliError::failed(error.to_string()))?.is_none() {
            newer.push(file);
        }
    }
    Ok(newer)
}

/// Identifies the caller from `--cert` and `--key`. The restored state decides whether the caller
/// is an administrator.
fn administrator(
    context: &Context,
    config: &Config,
    credentials: &Credentials,
) -> Result<Caller, CliError> {
    let (Some(cert), Some(key)) = (&context.connection.cert, &context.connection.key) else {
        return Err(CliError::usage(
            "give --cert and --key: the certificate of an administrator, whom the audit log will name",
        ));
    };
    let identity = Identity::load(cert, key);
    let identity = identity.map_err(|error| CliError::usage(with_causes(&error)))?;
    let chain = identity.chain().iter().map(|der| der.to_vec()).collect();
    let nowhere = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let (peer, now) = (PeerCertificates::new(chain, nowhere), SystemClock.now());
    let caller = identify(&peer, &credentials.authorities, config.cluster_id, now);
    caller.map_err(|error| CliError::usage(format!("{}: {}", cert.display(), with_causes(&error))))
}

/// Returns the commands to apply to the restored state before it becomes reachable: the audit
/// record of the restore, a new epoch, and the seal.
fn first_commands(
    restoring: &PendingRestore,
    config: &Config,
    administrator: &Caller,
    root: Option<&RootKey>,
    restore: CommandBody,
) -> Result<Vec<Command>, CliError> {
    let heads = StateMeta::load(restoring.state_store());
    let heads = heads.map_err(|error| CliError::failed(error.to_string()))?;
    let mut bodies = Vec::new();
    // The state version can be raised at once, because there is no other member that would have to
    // support it.
    let mut version = heads.version;
    while version < StateVersion::NEWEST {
        version = version.next();
        bodies.push(CommandBody::RaiseVersion(version));
    }
    let mut reason = "restored from a backup".to_owned();
    if heads.sealed {
        // A sealed cluster rejects a new epoch. Unsealing is safe, because the cluster is sealed
        // again before it is reachable.
        let seal = query::seal(restoring.state_store());
        let seal = seal.map_err(|error| CliError::failed(error.to_string()))?;
        reason = seal.map_or(reason, |seal| seal.reason.to_string());
        let (seals, by) = (heads.seals, UnsealedBy::Order);
        bodies.push(CommandBody::Unseal(Unseal { seals, by }));
    }
    bodies.push(restore);
    if let Some(root) = root {
        let keyring = query::keyring(restoring.state_store());
        let keyring = keyring.map_err(|error| CliError::failed(error.to_string()))?;
        let keyring = keyring.ok_or_else(|| CliError::failed("the backup has no keyring"))?;
        let made = next_epoch(&keyring, lost_epochs(), None, root, config.cluster_id);
        let made = made.map_err(|error| {
            CliError::failed(format!(
                "auto_unseal_key_file does not open the backup: {}. Use the root key that was current when the backup was created",
                with_causes(&error)
            ))
        })?;
        bodies.push(CommandBody::Rotate(made));
    }
    bodies.push(CommandBody::Seal { reason: text(reason)? });
    let now = SystemClock.now();
    let command = |body: CommandBody| Command {
        salt: holdfast_core::runtime::random_salt(),
        address: None,
        actor: match body {
            CommandBody::RaiseVersion(_) => Actor::Node(config.node_id),
            _ => administrator.actor().clone(),
        },
        certificate: administrator.certificate(),
        claims: Default::default(),
        request_id: RequestId::new(Uuid::new_v4()),
        time: now,
        body,
    };
    Ok(bodies.into_iter().map(command).collect())
}

/// Returns a number above every epoch that may have been created after the backup, including after
/// an earlier restore of it. It is the Unix time in seconds, because epochs are never created once
/// per second. Agents reject an epoch older than one that they have seen, and a key encrypted to a
/// lost epoch must not be mistaken for a key of the new one.
fn lost_epochs() -> Epoch {
    let seconds = SystemClock.now().as_millis() / 1000;
    Epoch::new(u32::try_from(seconds).unwrap_or(u32::MAX - 1))
}

fn text(text: String) -> Result<Text, CliError> {
    Text::free("detail", text).map_err(|error| CliError::failed(error.to_string()))
}

pub(crate) fn from_data_dir(context: &Context, args: &FromDataDirArgs) -> CommandResult {
    let failed = |error: std::io::Error| CliError::failed(error.to_string());
    let mut out = OutFile::create(&args.to)?;
    let beside = args.to.parent().filter(|parent| !parent.as_os_str().is_empty());
    let beside = beside.unwrap_or(std::path::Path::new("."));
    let work = tempfile::TempDir::with_prefix_in("holdfast-recover-", beside).map_err(failed)?;
    let (file, heads, damage) = salvage(StdFs, &args.data_dir, work.path())
        .map_err(|error| CliError::failed(with_causes(&error)))?;
    let (meta, now) = (file.meta().clone(), SystemClock.now());
    let manifest = BackupManifest {
        cluster_id: meta.cluster.map(|cluster| cluster.to_string()).unwrap_or_default(),
        size_bytes: file.bytes(),
        sha256: Bytes::copy_from_slice(&file.sha256().map_err(failed)?),
        created_at_ms: now.as_millis(),
        free_node_id: heads.free_node_id().get(),
        audit_sequence: heads.audit.sequence,
        audit_hash: Bytes::copy_from_slice(&heads.audit.hash),
        ..Default::default()
    };
    let mut writer = BackupWriter::begin(out.content(), &manifest).map_err(failed)?;
    let mut offset = 0;
    while offset < file.bytes() {
        let piece = file.read_chunk(offset, COPY_CHUNK_BYTES).map_err(failed)?;
        writer.write(&piece).map_err(failed)?;
        offset = offset.saturating_add(piece.len() as u64);
    }
    writer.finish().map_err(failed)?;
    out.finish()?;
    if let Some(damage) = damage {
        context
            .printer
            .progress(format!("the backup contains only the entries before the damage: {damage}"));
    }
    let last = meta.last.unwrap_or_default();
    context.printer.print(&RecoveredView {
        file: args.to.display().to_string(),
        log_term: last.term,
        log_index: last.index,
        newest_command_ms: meta.time.as_millis(),
    })?;
    Ok(Exit::Ok)
}

#[derive(Serialize)]
pub(crate) struct RestoredView {
    /// Whether the server has been started since the restore.
    #[serde(skip)]
    pub(crate) runs: bool,
    node_id: u64,
    log_index: u64,
    newest_command_ms: u64,
    /// Whether the restore created a new escrow key epoch, so that agents can continue immediately.
    /// Otherwise an operator must create one after unsealing.
    epoch_made: bool,
    devices: u64,
    keys: u64,
    missing: Missing,
    /// Backups in the same location that are newer or from another history, newest first.
    newer_backups: Vec<String>,
}

impl Show for RestoredView {
    fn text_output(&self) -> TextOutput {
        let mut sheet = TextOutput::new();
        if !self.newer_backups.is_empty() {
            sheet = sheet.line(
                "WARNING: these backups beside the chosen one are newer or of another history. They may hold keys that the restored state lacks:",
            );
            for file in &self.newer_backups {
                sheet = sheet.line(format!("  {file}"));
            }
            sheet = sheet.line(
                "Keep them. To restore one of them instead, see docs/operate/restore.md, \"Choose between several histories\".",
            );
        }
        let sheet = sheet
            .line(format!(
                "node {} has the state as it was at {} (log index {}). What came after that is missing; agents that can unlock their volumes escrow new keys, and the others need their passphrase.",
                self.node_id,
                time(self.newest_command_ms),
                self.log_index
            ))
            .line(format!("It has {} devices and {} recovery keys.", self.devices, self.keys));
        let sheet = self
            .missing
            .add_to(sheet)
            .line("The cluster is sealed: it stores keys, and discloses none. Next:")
            .line(if self.runs { "  1. This server runs." } else { "  1. Start this server." })
            .line("  2. Repeat what was done after the backup: denials (holdfast cert deny), revoked roles (holdfast grant remove), and a seal if there was one. Then")
            .line("     confirm that: holdfast cluster confirm-restore");
        let sheet = if self.epoch_made {
            sheet.line("  3. Unseal: holdfast operator unseal --auto")
        } else {
            sheet.line(format!(
                "  3. Unseal with enough shares (holdfast operator unseal), then start a new epoch: holdfast operator rotate --above {}",
                lost_epochs()
            ))
        };
        sheet.line("  4. Keys can be disclosed now. Add two servers with new ids (docs/operate/restore.md, \"Restore from a backup\").")
    }
}

#[derive(Serialize)]
struct RecoveredView {
    file: String,
    log_term: u64,
    log_index: u64,
    newest_command_ms: u64,
}

impl Show for RecoveredView {
    fn text_output(&self) -> TextOutput {
        TextOutput::new().line(format!(
            "{}: the state to term {}, log index {}, of {}. The other servers may have acknowledged more. Restore it with --unsigned (see docs/operate/restore.md)",
            self.file,
            self.log_term,
            self.log_index,
            time(self.newest_command_ms)
        ))
    }
}
