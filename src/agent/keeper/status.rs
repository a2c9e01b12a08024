//! The status of a volume, in plain words.

use std::path::{Path, PathBuf};

use holdfast_core::domain::{KeyVersion, ProtectorId, VolumeId};
use serde::Serialize;

use super::{Admin, Keeper, KeeperError, Unlocks};
use crate::VolumeError;
use crate::courier::Servers;
use crate::gate::Step;
use crate::ledger::News;
use crate::volume::{KeyName, Progress, Standing, Volume, VolumeProvider, VolumeState};

/// What a volume waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "for", content = "why", rename_all = "snake_case")]
pub enum Waiting {
    /// For nothing: it is protected.
    Nothing,
    /// For the servers to take its key: it stays as it is until then.
    Escrow(Option<String>),
    /// For its encryption, which is under way.
    Encryption {
        /// Bytes that are encrypted.
        done: u64,
        /// All bytes.
        total: u64,
    },
    /// For a person to give the agent a secret once. Nobody is asked.
    Person(String),
    /// For something about the volume or its disk.
    Volume(String),
    /// For something that has failed and is tried again.
    Retry(String),
    /// For a look at it, which has failed and is tried again. All else is what was so before.
    Look(String),
}

impl From<Progress> for Waiting {
    fn from(progress: Progress) -> Self {
        Self::Encryption { done: progress.done, total: progress.total }
    }
}

impl Waiting {
    /// What it waits for after a step has failed.
    pub(super) fn after(error: &KeeperError) -> Self {
        match error {
            KeeperError::NoUnlock | KeeperError::Shut | KeeperError::WrongSecret => {
                Self::Person(error.to_string())
            }
            // Without the escrow key there is nothing to seal to.
            KeeperError::Seal(_) => Self::Escrow(Some(error.to_string())),
            // Only a person can make room.
            KeeperError::Volume(
                VolumeError::NoFreeSlot { .. }
                | VolumeError::NoFreeToken { .. }
                | VolumeError::HeaderFull { .. }
                | VolumeError::Obstacle { .. },
            ) => Self::Volume(error.to_string()),
            KeeperError::Volume(_)
            | KeeperError::Spool(_)
            | KeeperError::Ledger(_)
            | KeeperError::Bug(_) => Self::Retry(error.to_string()),
        }
    }
}

/// What is so with a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct VolumeReport {
    /// Its device or file.
    pub path: PathBuf,
    /// Its id, once it has one.
    pub volume_id: Option<VolumeId>,
    /// Whether all of it is encrypted, and a key that is escrowed was proven to open it. Also while it waits for something else.
    pub protected: bool,
    /// Whether a key was proven, and the servers have lost it or have another one as the newest.
    pub key_lost: bool,
    /// The id of the key that was proven: the help desk finds it by the first eight digits.
    pub key_id: Option<ProtectorId>,
    /// Version of that key; 0 if there is none.
    pub version: u32,
    /// When it was last proven, in milliseconds since the Unix epoch.
    pub proven_at_ms: Option<u64>,
    /// What opens it besides the keys of the agent.
    pub opened_by: Vec<String>,
    /// Why its key can't be replaced without a person; `None` if it can.
    pub needs_person: Option<String>,
    /// What was last out of the ordinary with its key.
    pub news: Option<News>,
    /// What it waits for.
    pub waiting: Waiting,
}

impl VolumeReport {
    /// One line for a person.
    pub fn sentence(&self) -> String {
        let path = self.path.display();
        let is = if self.protected {
            let version = self.version;
            format!("{path} is protected: version {version} of its key is escrowed and proven")
        } else if self.key_lost {
            format!(
                "{path} is not protected: the servers have lost the key that opens it, or have another one as the newest, or this machine has a new device id"
            )
        } else {
            format!("{path} is not protected yet")
        };
        match &self.waiting {
            Waiting::Nothing => is,
            Waiting::Escrow(None) => format!("{is}; a new key is waiting to be escrowed"),
            Waiting::Escrow(Some(why)) => {
                format!("{is}; it is not changed until the servers have a new key: {why}")
            }
            Waiting::Encryption { done, total } => {
                let percent = done.saturating_mul(100).checked_div(*total).unwrap_or(0);
                format!("{path} is being encrypted: {percent} %")
            }
            Waiting::Person(why) => format!("{is}; {why}"),
            Waiting::Volume(why) => format!("{is}, and can't be changed now: {why}"),
            Waiting::Retry(why) => format!("{is}; something failed, retrying: {why}"),
            Waiting::Look(why) => {
                let known = self.key_id.map_or_else(String::new, |key| {
                    let version = self.version;
                    format!(
                        "; key {} (version {version}) opened it when last checked",
                        key.prefix()
                    )
                });
                format!("{path} can't be read now, retrying: {why}{known}")
            }
        }
    }
}

