//! Backup locations: a directory, which may be a mounted share, or an S3 bucket.

use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use holdfast_core::domain::ClusterId;
use holdfast_core::tls::TlsError;
use holdfast_replication::storage::backup::{BackupHeader, MAX_HEADER_BYTES};
use object_store::path::Path as Key;
use object_store::{ObjectStore, ObjectStoreExt as _, WriteMultipart};
use tempfile::NamedTempFile;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{BackupName, bucket};

const S3_SCHEME: &str = "s3://";
/// Size of one part of a multipart upload, in bytes. S3 allows 10,000 parts, so this is enough for
/// 160 GB.
const PART_BYTES: usize = 16 * 1024 * 1024;
/// Maximum number of parts that are uploaded concurrently. A failed part is retried individually.
const MAX_CONCURRENT_PARTS: usize = 4;
/// File name prefix of a backup that is still being written.
const PARTIAL_PREFIX: &str = ".holdfast-partial-";
/// File name suffix of the marker that is stored beside a verified backup.
const VERIFIED_SUFFIX: &str = ".verified";

/// Error from accessing a backup location.
#[derive(Debug, thiserror::Error)]
pub enum BackupLocationError {
    /// A file or directory cannot be read or written.
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// The backup location is neither an existing directory nor a valid `s3://` URL.
    #[error("{0} is not a directory; specify an existing directory or s3://BUCKET/PREFIX")]
    Malformed(String),
    /// The object store rejected the request or is unreachable.
    #[error("the bucket can't be used{}", bucket::advice(.0))]
    Store(#[from] object_store::Error),
    /// An `AWS_*` environment variable is missing or invalid. Holds its name and the problem.
    #[error("{0} {1}")]
    Setting(&'static str, &'static str),
    /// The CA certificates for verifying the object store cannot be loaded.
    #[error(
        "failed to load the object store's CA certificates (AWS_CA_BUNDLE, backup.ca or the system's)"
    )]
    Trust(#[from] TlsError),
}

impl From<BackupLocationError> for holdfast_client::console::CliError {
    fn from(error: BackupLocationError) -> Self {
        Self::failed(holdfast_core::causes::with_causes(&error))
    }
}

impl BackupLocationError {
    fn io(path: &Path) -> impl Fn(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { path: path.clone(), source }
    }
}

/// A location where backups are stored.
#[derive(Debug, Clone)]
pub enum BackupLocation {
    Directory(PathBuf),
    /// The objects under a key prefix in an S3 bucket.
    Bucket(Arc<dyn ObjectStore>, Key),
    /// Standard output as a backup destination. Write-only: it never lists any backups.
    Stdout,
}

/// A backup in the listing of a location.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ListedBackup {
    pub name: BackupName,
    pub bytes: u64,
    /// Whether the backup has a verification marker.
    pub verified: bool,
}

impl BackupLocation {
    /// Opens a backup location: an existing directory, or `s3://BUCKET/PREFIX`. The bucket's
    /// endpoint and credentials come from the standard environment variables: `AWS_ENDPOINT_URL`,
    /// `AWS_REGION`, `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_CA_BUNDLE`.
    ///
    /// # Errors
    /// Fails if `text` is neither, or if one of the variables is missing or invalid.
    pub fn open(text: &str) -> Result<Self, BackupLocationError> {
        Self::open_with(text, None)
    }

    /// Opens a location like [`BackupLocation::open`], with `access` in place of the environment.
    pub(crate) fn open_with(
        text: &str,
        access: Option<&bucket::BucketAccess>,
    ) -> Result<Self, BackupLocationError> {
        let Some(rest) = text.strip_prefix(S3_SCHEME) else {
            let path = Path::new(text);
            return if path.is_dir() {
                Ok(Self::Directory(path.to_owned()))
            } else {
                Err(BackupLocationError::Malformed(text.to_owned()))
            };
        };
        let (store, prefix) = bucket::open(rest, access)?;
        Ok(Self::Bucket(store, prefix))
    }

    /// Stores a backup atomically under `name`, which must not be in use at this location.
    pub async fn put<E: From<BackupLocationError>>(
        &self,
        name: &str,
        chunks: impl Stream<Item = Result<Bytes, E>>,
    ) -> Result<(), E> {
        let mut sink = BackupSink::begin(self, name).await?;
        match sink.fill(chunks).await {
            Ok(()) => Ok(sink.finish().await?),
            Err(error) => {
                sink.abort().await;
                Err(error)
            }
        }
    }

