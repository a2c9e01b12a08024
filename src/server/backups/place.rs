//! Where backups are kept: a directory, which may be a mounted share, or a bucket that is reached by S3.

use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use holdfast_core::domain::ClusterId;
use holdfast_core::tls::TlsError;
use holdfast_proto::v1::BackupManifest;
use holdfast_replication::storage::backup::{BackupReader, BackupWriter};
use object_store::path::Path as Key;
use object_store::{ObjectStore, ObjectStoreExt as _, WriteMultipart};
use tempfile::NamedTempFile;
use tokio::io::AsyncWriteExt as _;

use super::{BackupName, bucket};

const S3: &str = "s3://";
/// Size of a part of an upload, in bytes. S3 takes 10,000 of them: this is enough for 160 GB.
const PART_BYTES: usize = 16 * 1024 * 1024;
/// Parts that are sent at the same time. Each is sent again by itself if that fails.
const PARTS_AT_ONCE: usize = 4;
/// Begins the name of a file that is not whole yet.
const PARTIAL: &str = ".holdfast-partial-";
/// Ends the name of the mark beside a backup that was verified.
const VERIFIED: &str = ".verified";

/// Why a place can't be used.
#[derive(Debug, thiserror::Error)]
pub enum PlaceError {
    /// A file or directory can't be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// Which one.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// It is no place for backups.
    #[error("{0} is no directory; name one that exists, or s3://BUCKET/PREFIX")]
    Malformed(String),
    /// The store of the bucket refuses, or can't be reached.
    #[error("the bucket can't be used{}", bucket::advice(.0))]
    Store(#[from] object_store::Error),
    /// A variable that says where the bucket is, or who may use it.
    #[error("{0} {1}")]
    Setting(&'static str, &'static str),
    /// The CAs that the store's certificate is checked by can't be read.
    #[error("the CAs that the store of the bucket is trusted by (AWS_CA_BUNDLE, or the system's)")]
    Trust(#[from] TlsError),
    /// What came is not the whole backup.
    #[error("the server ended before the backup was complete")]
    CutOff,
}

impl From<PlaceError> for holdfast_client::console::CliError {
    fn from(error: PlaceError) -> Self {
        Self::failed(holdfast_core::causes::with_causes(&error))
    }
}

impl PlaceError {
    fn io(path: &Path) -> impl Fn(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { path: path.clone(), source }
    }
}

/// Where backups are kept.
#[derive(Debug, Clone)]
pub enum Place {
    /// A directory.
    Directory(PathBuf),
    /// Objects whose names begin so.
    Bucket(Arc<dyn ObjectStore>, Key),
    /// The standard output, which keeps nothing.
    Output,
}

/// A backup at its place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Kept {
    /// Its name.
    pub name: BackupName,
    /// Its size.
    pub bytes: u64,
    /// Whether somebody has verified it.
    pub verified: bool,
}

impl Place {
    /// An existing directory, or `s3://BUCKET/PREFIX`. Where a bucket is and who may use it is in the same variables as for other programs:
    /// `AWS_ENDPOINT_URL`, `AWS_REGION`, `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_CA_BUNDLE`.
    ///
    /// # Errors
    /// If it is neither.
    pub fn open(text: &str) -> Result<Self, PlaceError> {
        let Some(rest) = text.strip_prefix(S3) else {
            let path = Path::new(text);
            return if path.is_dir() {
                Ok(Self::Directory(path.to_owned()))
            } else {
                Err(PlaceError::Malformed(text.to_owned()))
            };
        };
        let (store, prefix) = bucket::open(rest)?;
        Ok(Self::Bucket(store, prefix))
    }

    /// Stores a backup under a name that nothing there has: all of it, or nothing.
    ///
    /// # Errors
    /// If the place or the source fails.
    pub async fn put<E: From<PlaceError>>(
        &self,
        name: &str,
        manifest: &BackupManifest,
        pieces: impl Stream<Item = Result<Bytes, E>>,
    ) -> Result<(), E> {
        let mut sink = Sink::begin(self, name).await?;
        match sink.fill(manifest, pieces).await {
            Ok(()) => Ok(sink.finish().await?),
            Err(error) => {
                sink.give_up().await;
                Err(error)
            }
        }
    }

