//! The view's directory.
//!
//! ```text
//! view/CURRENT      format version and number of the generation in use; replaced atomically
//! view/gen-3/       files of the engine, generation 3: sled's, and the value log in values/
//! view/CLEAN        left by an orderly stop: the checksum of each of the engine's files, and the state's digest
//! view/DOUBT        a byte for each start that began to check the view and did not come to an end with it; many if it is damaged
//! ```
//!
//! A generation is never renamed while the engine has it open. What is not named by `CURRENT` is left over from an
//! interrupted replacement, and removed. The whole directory may be deleted while the node is stopped.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use super::ViewError;

const CURRENT: &str = "CURRENT";
const CLEAN: &str = "CLEAN";
const DOUBT: &str = "DOUBT";
/// Starts that may end within the check of a view before it is thrown away unseen.
pub(super) const CHANCES: usize = 2;
/// The same for one that nothing can be made of anew.
pub(super) const LAST_CHANCES: usize = 4 * CHANCES;
const FORMAT: &str = "holdfast-view 5";

/// Whether this process has found a view unfit that it can't throw away itself.
pub(super) static GIVEN_UP: AtomicBool = AtomicBool::new(false);

/// A view's directory, with the generation in use.
#[derive(Debug, Clone)]
pub(super) struct Home {
    dir: PathBuf,
    generation: u64,
}

/// What an orderly stop left.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CleanMark {
    /// Digest of the state.
    pub(super) state_digest: [u8; 32],
}

impl Home {
    /// Opens the directory, or makes one whose generation is new. Removes what an interrupted replacement left.
    pub(super) fn open(dir: &Path) -> Result<Self, ViewError> {
        let dir = dir.to_owned();
        make_dir(&dir).map_err(ViewError::io("make the directory of", &dir))?;
        let path = dir.join(CURRENT);
        let home = match fs::read(&path) {
            Ok(bytes) => {
                let generation = parse_current(&bytes).ok_or(ViewError::Marker(path))?;
                Self { dir, generation }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let home = Self { generation: 1, dir };
                remove_any(&home.engine_dir()).map_err(ViewError::io("remove", &home.dir))?;
                home.publish()?;
                home
            }
            Err(error) => return Err(ViewError::io("read", &path)(error)),
        };
        home.remove_leftovers().map_err(ViewError::io("clean up", &home.dir))?;
        Ok(home)
    }

    /// Notes that a view which nobody closed is about to be read. False if that was begun too often: whoever did it was killed, perhaps
    /// for the memory that the engine takes on damaged files, and would be again.
    pub(super) fn enter_doubt(dir: &Path, chances: usize) -> bool {
        if dir.join(CLEAN).exists() || !dir.join(CURRENT).exists() {
            return true;
        }
        let begun = fs::read(dir.join(DOUBT)).map_or(0, |starts| starts.len());
        if begun < chances {
            add_doubt(dir, 1);
        }
        begun < chances
    }

    /// The view was read to its end, whatever came of it.
    pub(super) fn leave_doubt(dir: &Path) -> Result<(), ViewError> {
        let path = dir.join(DOUBT);
        remove_any(&path).map_err(ViewError::io("remove", &path))
    }

    /// This start ends within the check because it was told to: that says nothing against the view.
    pub(super) fn forgive(dir: &Path) {
        let path = dir.join(DOUBT);
        let one_less = |file: File| file.set_len(file.metadata()?.len().saturating_sub(1));
        if let Err(error) = File::options().write(true).open(&path).and_then(one_less) {
            tracing::warn!(%error, path = %path.display(), "this stop can't be recorded");
        }
    }

    /// The engine does not come to an end with the view: the next start is not to try.
    pub(super) fn despair(dir: &Path) {
        Self::give_up(dir, CHANCES);
    }

    /// The view is damaged, and in use: the next start is to throw it away.
    pub(super) fn condemn(dir: &Path) {
        Self::give_up(dir, LAST_CHANCES);
    }

    fn give_up(dir: &Path, starts: usize) {
        // A disk without room takes no note, but the view can be removed at once.
        if !add_doubt(dir, starts)
            && let Err(error) = Self::throw_away(dir)
        {
            return tracing::error!(%error, "the damaged view can't be removed");
        }
        GIVEN_UP.store(true, Ordering::Relaxed);
    }

    /// Removes the whole directory.
    pub(super) fn throw_away(dir: &Path) -> Result<(), ViewError> {
        remove_any(dir).map_err(ViewError::io("remove", dir))
    }

    /// The engine's directory.
    pub(super) fn engine_dir(&self) -> PathBuf {
        self.dir.join(format!("gen-{}", self.generation))
    }

    /// The next generation, whose directory does not exist yet.
    pub(super) fn next(&self) -> Result<Self, ViewError> {
        let next = Self { dir: self.dir.clone(), generation: self.generation + 1 };
        remove_any(&next.engine_dir()).map_err(ViewError::io("remove", &self.dir))?;
        Ok(next)
    }

    /// Makes this generation the one in use.
    pub(super) fn publish(&self) -> Result<(), ViewError> {
        let body = format!("{FORMAT}\ngeneration {}\n", self.generation);
        write_sealed(&self.dir, CURRENT, &body)
            .map_err(ViewError::io("write", &self.dir.join(CURRENT)))
    }

    /// Removes the engine's files, once it is closed.
    pub(super) fn remove_engine(&self) -> Result<(), ViewError> {
        remove_any(&self.engine_dir()).map_err(ViewError::io("remove", &self.dir))
    }

