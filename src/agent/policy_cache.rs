//! The cluster's policy for this device, as last received from the servers and persisted across
//! restarts. The agent's own configuration can only make it stricter.

use std::io;
use std::path::{Path, PathBuf};

use holdfast_core::domain::Rules;
use holdfast_core::fs::{FileSystem as _, StdFs};
use parking_lot::Mutex;

/// The cached policy rules for this device.
#[derive(Debug)]
pub(super) struct PolicyCache {
    file: PathBuf,
    text: Mutex<String>,
}

impl PolicyCache {
    /// Loads the cached policy. Without a file, no rules apply until a server sends them.
    pub(super) fn open(state_dir: &Path) -> Self {
        let file = state_dir.join("policy.toml");
        let text = match std::fs::read(&file) {
            Ok(text) => {
                let text = String::from_utf8_lossy(&text).into_owned();
                if let Err(error) = text.parse::<toml::Table>() {
                    tracing::warn!(path = %file.display(), %error, event = "agent.policy_cache_damaged", "the saved policy is damaged: the next report brings it again");
                }
                text
            }
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(path = %file.display(), %error, event = "agent.policy_cache_unreadable", "the saved policy can't be read: the next report brings it again");
                }
                String::new()
            }
        };
        Self { file, text: Mutex::new(text) }
    }

    /// Returns the rules. Rules from a newer cluster that this agent does not know are left to the
    /// servers, which evaluate its reports.
    pub(super) fn rules(&self) -> Rules {
        let mut known: toml::Table = self.text.lock().parse().unwrap_or_default();
        known.retain(|name, value| {
            let one = toml::Table::from_iter([(name.to_owned(), value.clone())]);
            one.try_into::<Rules>().is_ok()
        });
        known.try_into().unwrap_or_default()
    }

    /// Saves the policy that a server sent.
    pub(super) fn save(&self, text: &str) {
        let mut kept = self.text.lock();
        if *kept == text {
            return;
        }
        tracing::info!(policy = text.trim_end().replace('\n', ", "), "the policy has changed");
        text.clone_into(&mut kept);
        if let Err(error) = StdFs.write_atomically(&self.file, text.as_bytes()) {
            tracing::warn!(path = %self.file.display(), %error, event = "agent.policy_cache_save_failed", "the policy can't be saved");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_policy_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let cache = PolicyCache::open(dir.path());
        assert_eq!(cache.rules(), Rules::default());
        cache.save("report_minutes = 30\n");
        assert_eq!(PolicyCache::open(dir.path()).rules().report_minutes, Some(30));
        cache.save("from_the_future = 1\nescrow_key_packages = false\n");
        let known = Rules { escrow_key_packages: Some(false), ..Rules::default() };
        assert_eq!(cache.rules(), known);
    }
}