    /// The backups of a cluster, or of all, in the order of their names.
    ///
    /// # Errors
    /// If the place can't be read.
    pub async fn list(&self, cluster: Option<ClusterId>) -> Result<Vec<Kept>, PlaceError> {
        let mut found: Vec<(String, u64)> = match self {
            Self::Output => Vec::new(),
            Self::Directory(path) => {
                let failed = PlaceError::io(path);
                let mut names = Vec::new();
                for entry in std::fs::read_dir(path).map_err(&failed)? {
                    let entry = entry.map_err(&failed)?;
                    let Ok(name) = entry.file_name().into_string() else { continue };
                    match entry.metadata() {
                        // Another server has renamed or removed it meanwhile.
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
        // Not every store gives them in order.
        found.sort_unstable();
        let verified = |name: &str| {
            let mark = format!("{name}{VERIFIED}");
            found.binary_search_by(|(other, _)| other.as_str().cmp(&mark)).is_ok()
        };
        let kept = found.iter().filter_map(|(file, bytes)| {
            let name: BackupName = file.parse().ok()?;
            let its = cluster.is_none_or(|cluster| cluster == name.cluster);
            its.then(|| Kept { name, bytes: *bytes, verified: verified(file) })
        });
        let mut kept: Vec<_> = kept.collect();
        // Within one second, the order of the texts is not the order of the audit records.
        kept.sort_by_key(|kept| kept.name);
        Ok(kept)
    }

    /// Removes a backup, and the mark beside it.
    ///
    /// # Errors
    /// If it is still there.
    pub async fn remove(&self, kept: &Kept) -> Result<(), PlaceError> {
        let name = kept.name.to_string();
        self.remove_file(&name).await?;
        if kept.verified { self.remove_file(&format!("{name}{VERIFIED}")).await } else { Ok(()) }
    }

    async fn remove_file(&self, name: &str) -> Result<(), PlaceError> {
        match self {
            Self::Output => Ok(()),
            Self::Directory(path) => {
                let path = path.join(name);
                std::fs::remove_file(&path).map_err(PlaceError::io(&path))
            }
            Self::Bucket(store, prefix) => Ok(store.delete(&prefix.clone().join(name)).await?),
        }
    }

    /// Notes beside a backup that it was verified.
    ///
    /// # Errors
    /// If that can't be written.
    async fn mark_verified(&self, name: &str) -> Result<(), PlaceError> {
        let mark = format!("{name}{VERIFIED}");
        match self {
            Self::Output => Ok(()),
            Self::Directory(path) => {
                let path = path.join(mark);
                File::create(&path).map(drop).map_err(PlaceError::io(&path))
            }
            Self::Bucket(store, prefix) => {
                store.put(&prefix.clone().join(mark), Bytes::new().into()).await?;
                Ok(())
            }
        }
    }
}

/// A backup that was found at its place.
pub struct Found {
    /// Its content.
    pub file: File,
    place: Place,
    name: String,
}

impl Found {
    /// Notes beside it that it was verified.
    ///
    /// # Errors
    /// If that can't be written.
    pub async fn mark_verified(&self) -> Result<(), PlaceError> {
        self.place.mark_verified(&self.name).await
    }

    /// Returns all backups at the same place, each with its file name. In a directory that
    /// includes readable backups whose names were chosen by hand.
    ///
    /// # Errors
    /// If the place can't be listed.
    pub async fn neighbours(&self) -> Result<Vec<(BackupName, String)>, PlaceError> {
        let Place::Directory(directory) = &self.place else {
            let kept = self.place.list(None).await?;
            return Ok(kept.iter().map(|kept| (kept.name, kept.name.to_string())).collect());
        };
        let by_manifest = |path: PathBuf| {
            // Opening a named pipe would block.
            let file = path.is_file().then(|| File::open(path))?;
            BackupName::of(file.and_then(BackupReader::open).ok()?.manifest())
        };
        let (failed, mut found) = (PlaceError::io(directory), Vec::new());
        for entry in std::fs::read_dir(directory).map_err(&failed)? {
            let entry = entry.map_err(&failed)?;
            let file = entry.file_name().to_string_lossy().into_owned();
            if !file.starts_with(PARTIAL) {
                let name = file.parse().ok().or_else(|| by_manifest(entry.path()));
                found.extend(name.map(|name| (name, file)));
            }
        }
        Ok(found)
    }
}

/// Opens a backup: a file, or `s3://BUCKET/PREFIX/NAME`, which is downloaded into a temporary file.
///
/// # Errors
/// If there is none, or it can't be read.
pub async fn open_backup(text: &str) -> Result<Found, PlaceError> {
    let path = Path::new(text);
    let parent = if text.starts_with(S3) {
        text.rsplit_once('/').map_or(text, |(parent, _)| parent).to_owned()
    } else {
        holdfast_core::fs::parent(path).to_string_lossy().into_owned()
    };
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let place = Place::open(&parent)?;
    let file = match &place {
        Place::Bucket(store, prefix) => {
            let failed = PlaceError::io(&std::env::temp_dir());
            let mut file = tempfile::tempfile().map_err(&failed)?;
            let mut content = store.get(&prefix.clone().join(name.as_str())).await?.into_stream();
            while let Some(piece) = content.next().await {
                file.write_all(&piece?).map_err(&failed)?;
            }
            file.rewind().map_err(&failed)?;
            file
        }
        Place::Directory(_) | Place::Output => File::open(path).map_err(PlaceError::io(path))?,
    };
    Ok(Found { file, place, name })
}

/// What takes a backup in.
enum Sink {
    File { temporary: NamedTempFile, content: tokio::fs::File, path: PathBuf },
    Parts(WriteMultipart),
    Output,
}

impl Sink {
    async fn begin(place: &Place, name: &str) -> Result<Self, PlaceError> {
        Ok(match place {
            Place::Output => Self::Output,
            Place::Directory(directory) => {
                let path = directory.join(name);
                let failed = PlaceError::io(&path);
                if path.symlink_metadata().is_ok() {
                    return Err(failed(io::ErrorKind::AlreadyExists.into()));
                }
                remove_abandoned(directory).map_err(&failed)?;
                let temporary = tempfile::Builder::new().prefix(PARTIAL).tempfile_in(directory);
                let temporary = temporary.map_err(&failed)?;
                // Where files can't be locked, nobody takes it for abandoned either.
                drop(temporary.as_file().try_lock());
                let content = temporary.reopen().map_err(&failed)?.into();
                Self::File { temporary, content, path }
            }
            Place::Bucket(store, prefix) => {
                let upload = store.put_multipart(&prefix.clone().join(name)).await?;
                Self::Parts(WriteMultipart::new_with_chunk_size(upload, PART_BYTES))
            }
        })
    }

    async fn fill<E: From<PlaceError>>(
        &mut self,
        manifest: &BackupManifest,
        pieces: impl Stream<Item = Result<Bytes, E>>,
    ) -> Result<(), E> {
        // Into memory, which doesn't fail.
        let unpacked = |source| PlaceError::Io { path: PathBuf::new(), source };
        let mut writer = BackupWriter::begin(Vec::new(), manifest).map_err(unpacked)?;
        let (mut pieces, mut received) = (std::pin::pin!(pieces), 0_u64);
        while let Some(piece) = pieces.next().await {
            let piece = piece?;
            received = received.saturating_add(piece.len() as u64);
            writer.write(&piece).map_err(unpacked)?;
            self.write(writer.take_written()).await?;
        }
        if received != manifest.size_bytes {
            return Err(PlaceError::CutOff.into());
        }
        Ok(self.write(writer.finish().map_err(unpacked)?).await?)
    }

    async fn write(&mut self, bytes: Vec<u8>) -> Result<(), PlaceError> {
        match self {
            _ if bytes.is_empty() => Ok(()),
            Self::File { content, path, .. } => {
                content.write_all(&bytes).await.map_err(PlaceError::io(path))
            }
            Self::Output => io::stdout().write_all(&bytes).map_err(output_error),
            Self::Parts(parts) => {
                parts.wait_for_capacity(PARTS_AT_ONCE).await?;
                parts.put(bytes.into());
                Ok(())
            }
        }
    }

    /// Gives it its name, now that all is there.
    async fn finish(self) -> Result<(), PlaceError> {
        match self {
            Self::File { temporary, content, path } => {
                let failed = PlaceError::io(&path);
                content.sync_all().await.map_err(&failed)?;
                temporary.persist_noclobber(&path).map_err(|error| failed(error.error))?;
                let directory = File::open(holdfast_core::fs::parent(&path)).map_err(&failed)?;
                directory.sync_all().map_err(&failed)
            }
            Self::Parts(parts) => Ok(parts.finish().await.map(drop)?),
            Self::Output => io::stdout().flush().map_err(output_error),
        }
    }

    /// Leaves nothing behind.
    async fn give_up(self) {
        if let Self::Parts(parts) = self
            && let Err(error) = parts.abort().await
        {
            tracing::warn!(%error, "parts of an upload that failed may be left in the bucket");
        }
    }
}

/// Removes what a process left that was killed while it wrote a backup here: it holds no lock any more.
fn remove_abandoned(directory: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(PARTIAL)
            && File::open(entry.path()).is_ok_and(|file| file.try_lock().is_ok())
        {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn output_error(source: io::Error) -> PlaceError {
    PlaceError::Io { path: "standard output".into(), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_killed_process_left_is_removed_and_what_is_being_written_stays() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let left = format!("{PARTIAL}a");
        let written = File::create(path(&format!("{PARTIAL}b"))).unwrap();
        written.lock().unwrap();
        for name in [left.as_str(), "other"] {
            File::create(path(name)).unwrap();
        }
        remove_abandoned(dir.path()).unwrap();
        assert!(!path(&left).exists());
        assert!(path(&format!("{PARTIAL}b")).exists() && path("other").exists());
    }
}
