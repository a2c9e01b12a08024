//! What this device has learned from the servers, persisted across restarts.
//!
//! - The newest escrow key epoch. An attacker who has the private key of an old epoch can read
//!   everything encrypted to it. A server that presents an older escrow key than one seen before
//!   therefore gets no recovery key, and waiting for the agent to restart must not defeat this
//!   check.
//! - The cluster's policy for this device. The agent's own configuration can only make it stricter.
//! - The exemptions of this device and its volumes.
//! - The disclosed keys that wait for a new passphrase.
//! - The keys on attached volumes on which other systems rely.
//! - The current addresses of the servers.

use std::io;
use std::path::Path;

use holdfast_client::EscrowEpoch;
use holdfast_core::domain::{CipherSuite, ClusterId, Epoch, Rules, Timestamp};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::addresses::LearnedAddresses;
use crate::state::file::{State, StateFile};
use crate::state::fs::StateFs;
use crate::volume::deferrals::Deferrals;
use crate::volume::exemptions::Exemptions;
use crate::volume::other_keys::OtherKeys;

/// The stored end of a grace period that is over. It is in the past by any clock.
const GRACE_ENDED_MS: u64 = 0;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ServerState {
    escrow_key: Option<SavedEpoch>,
    /// The cluster's policy for this device in TOML, as the servers sent it.
    policy: String,
    /// The end of the grace period by the local clock, in milliseconds since the Unix epoch; 0 if
    /// it has ended, and `None` until a server has sent a policy.
    grace_ends_ms: Option<u64>,
    exemptions: Exemptions,
    #[serde(default)]
    deferrals: Deferrals,
    #[serde(default)]
    other_keys: OtherKeys,
    addresses: Option<LearnedAddresses>,
}

impl State for ServerState {
    const FORMAT: &'static str = "holdfast agent servers v1";
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedEpoch {
    cluster: ClusterId,
    epoch: u32,
    suite: CipherSuite,
}

/// The newest escrow key epoch and the policy that the servers have sent.
#[derive(Debug)]
pub(crate) struct ServerCache {
    file: StateFile<ServerState>,
    state: Mutex<ServerState>,
}

impl ServerCache {
    /// Loads the saved escrow key epoch and policy from the state directory. An unreadable file is
    /// treated as missing: keys can still be escrowed, to whichever escrow key the servers present
    /// next, and no rules apply until a server sends them.
    pub(crate) fn open(state_dir: &Path) -> Self {
        let file = StateFile::<ServerState>::new(StateFs, state_dir.join("servers.json"));
        let state = file.read().unwrap_or_else(|error| {
            tracing::error!(
                path = %file.path().display(),
                %error,
                event = "agent.server_cache_unreadable",
                "the saved escrow key epoch and policy can't be read: the next ones that a server \
                 presents are accepted"
            );
            None
        }).unwrap_or_default();

        if let Err(error) = state.policy.parse::<toml::Table>() {
            tracing::warn!(
                path = %file.path().display(),
                %error,
                event = "agent.policy_cache_damaged",
                "the saved policy is damaged: the next report brings it again"
            );
        }

        Self { file, state: Mutex::new(state) }
    }

    /// Returns the newest epoch seen for the cluster that issued the device's certificate, or epoch
    /// 0 if there is none. Epochs of a cluster that the device has left are ignored.
    pub(crate) fn newest_epoch(&self, cluster: ClusterId) -> EscrowEpoch {
        let saved_epoch =
            self.state.lock().escrow_key.filter(|saved_epoch| saved_epoch.cluster == cluster);
        EscrowEpoch {
            cluster,
            epoch: Epoch::new(saved_epoch.map_or(0, |saved_epoch| saved_epoch.epoch)),
        }
    }

    /// Saves the epoch that the servers now present, which has been checked against the previous
    /// one. A write failure must not leave a volume without a key, so it is only logged, and the
    /// write is retried with the next key or report.
    pub(crate) fn save_epoch(&self, newest: EscrowEpoch, suite: CipherSuite) {
        let mut state = self.state.lock();
        let cluster = newest.cluster;
        let epoch = newest.epoch.get();
        let previous_epoch = state.escrow_key.replace(SavedEpoch { cluster, epoch, suite });

        // A weaker cipher suite is accepted: the epoch is signed and newer, and refusing it would
        // only leave a volume without a key. The downgrade is logged, because restoring an older
        // backup reverts the suite without anyone having chosen that.
        if previous_epoch.is_some_and(|previous_epoch| {
            previous_epoch.cluster == cluster && suite.is_downgrade_from(previous_epoch.suite)
        }) {
            tracing::warn!(
                epoch,
                %suite,
                event = "agent.escrow_suite_downgraded",
                "the escrow key no longer has a post-quantum cipher suite: new recovery keys are \
                 encrypted without one. If that is not intended, run `holdfast escrow-key rotate \
                 --suite x-wing`"
            );
        }

        if let Err(error) = self.update_file(state.escrow_key, |_| {}) {
            tracing::warn!(
                path = %self.file.path().display(),
                %error,
                event = "agent.escrow_epoch_save_failed",
                "the epoch of the newest escrow key can't be saved"
            );
        }
    }