    /// Stores `content` atomically under `name` unless that name exists, and returns what the
    /// location then holds under it.
    pub(crate) async fn put_and_read_back(
        &self,
        name: &str,
        content: Vec<u8>,
    ) -> Result<Bytes, BackupLocationError> {
        if let Some(stored) = self.read_file(name).await? {
            return Ok(stored);
        }
        let mut sink = BackupSink::begin(self, name).await?;
        if let Err(error) = sink.write(content).await {
            sink.abort().await;
            return Err(error);
        }
        sink.finish().await?;
        let missing = || BackupLocationError::io(Path::new(name))(io::ErrorKind::NotFound.into());
        self.read_file(name).await?.ok_or_else(missing)
    }

    async fn read_file(&self, name: &str) -> Result<Option<Bytes>, BackupLocationError> {
        match self {
            Self::Stdout => Ok(None),
            Self::Directory(directory) => {
                let path = directory.join(name);
                match tokio::fs::read(&path).await {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                    read => Ok(Some(read.map_err(BackupLocationError::io(&path))?.into())),
                }
            }
            Self::Bucket(store, prefix) => match store.get(&prefix.clone().join(name)).await {
                Err(object_store::Error::NotFound { .. }) => Ok(None),
                found => Ok(Some(found?.bytes().await?)),
            },
        }
    }

    /// Reads the start of a listed backup, which contains its header.
    pub(super) async fn read_start(
        &self,
        listed: &ListedBackup,
    ) -> Result<Bytes, BackupLocationError> {
        let (name, length) = (listed.name.to_string(), listed.bytes.min(MAX_HEADER_BYTES as u64));
        match self {
            // Opening a named pipe would block.
            Self::Directory(directory) if directory.join(&name).is_file() => {
                let (path, mut start) = (directory.join(name), Vec::new());
                let failed = BackupLocationError::io(&path);
                let file = tokio::fs::File::open(&path).await.map_err(&failed)?;
                file.take(length).read_to_end(&mut start).await.map_err(&failed)?;
                Ok(start.into())
            }
            Self::Bucket(store, prefix) if length > 0 => {
                Ok(store.get_range(&prefix.clone().join(name.as_str()), 0..length).await?)
            }
            Self::Directory(_) | Self::Bucket(..) | Self::Stdout => Ok(Bytes::new()),
        }
    }

    /// Lists the backups of `cluster`, or of all clusters for `None`, sorted by name.
    pub async fn list(
        &self,
        cluster: Option<ClusterId>,
    ) -> Result<Vec<ListedBackup>, BackupLocationError> {
        let mut found: Vec<(String, u64)> = match self {
            Self::Stdout => Vec::new(),
            Self::Directory(path) => {
                let failed = BackupLocationError::io(path);
                let mut names = Vec::new();
                for entry in std::fs::read_dir(path).map_err(&failed)? {
                    let entry = entry.map_err(&failed)?;
                    let Ok(name) = entry.file_name().into_string() else { continue };
                    match entry.metadata() {
                        // Another server renamed or removed the file in the meantime.
                        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                        metadata => names.push((name, metadata.map_err(&failed)?.len())),
                    }
                }
                names
            }
            Self::Bucket(store, prefix) => {
                let objects: Vec<_> = store.list(Some(prefix)).try_collect().await?;
                let own = objects.iter().filter_map(|object| {
                    let mut rest = object.location.prefix_match(prefix)?;
                    let name = rest.next()?.as_ref().to_owned();
                    rest.next().is_none().then_some((name, object.size))
                });
                own.collect()
            }
        };
        // Not every object store lists objects in sorted order.
        found.sort_unstable();
        let verified = |name: &str| {
            let mark = format!("{name}{VERIFIED_SUFFIX}");
            found.binary_search_by(|(other, _)| other.as_str().cmp(&mark)).is_ok()
        };
        let kept = found.iter().filter_map(|(file, bytes)| {
            let name: BackupName = file.parse().ok()?;
            let matches_cluster = cluster.is_none_or(|cluster| cluster == name.cluster);
            matches_cluster.then(|| ListedBackup { name, bytes: *bytes, verified: verified(file) })
        });
        let mut kept: Vec<_> = kept.collect();
        // Within one second, the lexical order of the names differs from the order of their audit
        // sequence numbers.
        kept.sort_by_key(|kept| kept.name);
        Ok(kept)
    }

