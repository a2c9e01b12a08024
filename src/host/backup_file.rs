//! Opens a backup with its root key, and loads it into a data directory.

use std::io::IsTerminal as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use holdfast_cli::Context;
use holdfast_cli::root_key::{prompt_root_key, read_share};
use holdfast_client::console::{CliError, Exit};
use holdfast_client::with_causes;
use holdfast_core::crypto::{RootKey, RootKeyId, Share};
use holdfast_core::domain::{ClusterId, NodeId};
use holdfast_core::fs::StdFs;
use holdfast_replication::raft::{PendingRestore, RestoreTarget};
use holdfast_replication::storage::backup::BackupHeader;
use holdfast_server::backups::{BackupLocation, BackupName, OpenedBackup, open_backup};
use holdfast_service::{check_chain, check_keys};
use tempfile::TempDir;

/// The root key of a backup.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct RootKeyArgs {
    /// File with the root key that was current when the backup was created
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,
    /// File with a share of that root key, instead of --key-file (repeat for each share)
    ///
    /// Without a root key, the shares are prompted for without echo.
    #[arg(long = "share-file", value_name = "FILE", conflicts_with = "key_file")]
    pub(crate) share_files: Vec<PathBuf>,
}

impl RootKeyArgs {
    /// Returns true if a key file or shares were given.
    pub(crate) const fn is_given(&self) -> bool {
        self.key_file.is_some() || !self.share_files.is_empty()
    }

    /// Loads the root key from its file, or combines it from shares. `needed` appears in messages.
    pub(crate) fn load(&self, context: &Context, needed: RootKeyId) -> Result<RootKey, CliError> {
        let wrong = |error| CliError::usage(with_causes(&error));
        if let Some(path) = &self.key_file {
            return crate::custody::offline_copy::read(path);
        }
        if !self.share_files.is_empty() {
            let shares = self.share_files.iter().map(|path| read_share(Some(path)));
            let shares = shares.collect::<Result<Vec<_>, _>>()?;
            return Share::combine(&shares.iter().collect::<Vec<_>>()).map_err(wrong);
        }
        let what = format!("root key {needed} is needed: give its file, or enough of its shares");
        if !std::io::stdin().is_terminal() {
            return Err(CliError::usage(format!("{what} (see --help)")));
        }
        context.printer.progress(what);
        prompt_root_key(context)
    }
}

/// A backup file whose header has been read, but not yet verified.
pub(crate) struct BackupFile {
    /// The path or URL, for messages.
    source: String,
    pub(crate) found: OpenedBackup,
    pub(crate) header: BackupHeader,
}

/// A backup that has been loaded into a temporary directory and checked.
pub(crate) struct TrialRestore {
    pub(crate) restoring: PendingRestore,
    /// Number of recovery keys that were decrypted as a test.
    pub(crate) keys_opened: u64,
    /// The directory that holds the decrypted state. It is removed when dropped.
    pub(crate) work: TempDir,
}

impl BackupFile {
    /// The node id of a trial restore, which no real server has.
    pub(crate) const TRIAL_NODE: NodeId = NodeId::new(u64::MAX);

    /// Opens a file or `s3://BUCKET/PREFIX/NAME`, and reads its header.
    pub(crate) async fn open(source: &str) -> Result<Self, CliError> {
        let found = open_backup(source).await?;
        let header = BackupHeader::read(&mut &found.file);
        let header = header.map_err(|error| CliError::failed(format!("{source}: {error}")))?;
        let file = Self { source: source.to_owned(), found, header };
        // An attacker who can write to the location could give an old backup a recent name.
        let own = file.name()?;
        if file.found.name().parse::<BackupName>().is_ok_and(|stated| stated != own) {
            let what = format!("{source}: it is another backup than its name states: {own}");
            return Err(CliError::failed(what));
        }
        Ok(file)
    }

    /// Returns the name that the backup's manifest determines.
    pub(crate) fn name(&self) -> Result<BackupName, CliError> {
        BackupName::from_manifest(self.header.manifest())
            .ok_or_else(|| CliError::failed(format!("{}: its manifest is malformed", self.source)))
    }

    /// Verifies the backup's signature, and then decrypts it into the target's data directory.
    pub(crate) fn load(
        &self,
        root: &RootKey,
        target: RestoreTarget,
    ) -> Result<PendingRestore, CliError> {
        let content = self.header.open(root, &self.found.file);
        let mut content = content.map_err(|error| self.failed(&error))?;
        let size = self.header.manifest().size_bytes;
        PendingRestore::begin(StdFs, target, (size, &mut content))
            .map_err(|error| self.failed(&error))
    }

    /// Loads the backup into a temporary directory, verifies its audit log, and decrypts a sample of
    /// its recovery keys.
    pub(crate) fn trial_restore(&self, root: &RootKey) -> Result<TrialRestore, CliError> {
        let work = work_directory()?;
        let target = RestoreTarget {
            cluster: self.header.cluster(),
            id: Self::TRIAL_NODE,
            data_dir: work.path().join("data"),
            peer_address: String::new(),
            client_address: String::new(),
        };
        let restoring = self.load(root, target)?;
        check_chain(restoring.state_store()).map_err(|error| self.failed(&error))?;
        let checked = check_keys(restoring.state_store(), root);
        let (keys_opened, failed) = checked.map_err(|error| self.failed(&error))?;
        if !failed.is_empty() {
            let (source, keys) = (&self.source, failed.join(", "));
            return Err(CliError::failed(format!(
                "{source}: keys that can't be decrypted: {keys}"
            )));
        }
        Ok(TrialRestore { restoring, keys_opened, work })
    }

    fn failed(&self, error: &dyn std::error::Error) -> CliError {
        CliError::failed(format!("{}: {}", self.source, with_causes(error)))
    }
}

/// Returns the cluster's newest backup in a directory or under an S3 prefix, with its path or URL.
pub(crate) async fn newest_backup(
    location: &str,
    cluster: ClusterId,
) -> Result<(BackupName, String), CliError> {
    let location = Some(location.trim_end_matches('/')).filter(|rest| !rest.is_empty());
    let location = location.unwrap_or("/");
    let Some(newest) = BackupLocation::open(location)?.list(Some(cluster)).await?.pop() else {
        let what = format!("{location} has no backup of cluster {cluster}");
        return Err(CliError::new(Exit::NotFound, what));
    };
    let source = format!("{location}/{}", newest.name);
    Ok((newest.name, source))
}

/// Returns `source` if it names one backup, and the cluster's newest one if it names a location.
pub(crate) async fn choose_backup(source: &str, cluster: ClusterId) -> Result<String, CliError> {
    if source.ends_with('/') || Path::new(source).is_dir() {
        return Ok(newest_backup(source, cluster).await?.1);
    }
    Ok(source.to_owned())
}

/// Creates a temporary directory for decrypted state, which no other user can read.
pub(crate) fn work_directory() -> Result<TempDir, CliError> {
    let private = std::fs::Permissions::from_mode(0o700);
    let created =
        tempfile::Builder::new().prefix("holdfast-backup-").permissions(private).tempdir();
    created.map_err(|error| CliError::failed(format!("TMPDIR: {error}")))
}