impl<P, S, U> Keeper<P, S, U>
where
    P: VolumeProvider + 'static,
    S: Servers + Sync,
    U: Unlocks,
{
    pub(super) fn waiting(&self, volume: &Volume, id: VolumeId, step: &Step) -> Waiting {
        match step {
            Step::Nothing if !volume.protectors.iter().any(|one| one.own.is_none()) => {
                // Without a key that opens the volume nothing can be let in, whatever is given for that.
                let opens =
                    self.in_hand.contains_key(&id) || self.parts.unlocks.ways(volume, id).opens;
                let why = if opens { KeeperError::NoUnlock } else { KeeperError::Shut };
                Waiting::Person(why.to_string())
            }
            Step::Nothing => Waiting::Nothing,
            Step::AwaitVolume(why) => Waiting::Volume(why.clone()),
            Step::Exhausted => Waiting::Volume("the versions of its key are used up".to_owned()),
            _ => Waiting::Escrow(self.obstacle.as_ref().map(|obstacle| obstacle.what.clone())),
        }
    }

    pub(super) fn report(&self, volume: &Volume, id: VolumeId, waiting: Waiting) -> VolumeReport {
        let record = self.parts.ledger.get(id);
        let encrypted = matches!(volume.state, VolumeState::Protected | VolumeState::Locked);
        let stands = |key: ProtectorId| {
            let mut own = volume.protectors.iter().filter_map(|protector| protector.own);
            own.any(|(name, standing)| name.id == key && standing == Standing::Present)
        };
        let proof = record.and_then(|record| record.proof.as_ref());
        let proof = proof.filter(|proof| stands(proof.protector));
        // Its receipt is still there then.
        let key_lost = proof
            .is_some_and(|proof| record.is_some_and(|record| record.lost == Some(proof.protector)));
        let escrowed = proof.is_some_and(|proof| {
            record.is_some_and(|record| record.receipt == Some(proof.protector))
                || self.has_receipt(id, KeyVersion::new(proof.version))
        });
        let mut opened_by = Vec::new();
        for other in volume.protectors.iter().filter(|protector| protector.own.is_none()) {
            let kind = other.kind.to_string();
            if !opened_by.contains(&kind) {
                opened_by.push(kind);
            }
        }
        VolumeReport {
            path: volume.path.clone(),
            volume_id: Some(id),
            protected: encrypted && escrowed && !key_lost,
            key_lost,
            key_id: proof.map(|proof| proof.protector),
            version: proof.map_or(0, |proof| proof.version),
            proven_at_ms: proof.map(|proof| proof.proven_at_ms),
            opened_by,
            needs_person: if encrypted { self.needs_person(volume, id) } else { None },
            news: record.and_then(|record| record.news.clone()),
            waiting,
        }
    }

    /// Of a volume that can't be looked at: what is known of it from before.
    pub(super) fn unseen(&self, path: &Path, error: &VolumeError) -> VolumeReport {
        let here = self.parts.ledger.records().filter(|record| record.path == path);
        // Others were here before it.
        let last = here.max_by_key(|record| record.proof.as_ref().map(|proof| proof.proven_at_ms));
        let proof = last.and_then(|record| record.proof.as_ref());
        VolumeReport {
            path: path.to_owned(),
            volume_id: last.map(|record| record.volume),
            protected: false,
            key_lost: false,
            key_id: proof.map(|proof| proof.protector),
            version: proof.map_or(0, |proof| proof.version),
            proven_at_ms: proof.map(|proof| proof.proven_at_ms),
            opened_by: Vec::new(),
            needs_person: None,
            news: last.and_then(|record| record.news.clone()),
            waiting: Waiting::Look(error.to_string()),
        }
    }

    /// An older key may be the one that opens the volume, while the newest is on its way.
    pub(super) fn has_receipt(&self, id: VolumeId, version: KeyVersion) -> bool {
        self.parts.spool.receipts_of(id).is_ok_and(|versions| versions.contains(&version))
    }

    fn needs_person(&self, volume: &Volume, id: VolumeId) -> Option<String> {
        match self.parts.unlocks.ways(volume, id).admin {
            Admin::Needless => None,
            Admin::Kept(kept) if super::steps::admin_keys(volume).any(|admin| admin == kept) => {
                None
            }
            Admin::Kept(_) | Admin::Possible => Some(
                "the agent has no key of its own on it: give a passphrase or key file once (holdfast-agent protect)"
                    .to_owned(),
            ),
            Admin::Impossible(why) => Some(why),
        }
    }
}

/// What a person has to do about keys that may still open a volume though newer ones have taken their place.
pub(super) fn left_over(volume: &Volume) -> Option<String> {
    let (name, slot) = volume.changed_keys().next()?;
    let (key, version) = (name.id.prefix(), name.version);
    let slot = slot.map_or_else(String::new, |slot| format!(" {slot}"));
    Some(format!(
        "its earlier key {key} (version {version}) may still open it: somebody has changed key slot{slot}, in which it was. Give that key once, from the help desk (holdfast-agent protect), and it goes. If there is another key in the slot now, remove the slot's token (cryptsetup luksDump, then cryptsetup token remove)"
    ))
}

/// What it means that the servers have another newest key than this agent, for a person.
pub(super) fn superseded(newest: Option<KeyName>) -> String {
    let has = newest.map_or_else(
        || "no key of this volume".to_owned(),
        |name| format!("key {} (version {}) as the newest", name.id.prefix(), name.version),
    );
    format!(
        "the servers have {has}, which is not the one on it: their data or this machine's was restored from a backup, or another machine uses this device's identity (then enrol one of them again). A new key replaces it"
    )
}

/// What it means that the servers will never take a key, for a person.
pub(super) fn refusal(reason: &str, current: Option<KeyVersion>) -> String {
    let why = match (reason, current) {
        ("STALE_VERSION", Some(current)) => format!(
            "they have version {current} of this volume's key, which this agent did not escrow: its state was lost or restored, or another machine uses this device's identity"
        ),
        ("FOREIGN_VOLUME", _) => {
            "they have a key with that id for another volume or device: this disk or its state is a copy"
                .to_owned()
        }
        ("UNKNOWN_EPOCH", _) => "it was sealed to an escrow key that they don't know".to_owned(),
        (reason, _) => reason.to_owned(),
    };
    format!("the servers refused a key permanently, and a new one replaces it: {why}")
}