    /// Removes a backup and its verification marker.
    pub async fn remove(&self, kept: &ListedBackup) -> Result<(), BackupLocationError> {
        let name = kept.name.to_string();
        self.remove_file(&name).await?;
        if kept.verified {
            self.remove_file(&format!("{name}{VERIFIED_SUFFIX}")).await
        } else {
            Ok(())
        }
    }

    async fn remove_file(&self, name: &str) -> Result<(), BackupLocationError> {
        match self {
            Self::Stdout => Ok(()),
            Self::Directory(path) => {
                let path = path.join(name);
                std::fs::remove_file(&path).map_err(BackupLocationError::io(&path))
            }
            Self::Bucket(store, prefix) => Ok(store.delete(&prefix.clone().join(name)).await?),
        }
    }

    /// Writes the verification marker of the backup `name`.
    async fn mark_verified(&self, name: &str) -> Result<(), BackupLocationError> {
        let mark = format!("{name}{VERIFIED_SUFFIX}");
        match self {
            Self::Stdout => Ok(()),
            Self::Directory(path) => {
                let path = path.join(mark);
                File::create(&path).map(drop).map_err(BackupLocationError::io(&path))
            }
            Self::Bucket(store, prefix) => {
                store.put(&prefix.clone().join(mark), Bytes::new().into()).await?;
                Ok(())
            }
        }
    }
}

/// A backup that is open for reading, together with its location.
pub struct OpenedBackup {
    /// The backup file, or a temporary copy if the backup is in a bucket.
    pub file: File,
    location: BackupLocation,
    name: String,
}

impl OpenedBackup {
    /// Returns the backup's file name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Writes the verification marker beside this backup.
    pub async fn mark_verified(&self) -> Result<(), BackupLocationError> {
        self.location.mark_verified(&self.name).await
    }

    /// Returns all backups at the same location, each with its file name. In a directory, this
    /// includes readable backups that were named manually.
    pub async fn siblings(&self) -> Result<Vec<(BackupName, String)>, BackupLocationError> {
        let BackupLocation::Directory(directory) = &self.location else {
            let kept = self.location.list(None).await?;
            return Ok(kept.iter().map(|kept| (kept.name, kept.name.to_string())).collect());
        };
        let by_manifest = |path: PathBuf| {
            // Opening a named pipe would block.
            let file = path.is_file().then(|| File::open(path))?;
            BackupName::from_manifest(BackupHeader::read(&mut file.ok()?).ok()?.manifest())
        };
        let (failed, mut found) = (BackupLocationError::io(directory), Vec::new());
        for entry in std::fs::read_dir(directory).map_err(&failed)? {
            let entry = entry.map_err(&failed)?;
            let file = entry.file_name().to_string_lossy().into_owned();
            if !file.starts_with(PARTIAL_PREFIX) {
                let name = file.parse().ok().or_else(|| by_manifest(entry.path()));
                found.extend(name.map(|name| (name, file)));
            }
        }
        Ok(found)
    }
}

/// Opens a backup: a file, or `s3://BUCKET/PREFIX/NAME`, which is downloaded into a temporary file.
pub async fn open_backup(text: &str) -> Result<OpenedBackup, BackupLocationError> {
    let path = Path::new(text);
    let parent = if text.starts_with(S3_SCHEME) {
        text.rsplit_once('/').map_or(text, |(parent, _)| parent).to_owned()
    } else {
        holdfast_core::fs::parent(path).to_string_lossy().into_owned()
    };
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let location = BackupLocation::open(&parent)?;
    let file = match &location {
        BackupLocation::Bucket(store, prefix) => {
            let failed = BackupLocationError::io(&std::env::temp_dir());
            let mut file = tempfile::tempfile().map_err(&failed)?;
            let mut content = store.get(&prefix.clone().join(name.as_str())).await?.into_stream();
            while let Some(chunk) = content.next().await {
                file.write_all(&chunk?).map_err(&failed)?;
            }
            file.rewind().map_err(&failed)?;
            file
        }
        BackupLocation::Directory(_) | BackupLocation::Stdout => {
            File::open(path).map_err(BackupLocationError::io(path))?
        }
    };
    Ok(OpenedBackup { file, location, name })
}

