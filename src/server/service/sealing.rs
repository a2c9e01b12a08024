//! Whether this node can open keys: it holds the unlocked keyring, and unlocks it when it can.
//!
//! A root key that is read from a file is used and forgotten. One that came in shares is kept beside the keyring that it
//! opened, since nobody else here could open the next epoch with it; both are forgotten at the seal.

mod opener;
mod refresh;
mod why;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_core::causes::with_causes;
use holdfast_core::crypto::{KeyringParts, RootKey, UnlockedKeyring, system_rng};
use holdfast_core::domain::{ClusterId, Epoch};
use holdfast_replication::raft::RaftError;
use holdfast_state::{Heads, Keyring};
use parking_lot::{Mutex, RwLock};

pub use self::opener::Opener;
pub use self::refresh::{check_key_file, heed_seal, refresh_sealing};
use self::why::Why;
use super::ServiceError;
use super::keyring_parts::keyring_parts;
use super::unsealing::Progress;

/// Holder of the unlocked keyring.
pub struct Sealing {
    cluster: ClusterId,
    key_file: Option<PathBuf>,
    data_dir: PathBuf,
    /// Whether it asks other members for the root key.
    asks_peers: bool,
    state: RwLock<State>,
    /// Shares that this node was given so far.
    pub(super) progress: Mutex<Option<Progress>>,
}

enum State {
    Sealed(Why),
    Unsealed(Unsealed),
}

struct Unsealed {
    opener: Arc<dyn Opener>,
    parts: Option<KeyringParts>,
    /// Only if it came in shares.
    root: Option<Arc<RootKey>>,
    /// How often the cluster had been sealed by then.
    seals: u64,
    /// Why a newer keyring can't be unlocked, if that was said already.
    trouble: Option<String>,
    /// Why the file of the root key is of no use, if this node has the key from elsewhere.
    useless_file: Option<String>,
    /// The newest epoch, if it is only in that one: what is sealed to it does not open here.
    lacks: Option<Epoch>,
}

/// How often the cluster was sealed, and whether it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SealMark {
    /// How often.
    pub seals: u64,
    /// Whether it is now.
    pub sealed: bool,
}

impl From<&Heads> for SealMark {
    fn from(heads: &Heads) -> Self {
        Self { seals: heads.seals, sealed: heads.sealed }
    }
}

/// What [`refresh_sealing`] changed, for logs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Nothing.
    None,
    /// The node can open keys now.
    Unsealed,
    /// The node can't, for a new reason.
    Sealed(String),
}

impl Sealing {
    /// For a node that may read the root key from `key_file`, if there is one.
    pub fn new(cluster: ClusterId, key_file: Option<PathBuf>, data_dir: PathBuf) -> Self {
        let state = RwLock::new(State::Sealed(Why::NotInitialised));
        let progress = Mutex::new(None);
        Self { cluster, key_file, data_dir, asks_peers: false, state, progress }
    }

    /// The same for a node that asks other members for the root key, if `asks`: whoever looks why it is sealed hears of that.
    #[must_use]
    pub fn asking_peers(self, asks: bool) -> Self {
        Self { asks_peers: asks, ..self }
    }

    /// Already unsealed, by something that opens keys.
    pub fn with_opener(cluster: ClusterId, opener: Arc<dyn Opener>) -> Self {
        let state = State::Unsealed(Unsealed {
            opener,
            parts: None,
            root: None,
            seals: 0,
            trouble: None,
            useless_file: None,
            lacks: None,
        });
        let (state, progress) = (RwLock::new(state), Mutex::new(None));
        let data_dir = PathBuf::new();
        Self { cluster, key_file: None, data_dir, asks_peers: false, state, progress }
    }

    /// Why the node can't open keys; `None` if it can.
    pub fn sealed_because(&self) -> Option<String> {
        match &*self.state.read() {
            State::Sealed(why) => Some(why.to_string()),
            State::Unsealed(_) => None,
        }
    }