    /// Returns the policy's rules. Rules that this agent cannot parse, such as those of a newer
    /// cluster, are skipped. The servers still evaluate them from the agent's reports.
    pub(crate) fn rules(&self) -> Rules {
        let mut known_rules: toml::Table = self.state.lock().policy.parse().unwrap_or_default();
        known_rules.retain(|name, value| {
            toml::Table::from_iter([(name.to_owned(), value.clone())]).try_into::<Rules>().is_ok()
        });

        // The fallback is unreachable, because each remaining rule was parsed successfully above.
        known_rules.try_into().unwrap_or_default()
    }

    /// Saves the policy that a server sent.
    pub(crate) fn save_policy(&self, text: &str) {
        let mut state = self.state.lock();
        if state.policy != text {
            tracing::info!(policy = text.trim_end().replace('\n', ", "), "the policy has changed");
            text.clone_into(&mut state.policy);
        }

        let outcome =
            self.update_file(state.escrow_key, |saved| text.clone_into(&mut saved.policy));
        if let Err(error) = outcome {
            tracing::warn!(
                path = %self.file.path().display(),
                %error,
                event = "agent.policy_cache_save_failed",
                "the policy can't be saved"
            );
        }
    }

    /// Returns the end of the grace period; `None` if no server has sent a policy yet.
    pub(crate) fn grace_ends(&self) -> Option<Timestamp> {
        self.state.lock().grace_ends_ms.map(Timestamp::from_millis)
    }

    /// Saves the remaining grace period. The servers send a duration, because this machine's clock
    /// may differ from theirs.
    pub(crate) fn save_grace(&self, remaining_ms: u64, now: Timestamp) {
        let has_ended = remaining_ms == 0;
        let ends_ms =
            if has_ended { GRACE_ENDED_MS } else { now.as_millis().saturating_add(remaining_ms) };
        let mut state = self.state.lock();
        state.grace_ends_ms = Some(ends_ms);

        let outcome =
            self.update_file(state.escrow_key, |saved| saved.grace_ends_ms = Some(ends_ms));
        if let Err(error) = outcome {
            tracing::warn!(
                path = %self.file.path().display(),
                %error,
                event = "agent.policy_cache_save_failed",
                "the end of the grace period can't be saved"
            );
        }
    }

    /// Returns the exemptions that a server sent last.
    pub(crate) fn exemptions(&self) -> Exemptions {
        self.state.lock().exemptions.clone()
    }

    /// Saves the exemptions that a server sent.
    pub(crate) fn save_exemptions(&self, exemptions: Exemptions) {
        let mut state = self.state.lock();
        state.exemptions = exemptions.clone();

        let outcome = self.update_file(state.escrow_key, |saved| saved.exemptions = exemptions);
        if let Err(error) = outcome {
            tracing::warn!(
                path = %self.file.path().display(),
                %error,
                event = "agent.policy_cache_save_failed",
                "the exemptions from the policy can't be saved"
            );
        }
    }

    /// Returns the deferred rotations that a server sent last.
    pub(crate) fn deferrals(&self) -> Deferrals {
        self.state.lock().deferrals.clone()
    }

    /// Saves the deferred rotations that a server sent.
    pub(crate) fn save_deferrals(&self, deferrals: Deferrals) {
        let mut state = self.state.lock();
        state.deferrals = deferrals.clone();

        let outcome = self.update_file(state.escrow_key, |saved| saved.deferrals = deferrals);
        if let Err(error) = outcome {
            tracing::warn!(
                path = %self.file.path().display(),
                %error,
                event = "agent.policy_cache_save_failed",
                "the deferred rotations can't be saved"
            );
        }
    }

    /// Returns the classification of other systems' keys that a server sent last.
    pub(crate) fn other_keys(&self) -> OtherKeys {
        self.state.lock().other_keys.clone()
    }

    /// Saves the classification of other systems' keys that a server sent.
    pub(crate) fn save_other_keys(&self, keys: OtherKeys) {
        let mut state = self.state.lock();
        state.other_keys = keys.clone();

        let outcome = self.update_file(state.escrow_key, |saved| saved.other_keys = keys);
        if let Err(error) = outcome {
            tracing::warn!(
                path = %self.file.path().display(),
                %error,
                event = "agent.policy_cache_save_failed",
                "the list of other systems' keys can't be saved"
            );
        }
    }

    /// Returns the addresses that a server sent last, unless the `configured` ones have changed
    /// since.
    pub(crate) fn addresses(&self, configured: &[String]) -> Option<LearnedAddresses> {
        self.state.lock().addresses.clone().filter(|learned| learned.applies_to(configured))
    }