/// The destination of a backup that is being written.
enum BackupSink {
    File { temporary: NamedTempFile, content: tokio::fs::File, path: PathBuf },
    Parts(WriteMultipart),
    Stdout,
}

impl BackupSink {
    async fn begin(location: &BackupLocation, name: &str) -> Result<Self, BackupLocationError> {
        Ok(match location {
            BackupLocation::Stdout => Self::Stdout,
            BackupLocation::Directory(directory) => {
                let path = directory.join(name);
                let failed = BackupLocationError::io(&path);
                if path.symlink_metadata().is_ok() {
                    return Err(failed(io::ErrorKind::AlreadyExists.into()));
                }
                remove_abandoned(directory).map_err(&failed)?;
                let temporary =
                    tempfile::Builder::new().prefix(PARTIAL_PREFIX).tempfile_in(directory);
                let temporary = temporary.map_err(&failed)?;
                // A failure to lock is harmless: on a file system without locks, `remove_abandoned`
                // cannot lock the file either and leaves it alone.
                drop(temporary.as_file().try_lock());
                let content = temporary.reopen().map_err(&failed)?.into();
                Self::File { temporary, content, path }
            }
            BackupLocation::Bucket(store, prefix) => {
                let upload = store.put_multipart(&prefix.clone().join(name)).await?;
                Self::Parts(WriteMultipart::new_with_chunk_size(upload, PART_BYTES))
            }
        })
    }

    async fn fill<E: From<BackupLocationError>>(
        &mut self,
        chunks: impl Stream<Item = Result<Bytes, E>>,
    ) -> Result<(), E> {
        let mut chunks = std::pin::pin!(chunks);
        while let Some(chunk) = chunks.next().await {
            self.write(chunk?.into()).await?;
        }
        Ok(())
    }

    async fn write(&mut self, bytes: Vec<u8>) -> Result<(), BackupLocationError> {
        match self {
            _ if bytes.is_empty() => Ok(()),
            Self::File { content, path, .. } => {
                content.write_all(&bytes).await.map_err(BackupLocationError::io(path))
            }
            Self::Stdout => io::stdout().write_all(&bytes).map_err(output_error),
            Self::Parts(parts) => {
                parts.wait_for_capacity(MAX_CONCURRENT_PARTS).await?;
                parts.put(bytes.into());
                Ok(())
            }
        }
    }

    /// Publishes the completed backup under its final name.
    async fn finish(self) -> Result<(), BackupLocationError> {
        match self {
            Self::File { temporary, mut content, path } => {
                let failed = BackupLocationError::io(&path);
                // Only `flush` reports a failure of the last write.
                content.flush().await.map_err(&failed)?;
                content.sync_all().await.map_err(&failed)?;
                temporary.persist_noclobber(&path).map_err(|error| failed(error.error))?;
                let directory = File::open(holdfast_core::fs::parent(&path)).map_err(&failed)?;
                directory.sync_all().map_err(&failed)
            }
            Self::Parts(parts) => Ok(parts.finish().await.map(drop)?),
            Self::Stdout => io::stdout().flush().map_err(output_error),
        }
    }

    /// Discards the incomplete backup.
    async fn abort(self) {
        if let Self::Parts(parts) = self
            && let Err(error) = parts.abort().await
        {
            tracing::warn!(%error, event = "backup.upload_abort_failed", "parts of an upload that failed may be left in the bucket");
        }
    }
}

/// Removes the partial files of processes that were killed while writing a backup. Such files are
/// no longer locked.
fn remove_abandoned(directory: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(PARTIAL_PREFIX)
            && File::open(entry.path()).is_ok_and(|file| file.try_lock().is_ok())
        {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn output_error(source: io::Error) -> BackupLocationError {
    BackupLocationError::Io { path: "standard output".into(), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abandoned_partial_file_is_removed_and_locked_one_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let left = format!("{PARTIAL_PREFIX}a");
        let written = File::create(path(&format!("{PARTIAL_PREFIX}b"))).unwrap();
        written.lock().unwrap();
        for name in [left.as_str(), "other"] {
            File::create(path(name)).unwrap();
        }
        remove_abandoned(dir.path()).unwrap();
        assert!(!path(&left).exists());
        assert!(path(&format!("{PARTIAL_PREFIX}b")).exists() && path("other").exists());
    }
}