    /// Writes the marker of an orderly stop. The engine must be closed: its files are brought to disk and summed up.
    pub(super) fn mark_clean(&self, mark: &CleanMark) -> Result<(), ViewError> {
        let error = |error| ViewError::io("mark as clean", &self.dir)(error);
        let files = sum_files(&self.engine_dir(), true).map_err(error)?;
        let body = format!("{FORMAT}\nstate {}\n{files}", hex::encode(mark.state_digest));
        write_sealed(&self.dir, CLEAN, &body).map_err(error)
    }

    /// Takes the marker of an orderly stop away, and gives it back if it holds: `None` after any other stop.
    ///
    /// # Errors
    /// [`ViewError::Changed`] if the engine's files are not those that were closed.
    pub(super) fn take_clean(&self) -> Result<Option<CleanMark>, ViewError> {
        let path = self.dir.join(CLEAN);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(ViewError::io("read", &path)(error)),
        };
        let Some((mark, files)) = parse_clean(&bytes) else {
            self.remove_clean()?;
            return Ok(None);
        };
        let error = ViewError::io("sum up", &self.dir);
        if sum_files(&self.engine_dir(), false).map_err(error)? != files {
            return Err(ViewError::Changed(self.dir.clone()));
        }
        self.remove_clean()?;
        Ok(Some(mark))
    }

    /// The marker must never come back after a power loss: the directory is synced too.
    fn remove_clean(&self) -> Result<(), ViewError> {
        let remove = || {
            fs::remove_file(self.dir.join(CLEAN))?;
            sync_dir(&self.dir)
        };
        remove().map_err(ViewError::io("remove the clean marker of", &self.dir))
    }

    fn remove_leftovers(&self) -> io::Result<()> {
        let keep = [CURRENT, CLEAN, DOUBT].map(|name| self.dir.join(name));
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            if !keep.contains(&path) && path != self.engine_dir() {
                remove_any(&path)?;
            }
        }
        Ok(())
    }
}

/// Notes starts. A disk without room keeps no node from starting: there is no note then, and this is false.
fn add_doubt(dir: &Path, starts: usize) -> bool {
    let path = dir.join(DOUBT);
    let file = File::options().create(true).append(true).open(&path);
    if let Err(error) = file.and_then(|mut file| file.write_all(&b"?".repeat(starts))) {
        tracing::warn!(%error, path = %path.display(), "this start can't be recorded");
        return false;
    }
    true
}

/// Makes the directory and makes its name durable.
fn make_dir(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    dir.parent().map_or(Ok(()), sync_dir)
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
    File::open(dir)?.sync_all()
}

fn remove_any(path: &Path) -> io::Result<()> {
    let gone = match fs::symlink_metadata(path) {
        Ok(meta) if meta.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    gone.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Replaces a file by `body` and its checksum, atomically and durably.
fn write_sealed(dir: &Path, name: &str, body: &str) -> io::Result<()> {
    let temporary = dir.join(format!("{name}.tmp"));
    let mut file = File::create(&temporary)?;
    file.write_all(body.as_bytes())?;
    file.write_all(format!("crc32c {:08x}\n", crc32c::crc32c(body.as_bytes())).as_bytes())?;
    file.sync_all()?;
    fs::rename(&temporary, dir.join(name))?;
    sync_dir(dir)
}

/// The body of such a file, if its checksum holds.
fn open_sealed(bytes: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(bytes).ok()?;
    let (body, sum) = text.split_at_checked(text.rfind("crc32c ")?)?;
    (sum == format!("crc32c {:08x}\n", crc32c::crc32c(body.as_bytes()))).then_some(body)
}

fn parse_current(bytes: &[u8]) -> Option<u64> {
    let rest = open_sealed(bytes)?.strip_prefix(FORMAT)?.strip_prefix("\ngeneration ")?;
    rest.strip_suffix('\n')?.parse().ok()
}

fn parse_clean(bytes: &[u8]) -> Option<(CleanMark, &str)> {
    let rest = open_sealed(bytes)?.strip_prefix(FORMAT)?.strip_prefix("\nstate ")?;
    let (digest, files) = rest.split_once('\n')?;
    let mut state_digest = [0; 32];
    hex::decode_to_slice(digest, &mut state_digest).ok()?;
    Some((CleanMark { state_digest }, files))
}

/// A line for each file under `dir`: checksum, length, path. With `sync`, each is brought to disk first.
fn sum_files(dir: &Path, sync: bool) -> io::Result<String> {
    let mut paths = Vec::new();
    list(dir, sync, &mut paths)?;
    paths.sort();
    let mut lines = String::new();
    let mut buffer = vec![0; 1 << 20];
    for path in paths {
        let mut file = File::open(&path)?;
        if sync {
            file.sync_all()?;
        }
        let (mut sum, mut length) = (0, 0_u64);
        loop {
            let read = file.read(&mut buffer)?;
            let Some(bytes) = buffer.get(..read).filter(|bytes| !bytes.is_empty()) else { break };
            sum = crc32c::crc32c_append(sum, bytes);
            length += read as u64;
        }
        let name = path.strip_prefix(dir).unwrap_or(&path).display();
        lines.push_str(&format!("{sum:08x} {length} {name}\n"));
    }
    Ok(lines)
}

fn list(dir: &Path, sync: bool, paths: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            list(&path, sync, paths)?;
        } else {
            paths.push(path);
        }
    }
    if sync { sync_dir(dir) } else { Ok(()) }
}