    /// Why the node can't open all keys: it is sealed, or lacks the newest epoch. `None` if it can.
    pub fn lacks_keys_because(&self) -> Option<String> {
        match &*self.state.read() {
            State::Sealed(why) => Some(why.to_string()),
            State::Unsealed(Unsealed { lacks: Some(epoch), trouble, .. }) => {
                let why = trouble.as_deref().unwrap_or("it was not unlocked yet");
                Some(format!("no key of epoch {epoch} or newer opens here: {why}"))
            }
            State::Unsealed(_) => None,
        }
    }

    /// The newest epoch that this node has opened: sealed something to it and opened that again. `None` if it is sealed, and
    /// has opened none.
    pub fn newest_opened(&self) -> Option<Epoch> {
        match &*self.state.read() {
            State::Sealed(_) => None,
            State::Unsealed(unsealed) => Some(unsealed.parts.as_ref()?.epochs.last()?.epoch),
        }
    }

    /// Whether it may read the root key from a file.
    pub const fn reads_key_file(&self) -> bool {
        self.key_file.is_some()
    }

    /// Why it can't open what was made since it was unsealed: a newer epoch, or anything after its next restart, because the
    /// root key was changed. `None` if it can.
    pub fn trouble(&self) -> Option<String> {
        match &*self.state.read() {
            State::Sealed(_) => None,
            State::Unsealed(unsealed) => {
                unsealed.trouble.clone().or_else(|| unsealed.useless_file.clone())
            }
        }
    }

    /// What opens keys.
    ///
    /// # Errors
    /// [`ServiceError::Sealed`] if the node has no unlocked keyring; [`RaftError::NoLeader`] if it only waits for a quorum.
    pub fn opener(&self) -> Result<Arc<dyn Opener>, ServiceError> {
        match &*self.state.read() {
            // Soon over, and by itself: whoever asks should ask again, and fetch nobody.
            State::Sealed(Why::Confirming | Why::Unconfirmed(_)) => Err(RaftError::NoLeader.into()),
            State::Sealed(why) => Err(ServiceError::Sealed(why.to_string())),
            State::Unsealed(unsealed) => Ok(Arc::clone(&unsealed.opener)),
        }
    }

    /// The root key: the one that it keeps, or the one in its file.
    ///
    /// # Errors
    /// If it has none.
    pub fn root_key(&self) -> Result<Arc<RootKey>, ServiceError> {
        if let State::Unsealed(Unsealed { root: Some(root), .. }) = &*self.state.read() {
            return Ok(Arc::clone(root));
        }
        self.read_root_key().map(Arc::new)
    }

    /// The root key that wrapped this keyring: the one that is kept, unless the cluster has another one by now.
    fn root_key_for(&self, parts: &KeyringParts) -> Result<Arc<RootKey>, ServiceError> {
        let kept = self.root_key()?;
        match kept.check(self.cluster, &parts.root_check) {
            Err(_) if self.key_file.is_some() => self.read_root_key().map(Arc::new),
            Ok(()) | Err(_) => Ok(kept),
        }
    }

    /// The root key that wraps this keyring, of a node that can open keys.
    ///
    /// # Errors
    /// If it can't, or has an older root key.
    pub(super) fn root_key_of(&self, keyring: &Keyring) -> Result<Arc<RootKey>, ServiceError> {
        self.opener()?;
        let root = self.root_key_for(&keyring_parts(keyring))?;
        let right = root.check(self.cluster, &keyring.root_check);
        right.map_err(|error| ServiceError::Sealed(error.to_string())).map(|()| root)
    }

    fn read_root_key(&self) -> Result<RootKey, ServiceError> {
        let Some(path) = self.key_file.as_deref() else {
            return Err(ServiceError::Sealed("no auto_unseal_key_file is configured".to_owned()));
        };
        RootKey::load(path, &self.data_dir)
            .map_err(|error| ServiceError::Sealed(describe(&error, Some(path))))
    }

    /// Forgets what counts no more: the opened keys if the cluster is sealed, or was since, and shares that are too old.
    fn heed(&self, mark: SealMark) -> Change {
        self.forget_old_shares(mark.seals);
        if mark.sealed {
            return self.forget();
        }
        // Sealed and unsealed again since: what was opened before that counts no more.
        self.forget_before(mark.seals);
        Change::None
    }