    /// Saves the addresses that a server sent. Returns true if they differ from the previous ones.
    pub(crate) fn save_addresses(&self, learned: LearnedAddresses) -> bool {
        let mut state = self.state.lock();
        let previous = state.addresses.replace(learned.clone());
        if previous.as_ref().is_some_and(|previous| previous.addresses != learned.addresses) {
            let addresses = learned.addresses.join(", ");
            tracing::info!(addresses, "the addresses of the servers have changed");
        }

        let outcome = self.update_file(state.escrow_key, |saved| saved.addresses = Some(learned));
        if let Err(error) = outcome {
            tracing::warn!(
                path = %self.file.path().display(),
                %error,
                event = "agent.server_addresses_save_failed",
                "the addresses of the servers can't be saved: they are lost if the agent restarts"
            );
        }

        previous != state.addresses
    }

    /// Writes the epoch and one other change to the file. All other values are taken from the file,
    /// not from memory, so that a policy that is too large to save cannot prevent the epoch from
    /// being saved. An unreadable file is replaced.
    fn update_file(
        &self,
        escrow_key: Option<SavedEpoch>,
        change: impl FnOnce(&mut ServerState),
    ) -> io::Result<()> {
        let saved_state = self.file.read().map(Option::unwrap_or_default).ok();
        let mut new_state = saved_state.clone().unwrap_or_default();
        new_state.escrow_key = escrow_key.or(new_state.escrow_key);
        change(&mut new_state);
        if saved_state.as_ref() == Some(&new_state) { Ok(()) } else { self.file.write(&new_state) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);

    fn epoch(number: u32) -> EscrowEpoch {
        EscrowEpoch { cluster: CLUSTER, epoch: Epoch::new(number) }
    }

    #[test]
    fn newest_epoch_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let first = ServerCache::open(dir.path());
        assert_eq!(first.newest_epoch(CLUSTER), epoch(0));

        for number in [1, 2] {
            first.save_epoch(epoch(number), CipherSuite::X25519);
            for cache in [&first, &ServerCache::open(dir.path())] {
                assert_eq!(cache.newest_epoch(CLUSTER), epoch(number));
            }
        }

        let other = ClusterId::from_bytes([8; 16]);
        assert_eq!(first.newest_epoch(other), EscrowEpoch { cluster: other, epoch: Epoch::new(0) });
    }

    #[test]
    fn damaged_or_newer_format_file_is_ignored_and_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let cache = ServerCache::open(dir.path());
        cache.save_epoch(epoch(3), CipherSuite::X25519);
        let good = std::fs::read_to_string(cache.file.path()).unwrap();

        for bad in ["", "{", &good.replace("v1", "v2"), &good.replace("3", "-3")] {
            crate::config::tests::write(cache.file.path(), bad);
            let reopened = ServerCache::open(dir.path());
            assert_eq!(reopened.newest_epoch(CLUSTER), epoch(0), "{bad}");
            reopened.save_epoch(epoch(1), CipherSuite::X25519);
            assert_eq!(ServerCache::open(dir.path()).newest_epoch(CLUSTER), epoch(1));
        }
    }

    #[test]
    fn cached_policy_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let cache = ServerCache::open(dir.path());
        assert_eq!(cache.rules(), Rules::default());

        cache.save_policy("report_minutes = 30\n");
        assert_eq!(ServerCache::open(dir.path()).rules().report_minutes, Some(30));

        cache.save_policy("from_the_future = 1\nescrow_key_packages = false\n");
        let known = Rules { escrow_key_packages: Some(false), ..Rules::default() };
        assert_eq!(cache.rules(), known);
    }

    #[test]
    fn learned_addresses_survive_a_restart_but_not_a_change_of_the_configured_ones() {
        let dir = tempfile::tempdir().unwrap();
        let [configured, offered] = ["a:1", "b:1"].map(|address| vec![address.to_owned()]);
        let learned = LearnedAddresses::new(&offered, None, &configured, None).unwrap();

        assert!(ServerCache::open(dir.path()).save_addresses(learned.clone()));
        let cache = ServerCache::open(dir.path());
        assert!(!cache.save_addresses(learned.clone()));

        assert_eq!(cache.addresses(&configured), Some(learned));
        assert_eq!(cache.addresses(&["c:1".to_owned()]), None);
    }

    #[test]
    fn epoch_and_policy_do_not_overwrite_each_other() {
        let dir = tempfile::tempdir().unwrap();
        let saved = || {
            let cache = ServerCache::open(dir.path());
            (cache.newest_epoch(CLUSTER), cache.rules().report_minutes)
        };
        let cache = ServerCache::open(dir.path());

        cache.save_epoch(epoch(1), CipherSuite::X25519);
        cache.save_policy("report_minutes = 30\n");
        assert_eq!(saved(), (epoch(1), Some(30)));

        // A hostile server must not be able to reset or freeze the epoch with an oversized policy.
        cache.save_policy(&"#".repeat(2 * 1024 * 1024));
        cache.save_epoch(epoch(2), CipherSuite::X25519);
        assert_eq!(saved(), (epoch(2), Some(30)));
    }
}
