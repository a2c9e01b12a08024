//! Carries the gate's steps out: looks at each volume, does what may be done next, looks again.
//!
//! It holds the only plaintext there is: the key in hand of each volume, from its making until the volume is protected by
//! it. Everything else that it needs stands on the volume, in the spool or in the ledger, so that it may end at any moment.

mod encrypting;
mod facts;
mod orders;
mod secrets;
mod status;
mod steps;
#[cfg(test)]
mod tests;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::{ClientError, with_causes};
use holdfast_core::clock::SharedClock;
use holdfast_core::domain::{
    DeviceId, KeyVersion, ProtectorId, ProtectorKind, RecoveryKey, Text, User, VolumeId,
};

use self::encrypting::Encryptions;
use super::VolumeError;
use super::courier::{Event, Obstacle, Servers, deliver};
use super::gate::Step;
use super::ledger::{Cause, Ledger, VolumeRecord};
use super::spool::{Spool, SpoolError};
use super::volume::{KeyName, Proof, Volume, VolumeProvider};

pub use secrets::{Admin, DayToDay, Given, KeptKey, Unlocks, Ways};
pub use status::{VolumeReport, Waiting};

/// Most steps in a row with one volume. Each goes forward, and a key takes seven; more is a fault of this program.
const STEPS: u32 = 40;
/// Most keys in a row that servers are given for a volume within one round. Those that refuse every one get the next later.
const DELIVERIES: u32 = 8;

/// What the device says of itself with each key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    /// Its id.
    pub id: DeviceId,
    /// Its name; may be empty.
    pub host_name: Text,
    /// Its users.
    pub users: Vec<User>,
}

/// What the keeper goes by.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rules {
    /// What kind of key it makes.
    pub keys: ProtectorKind,
    /// How long a proof is good: then the key slot is looked at again.
    pub prove_every: Duration,
    /// How old a key may become before a new one takes its place; `None` for as old as it likes.
    pub rotate_after: Option<Duration>,
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            keys: ProtectorKind::Luks2RecoveryKey,
            prove_every: Duration::from_secs(24 * 3600),
            rotate_after: None,
        }
    }
}

/// What a keeper is put together from.
pub struct Parts<P, S, U> {
    /// Finds and changes the volumes.
    pub provider: P,
    /// The servers.
    pub servers: S,
    /// Secrets besides the recovery keys.
    pub unlocks: U,
    /// What waits for the servers.
    pub spool: Spool,
    /// What is known of the volumes.
    pub ledger: Ledger,
    /// The time.
    pub clock: SharedClock,
}

/// Why a step could not be done.
#[derive(Debug, thiserror::Error)]
pub enum KeeperError {
    /// The volume.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// The spool.
    #[error(transparent)]
    Spool(#[from] SpoolError),
    /// Sealing, or getting the key to seal to.
    #[error("{}", with_causes(.0))]
    Seal(#[from] ClientError),
    /// The ledger.
    #[error("the volume's record can't be saved: {0}")]
    Ledger(#[from] io::Error),
    /// A volume wants a secret that opens it day to day, and nobody has one.
    #[error(
        "no passphrase, key file or TPM is set up to unlock it day to day: give one once (holdfast-agent protect)"
    )]
    NoUnlock,
    /// Nobody has a secret that opens the volume as it is now.
    #[error(
        "the agent has no secret that opens it: give its passphrase or key file once, or its recovery key from the help desk if it has no other (holdfast-agent protect)"
    )]
    Shut,
    /// The secret that a person has given does not open the volume.
    #[error(
        "the secret given does not open it, with or without a line end: give its passphrase or key file again, or its recovery key from the help desk (holdfast-agent protect). If it is right, its key slot is damaged"
    )]
    WrongSecret,
    /// The gate asks for a key that isn't in hand, or never ends.
    #[error("this is a bug in the agent: {0}")]
    Bug(&'static str),
}

impl KeeperError {
    /// Whether it is a matter of one volume, and others can be gone on with.
    const fn is_of_volume(&self) -> bool {
        match self {
            Self::Volume(_)
            | Self::Spool(_)
            | Self::Seal(_)
            | Self::NoUnlock
            | Self::Shut
            | Self::WrongSecret => true,
            Self::Ledger(_) | Self::Bug(_) => false,
        }
    }
}