    /// Whether it has yet to open this keyring, and has a root key to try, or a file of one.
    fn may_unlock(&self, keyring: &Keyring) -> bool {
        let keeps_root =
            matches!(&*self.state.read(), State::Unsealed(unsealed) if unsealed.root.is_some());
        (self.key_file.is_some() || keeps_root) && !self.has_opened(keyring)
    }

    /// Says what is waited for, to who looks meanwhile. It is no news for the log: every start comes by here.
    fn await_quorum(&self) {
        let mut state = self.state.write();
        if matches!(&*state, State::Sealed(Why::NotInitialised)) {
            *state = State::Sealed(Why::Confirming);
        }
    }

    /// Stays as it is because no quorum answers.
    fn stay_unconfirmed(&self, keyring: Option<&Keyring>) -> Change {
        match keyring {
            // It takes shares, whoever answers.
            Some(keyring) if keyring.shares.is_some() => {
                self.stay_sealed(keyring, ServiceError::Sealed(why::UNCONFIRMED.to_owned()))
            }
            Some(_) => {
                self.seal(Why::Unconfirmed(self.or_by_peers(why::UNCONFIRMED.to_owned())), keyring)
            }
            None => self.seal(Why::Unconfirmed(why::UNCONFIRMED.to_owned()), None),
        }
    }

    /// Unlocks this keyring if it is new. A quorum has to have confirmed both, since this may read the file of the root key.
    fn unlock(&self, keyring: &Keyring, mark: SealMark) -> Change {
        let parts = keyring_parts(keyring);
        if mark.sealed || self.knows(&parts) {
            return Change::None;
        }
        let unlocked = self.root_key_for(&parts).and_then(|root| {
            UnlockedKeyring::unlock(&root, self.cluster, &parts, &mut system_rng())
                .map_err(|error| ServiceError::Sealed(describe(&error, self.key_file.as_deref())))
        });
        match unlocked {
            Ok(unlocked) => {
                self.install(unlocked, parts, None, mark.seals);
                Change::Unsealed
            }
            Err(error) => self.stay_sealed(keyring, error),
        }
    }

    /// Whether it has opened the keyring as it is stored now.
    pub(super) fn has_opened(&self, keyring: &Keyring) -> bool {
        self.knows(&keyring_parts(keyring))
    }

    fn knows(&self, parts: &KeyringParts) -> bool {
        match &*self.state.read() {
            State::Unsealed(unsealed) => unsealed.parts.as_ref().is_none_or(|known| known == parts),
            State::Sealed(_) => false,
        }
    }

    /// Takes an unlocked keyring, and the root key if there is no other place to have it from. A root key that is kept stays if it wraps
    /// this keyring: an older one would stand in the way of its file.
    pub(super) fn install(
        &self,
        keyring: UnlockedKeyring,
        parts: KeyringParts,
        root: Option<Arc<RootKey>>,
        seals: u64,
    ) {
        let mut state = self.state.write();
        let kept = match &*state {
            State::Unsealed(Unsealed { root, .. }) => root.clone(),
            State::Sealed(_) => None,
        };
        let kept = kept.filter(|kept| kept.check(self.cluster, &parts.root_check).is_ok());
        let (opener, parts, root) = (Arc::new(keyring), Some(parts), root.or(kept));
        *state = State::Unsealed(Unsealed {
            opener,
            parts,
            root,
            seals,
            trouble: None,
            useless_file: None,
            lacks: None,
        });
        drop(state);
        *self.progress.lock() = None;
    }

