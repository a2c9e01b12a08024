//! The devices of ZFS pools and the keys of their datasets. Neither is in sysfs, so they come from
//! the script output (`-H`) of `zpool` and `zfs`.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use super::kernel::KernelPaths;
use crate::platform::timeouts;
use crate::providers::luks2::run::process_output;

/// Timeout for reading one pool. The programs block while a pool is suspended.
const POOL_TIMEOUT: Duration = Duration::from_secs(10);
/// Size in bytes up to which a dataset counts as empty. Installers create several datasets without
/// files, each of about 200 KiB.
const MAX_EMPTY_DATASET_BYTES: u64 = 1 << 20;

/// The key of a dataset's native encryption.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Key {
    /// The dataset has no native encryption.
    None,
    /// The key is in the existing file with this canonical path.
    File(PathBuf),
    /// The key is typed, fetched from a server, or in a file that does not exist now.
    Elsewhere,
}

/// A file system or a volume (zvol) of a pool.
#[derive(Debug)]
pub(super) struct Dataset {
    pub(super) key: Key,
    pub(super) is_volume: bool,
    pub(super) has_data: bool,
}

/// An imported pool.
#[derive(Debug)]
pub(super) struct Pool {
    /// The paths of all devices, including logs, caches and spares. A missing device has its GUID
    /// instead of a path.
    pub(super) devices: Vec<PathBuf>,
    pub(super) datasets: BTreeMap<String, Dataset>,
}

impl Pool {
    /// Reads the pool with this name.
    ///
    /// # Errors
    /// Fails if a program is missing, fails, hangs or prints a line of an unknown form.
    pub(super) fn read(kernel: &KernelPaths, name: &str) -> io::Result<Self> {
        let dependency = format!("{} for {name}", kernel.program("zpool").display());
        let kernel = kernel.clone();
        let name = name.to_owned();

        timeouts::call_sync(&dependency, POOL_TIMEOUT, move || {
            let device_list = run_program(&kernel.program("zpool"), &["list", "-vHPL", &name])?;

            let columns = "name,type,referenced,encryptionroot,keylocation";
            let args = ["list", "-Hpr", "-t", "filesystem,volume", "-o", columns, &name];
            let dataset_list = run_program(&kernel.program("zfs"), &args)?;

            let datasets = parse_datasets(&kernel, &dataset_list)?;
            Ok(Self { devices: parse_devices(&device_list), datasets })
        })
    }
}

/// Returns the name of the pool that contains a dataset or snapshot.
pub(super) fn pool_of(dataset: &str) -> &str {
    dataset.split_once(['/', '@']).map_or(dataset, |(pool, _)| pool)
}

fn run_program(program: &Path, args: &[&str]) -> io::Result<String> {
    let name = program.display();
    let output = Command::new(program)
        .args(args)
        .env_clear()
        .stdin(Stdio::null())
        .output()
        .map_err(|error| io::Error::other(format!("{name}: {error}")))?;

    let result = process_output(output.status, output.stdout.into(), &output.stderr);
    if result.code != 0 {
        let code = result.code;
        let message = result.stderr;
        return Err(io::Error::other(format!("{name} exited with code {code}: {message}")));
    }

    Ok(String::from_utf8_lossy(&result.output).into_owned())
}

/// Returns the leaves of the device tree, without groups such as `mirror-0` and `cache`.
fn parse_devices(output: &str) -> Vec<PathBuf> {
    output
        .lines()
        .filter_map(|line| line.trim_start().split('\t').next())
        .filter(|name| name.starts_with('/') || name.parse::<u64>().is_ok())
        .map(PathBuf::from)
        .collect()
}

fn parse_datasets(kernel: &KernelPaths, output: &str) -> io::Result<BTreeMap<String, Dataset>> {
    let malformed_line_error = || io::Error::other("zfs list printed a line of an unknown form");
    let mut datasets: BTreeMap<String, Dataset> = BTreeMap::new();
    for line in output.lines() {
        let fields: Vec<&str> = line.split('\t').collect();
        let &[name, kind, bytes, encryption_root, location] = fields.as_slice() else {
            return Err(malformed_line_error());
        };

        // Only an encryption root has a key location; other datasets inherit the key of their root.
        // That root is already in `datasets`, because a parent is listed before its children.
        let key = match encryption_root {
            "-" => Key::None,
            root if root == name => key_file_at(kernel, location).map_or(Key::Elsewhere, Key::File),
            root => datasets.get(root).map_or(Key::Elsewhere, |root| root.key.clone()),
        };
        let has_data =
            bytes.parse::<u64>().map_err(|_| malformed_line_error())? > MAX_EMPTY_DATASET_BYTES;
        datasets.insert(name.to_owned(), Dataset { key, is_volume: kind == "volume", has_data });
    }

    Ok(datasets)
}

/// Returns the canonical path of the key file at a `keylocation`; `None` unless that file exists.
fn key_file_at(kernel: &KernelPaths, location: &str) -> Option<PathBuf> {
    let relative = location.strip_prefix("file:///")?;
    let file = kernel.root.join(relative).canonicalize().ok().filter(|file| file.is_file())?;
    Some(Path::new("/").join(file.strip_prefix(&kernel.root).ok()?))
}