/// A key whose plaintext is in memory.
struct InHand {
    name: KeyName,
    key: RecoveryKey,
    proof: Option<Proof>,
    /// Whether it was seen not to open the volume: another one has to take its place.
    disproven: bool,
}

/// What protects the volumes of this machine.
pub struct Keeper<P, S, U> {
    device: Device,
    rules: Rules,
    parts: Parts<Arc<P>, S, U>,
    in_hand: BTreeMap<VolumeId, InHand>,
    encryptions: Encryptions,
    /// Volumes whose key is to be proven now, however short ago that was done.
    proof_due: BTreeSet<VolumeId>,
    /// Volumes that what was given for them does not open, until something else is given.
    not_opened: BTreeSet<VolumeId>,
    /// Recovery passwords that others have made and that were disclosed. The servers repeat them with each report.
    exposed: Vec<ProtectorId>,
    /// Whether a report follows the next round: its answer may order a new key, which what was given is needed for.
    pub(super) report_follows: bool,
    /// What was in the way when something was last to be delivered.
    obstacle: Option<Obstacle>,
    /// What the servers said to the last report that they have answered.
    report: Option<Result<(), String>>,
}

impl<P, S, U> Keeper<P, S, U>
where
    P: VolumeProvider + 'static,
    S: Servers + Sync,
    U: Unlocks,
{
    /// A keeper of the volumes of this device.
    pub fn new(device: Device, rules: Rules, parts: Parts<P, S, U>) -> Self {
        let Parts { provider, servers, unlocks, spool, ledger, clock } = parts;
        let provider = Arc::new(provider);
        Self {
            device,
            rules,
            parts: Parts { provider, servers, unlocks, spool, ledger, clock },
            in_hand: BTreeMap::new(),
            encryptions: Encryptions::default(),
            proof_due: BTreeSet::new(),
            not_opened: BTreeSet::new(),
            exposed: Vec::new(),
            report_follows: false,
            obstacle: None,
            report: None,
        }
    }

    /// The spool.
    pub const fn spool(&self) -> &Spool {
        &self.parts.spool
    }

    /// What is known of the volumes.
    pub const fn ledger(&self) -> &Ledger {
        &self.parts.ledger
    }

    /// Secrets besides the recovery keys.
    pub const fn unlocks(&self) -> &U {
        &self.parts.unlocks
    }

    /// Goes on as another device. The servers have no key of the volumes for that: with the answer to the next report they get new ones.
    pub fn be(&mut self, device: DeviceId) {
        self.device.id = device;
        self.parts.spool.be(device);
    }

    /// Puts right what an agent that ended has left half-done on the volumes. Once, at start.
    pub async fn settle(&self, paths: &[&Path]) {
        for path in paths {
            if let Err(error) = self.settle_one(path).await {
                tracing::warn!(path = %path.display(), %error, "an interrupted change to the volume can't be cleaned up");
            }
        }
    }

    async fn settle_one(&self, path: &Path) -> Result<(), VolumeError> {
        for what in self.parts.provider.settle(path).await? {
            tracing::warn!(path = %path.display(), ?what, "cleaned up an interrupted change to the volume");
        }
        Ok(())
    }

    /// Delivers what waits, then does for each of these volumes all that may be done, until nothing more goes. An encryption goes
    /// on by itself meanwhile and afterwards; [`Keeper::work_done`] says when the next round has something to do.
    ///
    /// # Errors
    /// If the spool or the ledger can't keep what has come of it. What fails with one volume stands in its report.
    pub async fn round(&mut self, paths: &[&Path]) -> Result<Vec<VolumeReport>, KeeperError> {
        let mut deliveries = 0;
        loop {
            deliveries += 1;
            let obstacle = self.deliver().await?;
            let mut progress = false;
            let mut reports = Vec::with_capacity(paths.len());
            for path in paths {
                let spooled = self.parts.spool.waiting().count();
                reports.push(self.tend(path).await?);
                progress |= self.parts.spool.waiting().count() > spooled;
            }
            // A key that was just put into the spool is sent at once, if servers are there.
            if !progress || obstacle || deliveries == DELIVERIES {
                return Ok(reports);
            }
        }
    }

    /// Waits until an encryption has ended, well or not; for ever, if none is under way. Nothing is lost if the wait is given up.
    pub async fn work_done(&mut self) {
        self.encryptions.ended().await;
    }

    /// Says whether no server takes anything now.
    async fn deliver(&mut self) -> Result<bool, KeeperError> {
        let round = deliver(&mut self.parts.spool, &self.parts.servers).await?;
        for event in &round.events {
            self.note(event)?;
        }
        self.obstacle = round.obstacle;
        Ok(self.obstacle.as_ref().is_some_and(|obstacle| !obstacle.partial))
    }

    fn note(&mut self, event: &Event) -> Result<(), KeeperError> {
        let now = self.parts.clock.now();
        match event {
            Event::Escrowed { receipt, .. } => {
                let facts = &receipt.facts;
                let mut record = self.record(facts.volume, None);
                // By the clock of this machine, which its age is taken by: the servers' may be years off.
                record.escrowed(facts.version, facts.protector, now);
                if record.proof.as_ref().is_some_and(|proof| proof.protector == facts.protector) {
                    // It was on the volume already, as its only key, and is escrowed again: the order to replace it was for a version
                    // that counts no more.
                    record.order_rotation(Cause::Kept, now);
                }
                self.parts.ledger.put(record)?;
            }
            // The key in hand stays: it may stand on the volume, and be the only one. Another one that is made takes its place.
            Event::Refused { volume, reason, current, .. } => {
                let mut record = self.record(*volume, None);
                record.set_news(status::refusal(reason, *current), now);
                if let Some(current) = current {
                    record.corrected(*current);
                }
                self.parts.ledger.put(record)?;
            }
            Event::ReportRefused(why) => self.report = Some(Err(why.clone())),
            Event::Reported { rotation_due, newest, exposed } => {
                self.report = Some(Ok(()));
                self.exposed.clone_from(exposed);
                for (volume, newest) in newest {
                    self.compare(*volume, *newest)?;
                }
                for volume in rotation_due {
                    // Whatever servers name, no record comes of it. They repeat the order with each report, so that a volume whose record
                    // was lost gets it later.
                    let Some(mut record) = self.parts.ledger.get(*volume).cloned() else {
                        tracing::debug!(%volume, "the servers ordered a key rotation for a volume that is not known here");
                        continue;
                    };
                    record.order_rotation(Cause::Servers, now);
                    self.parts.ledger.put(record)?;
                }
            }
        }
        Ok(())
    }

    /// The key that this agent escrowed last has to be the newest that the servers have: it is what the help desk gives out.
    fn compare(&mut self, volume: VolumeId, newest: Option<KeyName>) -> Result<(), KeeperError> {
        let is_waiting = self.parts.spool.waiting().any(|entry| entry.sealed.volume() == volume);
        let Some(mut record) = self.parts.ledger.get(volume).cloned().filter(|_| !is_waiting)
        else {
            return Ok(());
        };
        let now = self.parts.clock.now();
        let Some(escrowed) = record.receipt else {
            // They were restored once more, before another key could be made.
            let again = newest.filter(|newest| record.lost == Some(newest.id));
            if let Some(again) = again.filter(|key| self.has_receipt(volume, key.version)) {
                record.set_news("the servers have its key again".to_owned(), now);
                record.found_again(again);
            } else {
                // One server may have said something else when it refused a key, and may have been wrong.
                record.corrected(newest.map_or(KeyVersion::NONE, |newest| newest.version));
                record.lose_receipt(newest.map(|newest| newest.id));
            }
            return Ok(self.parts.ledger.put(record)?);
        };
        if newest == Some(KeyName { id: escrowed, version: record.known() }) {
            return Ok(());
        }
        tracing::warn!(%volume, ?newest, "the newest key on the servers is not the one that this agent escrowed: making a new one");
        record.set_news(status::superseded(newest), now);
        record.corrected(newest.map_or(KeyVersion::NONE, |newest| newest.version));
        record.lose_receipt(newest.map(|newest| newest.id));
        Ok(self.parts.ledger.put(record)?)
    }

    /// What is known of a volume. Without a record the receipts say what was escrowed.
    fn record(&self, volume: VolumeId, path: Option<&Path>) -> VolumeRecord {
        let known = self.parts.ledger.get(volume).cloned();
        let mut record = known
            .unwrap_or_else(|| VolumeRecord::new(volume, path.unwrap_or_else(|| Path::new(""))));
        if let Some(path) = path {
            path.clone_into(&mut record.path);
        }
        record
    }

    /// Puts right what would hold up every later key. Says whether anything was to be done.
    async fn put_right(&self, volume: &Volume, id: VolumeId) -> Result<bool, VolumeError> {
        // A key was being added when cryptsetup failed or was killed.
        if facts::is_unsettled(volume) {
            return self.settle_one(&volume.path).await.map(|()| true);
        }
        self.name_again(volume, id).await
    }

    /// Does with one volume all that may be done now.
    async fn tend(&mut self, path: &Path) -> Result<VolumeReport, KeeperError> {
        self.encryptions.look();
        // Ways in that can't be had now. They hold up nothing else: a key that was disclosed has to go all the same.
        let mut shut_out: Vec<(Step, KeeperError)> = Vec::new();
        for taken in 0..STEPS {
            let volume = match self.parts.provider.inspect(path).await {
                Ok(volume) => volume,
                Err(error) => return Ok(self.unseen(path, &error)),
            };
            let id = self.id_of(&volume);
            if let Some(waiting) = self.under_way(&volume, id).await? {
                return Ok(self.report(&volume, id, waiting));
            }
            if taken == 0 {
                match self.put_right(&volume, id).await {
                    Ok(false) => {}
                    Ok(true) => continue,
                    Err(error) => {
                        return Ok(self.report(&volume, id, Waiting::after(&error.into())));
                    }
                }
            }
            let mut facts = match self.facts(&volume, id).await {
                Err(error) if error.is_of_volume() => {
                    return Ok(self.report(&volume, id, Waiting::after(&error)));
                }
                other => other?,
            };
            facts.admin_due &= !shut_out.iter().any(|(step, _)| *step == Step::AdminKey);
            facts.let_in &= !shut_out.iter().any(|(step, _)| *step == Step::LetIn);
            let step = facts.next();
            tracing::debug!(path = %path.display(), ?step, "next step");
            let done = match step {
                Step::AwaitReceipt | Step::AwaitVolume(_) | Step::Nothing | Step::Exhausted => {
                    let mut waiting = match shut_out.first() {
                        Some((_, error)) if step == Step::Nothing => Waiting::after(error),
                        _ => self.waiting(&volume, id, &step),
                    };
                    // Until everybody is let in, the key in hand may be the only one that opens the volume.
                    if waiting == Waiting::Nothing {
                        self.rest(&volume, id);
                        if let Some(why) = status::left_over(&volume) {
                            waiting = Waiting::Person(why);
                        }
                    }
                    self.keep_given(&volume, id, &waiting).await;
                    return Ok(self.report(&volume, id, waiting));
                }
                ref step => self.take(&volume, id, &facts, step).await,
            };
            match done {
                Err(error) if error.is_of_volume() => {
                    if !matches!(step, Step::AdminKey | Step::LetIn) {
                        // Nothing is at hand, since what was to be let in could not be.
                        let cause = shut_out.first().filter(|_| matches!(error, KeeperError::Shut));
                        let waiting = Waiting::after(cause.map_or(&error, |(_, cause)| cause));
                        self.keep_given(&volume, id, &waiting).await;
                        return Ok(self.report(&volume, id, waiting));
                    }
                    tracing::warn!(path = %path.display(), ?step, %error, "an unlock method can't be added to the volume now");
                    shut_out.push((step, error));
                }
                other => other?,
            }
        }
        Err(KeeperError::Bug("the steps with a volume have no end"))
    }
}