    /// Looks whether the file of the root key has the one that counts, while this node has that from elsewhere: from another server, or from
    /// `holdfast operator rekey --key-file`, which comes before the new file. Then it is left to the file. Else the next start may find nobody who
    /// has it. That a file is still of use from which the key came is looked at only if this is `thorough`.
    pub(super) fn look_at_key_file(&self, keyring: &Keyring, thorough: bool) {
        // Where the root key is split a file is no help.
        if self.key_file.is_none() || keyring.shares.is_some() {
            return;
        }
        let kept = match &*self.state.read() {
            State::Unsealed(Unsealed { root, useless_file, .. })
                if thorough || root.is_some() || useless_file.is_some() =>
            {
                root.clone()
            }
            State::Unsealed(_) | State::Sealed(_) => return,
        };
        let useless = self.read_root_key().and_then(|filed| {
            filed
                .check(self.cluster, &keyring.root_check)
                .map_err(|error| ServiceError::Sealed(describe(&error, self.key_file.as_deref())))
        });
        let useless = useless.err().map(|error| match error {
            ServiceError::Sealed(why) => why,
            other => other.to_string(),
        });
        let State::Unsealed(unsealed) = &mut *self.state.write() else { return };
        if useless.is_none() {
            drop(unsealed.root.take_if(|root| kept.is_some_and(|kept| Arc::ptr_eq(root, &kept))));
        } else if useless != unsealed.useless_file {
            tracing::warn!(
                why = useless,
                "the root key file is not valid: after a restart this server will be sealed, or need the root key from another server"
            );
        }
        unsealed.useless_file = useless;
    }

    /// Forgets root key and opened keys, at the word of an operator. What is being opened at this moment ends.
    fn forget(&self) -> Change {
        let mut state = self.state.write();
        if matches!(&*state, State::Sealed(Why::Operator)) {
            return Change::None;
        }
        *state = State::Sealed(Why::Operator);
        Change::Sealed(Why::Operator.to_string())
    }

    fn forget_before(&self, seals: u64) {
        let mut state = self.state.write();
        if matches!(&*state, State::Unsealed(unsealed) if unsealed.parts.is_some() && unsealed.seals != seals)
        {
            *state = State::Sealed(Why::Operator);
        }
    }

    fn stay_sealed(&self, keyring: &Keyring, error: ServiceError) -> Change {
        let why = match (&keyring.shares, error) {
            (Some(set), error) => {
                let why = format!(
                    "the root key is split: give this server {} of its {} shares with `holdfast operator unseal`",
                    set.threshold(),
                    set.shares()
                );
                // A file that was left over is no help, and may confuse whoever looks at the configuration.
                match error {
                    ServiceError::Sealed(file) if self.key_file.is_some() => {
                        format!("{why} ({file})")
                    }
                    _ => why,
                }
            }
            (_, ServiceError::Sealed(why)) => why,
            (_, other) => other.to_string(),
        };
        self.seal(Why::Other(self.or_by_peers(why)), Some(keyring))
    }

    fn or_by_peers(&self, why: String) -> String {
        if !self.asks_peers {
            return why;
        }
        format!(
            "{why}; it also asks the other servers for the root key (peer_unseal), as soon as one is unsealed"
        )
    }

    /// Keeps an older keyring that is unlocked: it still opens all keys but those of the epochs that are only in this one.
    fn seal(&self, why: Why, keyring: Option<&Keyring>) -> Change {
        let mut state = self.state.write();
        let text = why.to_string();
        if let State::Unsealed(unsealed) = &mut *state {
            let newest = keyring.and_then(|keyring| keyring.epochs.last()).map(|last| last.epoch);
            unsealed.lacks = newest.filter(|newest| !unsealed.opener.has_epoch(*newest));
        }
        match &mut *state {
            State::Sealed(known) if *known == why => Change::None,
            State::Unsealed(unsealed) if unsealed.trouble.as_ref() == Some(&text) => Change::None,
            State::Unsealed(unsealed) => {
                unsealed.trouble = Some(text.clone());
                Change::Sealed(text)
            }
            State::Sealed(_) => {
                *state = State::Sealed(why);
                Change::Sealed(text)
            }
        }
    }
}

/// An error with its causes and the file that it is about, on one line.
fn describe(error: &dyn std::error::Error, file: Option<&Path>) -> String {
    let text = with_causes(error);
    match file.map(|path| path.display().to_string()) {
        Some(path) if !text.contains(&path) => format!("{path}: {text}"),
        _ => text,
    }
}
