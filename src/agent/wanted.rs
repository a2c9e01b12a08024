//! What the cluster's policy wants of this device, as servers have said last, also over restarts. The agent's own configuration can only add to
//! it.

use std::io;
use std::path::{Path, PathBuf};

use holdfast_core::domain::Rules;
use holdfast_core::fs::{FileSystem as _, StdFs};
use parking_lot::Mutex;

/// The rules for this device.
#[derive(Debug)]
pub(super) struct Wanted {
    file: PathBuf,
    text: Mutex<String>,
}

impl Wanted {
    /// Reads them. Without a file nothing is wanted until a server says so.
    pub(super) fn open(state_dir: &Path) -> Self {
        let file = state_dir.join("policy.toml");
        let text = match std::fs::read(&file) {
            Ok(text) => {
                let text = String::from_utf8_lossy(&text).into_owned();
                if let Err(error) = text.parse::<toml::Table>() {
                    tracing::warn!(path = %file.display(), %error, "the saved policy is damaged: the next report brings it again");
                }
                text
            }
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(path = %file.display(), %error, "the saved policy can't be read: the next report brings it again");
                }
                String::new()
            }
        };
        Self { file, text: Mutex::new(text) }
    }

    /// The rules. Those of a newer cluster, which this agent doesn't know, are left to the servers: they judge what it reports.
    pub(super) fn rules(&self) -> Rules {
        let mut known: toml::Table = self.text.lock().parse().unwrap_or_default();
        known.retain(|name, value| {
            let one = toml::Table::from_iter([(name.to_owned(), value.clone())]);
            one.try_into::<Rules>().is_ok()
        });
        known.try_into().unwrap_or_default()
    }

    /// Keeps what a server has said.
    pub(super) fn keep(&self, text: &str) {
        let mut kept = self.text.lock();
        if *kept == text {
            return;
        }
        tracing::info!(policy = text.trim_end().replace('\n', ", "), "the policy has changed");
        text.clone_into(&mut kept);
        if let Err(error) = StdFs.write_atomically(&self.file, text.as_bytes()) {
            tracing::warn!(path = %self.file.display(), %error, "the policy can't be saved");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_server_has_said_outlives_the_agent() {
        let dir = tempfile::tempdir().unwrap();
        let wanted = Wanted::open(dir.path());
        assert_eq!(wanted.rules(), Rules::default());
        wanted.keep("report_minutes = 30\n");
        assert_eq!(Wanted::open(dir.path()).rules().report_minutes, Some(30));
        wanted.keep("from_the_future = 1\nescrow_key_packages = false\n");
        let known = Rules { escrow_key_packages: Some(false), ..Rules::default() };
        assert_eq!(wanted.rules(), known);
    }
}
