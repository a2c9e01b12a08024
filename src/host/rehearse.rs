//! `holdfast backup rehearse`: restores the newest backup on trial, and records the success.
//!
//! The restored state has the identity of the production cluster. No server is started on it, so it
//! cannot answer an agent, write a backup, apply retention, send mail or forward audit records.

use std::time::Instant;

use holdfast_cli::Context;
use holdfast_client::console::{CliError, CommandResult, Exit, Show, TextOutput, time};
use holdfast_client::with_causes;
use holdfast_core::crypto::RootKey;
use holdfast_core::domain::{Actor, ClusterId, PresentedCertificate};
use holdfast_replication::storage::backup::BackupError;
use holdfast_server::backups::BackupName;
use serde::Serialize;

use crate::backup_file::{
    BackupFile, Candidates, HIDDEN_ADVICE, KeysView, RootKeyArgs, TrialRestore, warn_skipped,
};
use crate::restore::{complete, own_identity};

/// Arguments of `holdfast backup rehearse`.
#[derive(Debug, clap::Args)]
pub(crate) struct RehearseArgs {
    /// Directory, or s3://BUCKET/PREFIX, with the cluster's backups
    #[arg(value_name = "DIR|s3://...")]
    location: String,
    #[command(flatten)]
    root_key: RootKeyArgs,
}

pub(crate) async fn run(context: &Context, args: RehearseArgs) -> CommandResult {
    let Administrator { cluster, actor, certificate } = administrator(context)?;
    let client = context.connection.client()?;
    let recorded_name = client.status_with_leader().await?.backups.unwrap_or_default().newest_name;
    let (source, root) = newest_backup(context, &args, cluster, recorded_name.parse().ok()).await?;

    let started = Instant::now();
    let file = BackupFile::open(context.printer, &source).await?;
    let name = file.name()?;
    let TrialRestore { restoring, keys: decrypted, work } = file.trial_restore(&root)?;
    let restored = complete(restoring, &file, &root, BackupFile::TRIAL_NODE, actor, certificate)?;

    let directory = work.path().display().to_string();
    work.close().map_err(|error| {
        CliError::failed(format!("remove the decrypted state in {directory}: {error}"))
    })?;
    let seconds = started.elapsed().as_secs_f64();

    let recorded = client
        .record_rehearsal(name.to_string(), restored.keys, decrypted.keys_opened)
        .await
        .map_err(|error| {
            CliError::from(error)
                .about("the backup was restored, but the rehearsal is not recorded")
        })?;

    context.printer.print(&RehearsedView {
        backup: name.to_string(),
        created_at_ms: file.header.manifest().created_at_ms,
        devices: restored.devices,
        keys: restored.keys,
        decrypted,
        seconds,
        recorded,
    })?;
    Ok(Exit::Ok)
}

/// Returns the path or URL of the newest authentic backup, and its root key. The backup must not be
/// older than `recorded`, the newest scheduled backup that the cluster knows.
async fn newest_backup(
    context: &Context,
    args: &RehearseArgs,
    cluster: ClusterId,
    recorded: Option<BackupName>,
) -> Result<(String, RootKey), CliError> {
    let mut candidates = Candidates::list(&args.location, cluster).await?;
    if let Some(recorded) = recorded {
        candidates.names.retain(|name| name.audit_sequence >= recorded.audit_sequence);
    }

    let mut loaded_root = None;
    while let Some((source, header)) = candidates.next(context).await? {
        let root = match loaded_root.take() {
            Some(root) => root,
            None => args.root_key.load(context, header.root_key())?,
        };

        let has_recorded = recorded.is_some_and(|recorded| candidates.names.contains(&recorded));
        match header.open(&root, std::io::empty()) {
            Ok(_) => return Ok((source, root)),
            Err(error @ BackupError::NotAuthentic) => warn_skipped(context, &source, &error),
            // A forged file can name any root key, and so cause other errors as well. It is skipped
            // as long as the recorded backup is still among the candidates.
            Err(error) if has_recorded => warn_skipped(context, &source, &error),
            Err(error) => return Err(CliError::failed(format!("{source}: {error}"))),
        }
        loaded_root = Some(root);
    }

    let Some(recorded) = recorded else { return Err(candidates.none_left(cluster)) };
    Err(CliError::failed(format!(
        "the cluster's newest backup is {recorded}, but {} has no usable backup that is as new. \
         {HIDDEN_ADVICE}",
        args.location
    )))
}

/// The holder of the certificate that `--cert` names.
struct Administrator {
    cluster: ClusterId,
    actor: Actor,
    certificate: Option<PresentedCertificate>,
}

/// Returns the cluster and the identity that `--cert` names. The certificate is not verified here:
/// the restored state is discarded, and the cluster verifies it before it records the success.
fn administrator(context: &Context) -> Result<Administrator, CliError> {
    let identity = own_identity(context)?;
    let (cluster, actor) = Actor::parse_spiffe_uri(&identity.leaf().uri)
        .map_err(|error| CliError::usage(format!("--cert: {}", with_causes(&error))))?;

    let certificate = Some(identity.first_fingerprint().into());
    Ok(Administrator { cluster, actor, certificate })
}

#[derive(Serialize)]
struct RehearsedView {
    backup: String,
    created_at_ms: u64,
    devices: u64,
    keys: u64,
    #[serde(flatten)]
    decrypted: KeysView,
    /// Time from opening the backup until the data directory was complete.
    seconds: f64,
    /// False if the cluster has no key yet.
    recorded: bool,
}

impl Show for RehearsedView {
    fn text_output(&self) -> TextOutput {
        let result = if self.recorded {
            "the rehearsal succeeded, and the cluster has recorded it"
        } else {
            "the backup was restored, but a rehearsal counts only once there are keys"
        };
        let output = TextOutput::new().line(result).key_values([
            ("backup", self.backup.clone()),
            ("created", time(self.created_at_ms)),
            ("restored", format!("{} devices and {} recovery keys", self.devices, self.keys)),
            ("decrypted", self.decrypted.summary()),
            ("duration", format!("{:.1} s", self.seconds)),
        ]);

        self.decrypted.add_warning(output)
    }
}
