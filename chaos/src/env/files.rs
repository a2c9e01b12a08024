//! File helpers, and polling outside the async runtime.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;

/// Returns a directory's entries sorted by name, or nothing if it cannot be read.
pub fn entries(dir: &Path) -> Vec<PathBuf> {
    let Ok(listing) = std::fs::read_dir(dir) else { return Vec::new() };
    let mut paths: Vec<_> = listing.filter_map(|entry| Some(entry.ok()?.path())).collect();
    paths.sort();
    paths
}

/// Returns all regular files under a directory, recursively.
pub fn all_below(dir: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for path in entries(dir) {
        match std::fs::symlink_metadata(&path) {
            Ok(meta) if meta.is_dir() => paths.extend(all_below(&path)),
            Ok(meta) if meta.is_file() => paths.push(path),
            Ok(_) | Err(_) => {}
        }
    }

    paths
}

/// Writes a file and syncs it.
pub fn write(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let describe_path = || path.display().to_string();
    let mut file = File::create(path).with_context(describe_path)?;
    file.write_all(bytes).with_context(describe_path)?;
    file.sync_all().with_context(describe_path)
}

/// Writes to a kernel pseudo-file, without syncing it.
pub fn write_kernel_file(path: &Path, text: &str) -> anyhow::Result<()> {
    let describe_path = || path.display().to_string();
    let mut file = File::options().write(true).open(path).with_context(describe_path)?;
    file.write_all(text.as_bytes()).with_context(describe_path)
}

/// Polls a condition until it holds or `limit` expires, and returns whether it held. For use
/// outside the async runtime.
pub fn wait_until(limit: Duration, condition: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + limit;
    while !condition() {
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::park_timeout(Duration::from_millis(5));
    }

    true
}
