//! The file with the last good addresses, with which a process that starts while the name servers
//! are down still reaches the servers.
//!
//! The file only decides where a connection is opened. The certificate there is verified against
//! the name, as always.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::resolver::SYSTEM;
use crate::fs::Fs;

const FILE: &str = "resolved-names.json";
/// Maximum size of the file, in bytes. The resolver's limits on names and addresses keep it
/// smaller.
const MAX_FILE_BYTES: u64 = 128 * 1024;

type Known = BTreeMap<String, Vec<IpAddr>>;

/// The file `resolved-names.json` in a state directory. Its methods block on the disk.
#[derive(Debug)]
pub struct SavedAddresses {
    fs: Fs,
    path: PathBuf,
    state: Mutex<FileState>,
}

#[derive(Debug)]
struct FileState {
    content: Known,
    is_failing: bool,
}

impl SavedAddresses {
    /// Passes the addresses that are saved in `dir` to the resolver. An unreadable file is logged
    /// and ignored.
    pub fn load(fs: impl Into<Fs>, dir: &Path) -> Self {
        let fs = fs.into();
        let path = dir.join(FILE);
        let content = read(&fs, &path).unwrap_or_else(|error| {
            tracing::warn!(
                path = %path.display(),
                %error,
                event = "names.load_failed",
                "the saved addresses can't be read; connections need the name servers until the \
                 file is written again"
            );
            Known::new()
        });

        SYSTEM.seed(&content);
        Self { fs, path, state: Mutex::new(FileState { content, is_failing: false }) }
    }

    /// Saves the resolver's addresses if they have changed in more than their order. The first of
    /// a series of failures is logged.
    pub fn save(&self) {
        let addresses = SYSTEM.known();
        let mut state = self.state.lock();
        if pairs(&addresses) == pairs(&state.content) {
            return;
        }

        match self.write(&addresses) {
            Ok(()) => *state = FileState { content: addresses, is_failing: false },
            Err(_) if state.is_failing => {}
            Err(error) => {
                state.is_failing = true;
                tracing::warn!(
                    %error,
                    event = "names.save_failed",
                    "the resolved addresses can't be saved; after a restart, connections may need \
                     the name servers"
                );
            }
        }
    }

    fn write(&self, addresses: &Known) -> io::Result<()> {
        let bytes = serde_json::to_vec_pretty(addresses)?;
        self.fs.write_atomically(&self.path, &bytes)
    }
}

fn pairs(addresses_by_host: &Known) -> BTreeSet<(&String, &IpAddr)> {
    addresses_by_host
        .iter()
        .flat_map(|(name, addresses)| addresses.iter().map(move |address| (name, address)))
        .collect()
}

fn read(fs: &Fs, path: &Path) -> io::Result<Known> {
    match fs.file_len(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Known::new()),
        Err(error) => Err(error),
        Ok(bytes) if bytes > MAX_FILE_BYTES => Err(io::ErrorKind::FileTooLarge.into()),
        Ok(_) => Ok(serde_json::from_slice(&fs.read_file(path)?)?),
    }
}
