//! Imports: keys that another system has had.

use std::time::Duration;

use holdfast_auth::Permit;
use holdfast_core::crypto::{Binding, Part};
use holdfast_core::domain::{ClusterId, DeviceId, KeyVersion, ProtectorId, VolumeId};
use holdfast_replication::storage::view::View;
use holdfast_state::{CommandBody, ImportedKey, KeyRef, SealedKey, StoreError, query};
use tokio::time::Instant;

use super::context::new_request_id;
use super::recovery::opening_failed;
use super::rotation::binding_of;
use super::{EscrowService, Opener, ServiceError};

/// Keys in an entry while others write: as much work as an escrow has to wait for anyway.
const FEW: usize = 20;
/// How many times as long as such an entry took the pause after it is.
const PAUSE: u32 = 6;
/// For so long after somebody else's entry more are expected.
const OTHERS_FOR: Duration = Duration::from_millis(100);

/// Most imported keys of a device that one without an id is compared with.
const COMPARED: usize = 32;

/// What the imports through one server know of other writers.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// Log index of the last entry of an import.
    index: Option<u64>,
    /// When an entry of somebody else was last found between two of those.
    others_at: Option<Instant>,
}

impl Pace {
    /// Whether others write too.
    fn shares(&self, now: Instant) -> bool {
        self.others_at.is_some_and(|at| now - at < OTHERS_FOR)
    }

    /// An entry of an import has got this index.
    fn note(&mut self, index: u64, now: Instant) {
        if self.index.replace(index).is_some_and(|last| index > last + 1) {
            self.others_at = Some(now);
        }
    }
}

/// What became of an imported key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImportOutcome {
    /// It is stored; in a dry run, it would be.
    Taken,
    /// The same key was there already.
    Known,
    /// Another key was imported by this id before, and stays.
    Different,
}

impl EscrowService {
    /// Stores keys that are not there yet, and says what became of each. It can be repeated at any time.
    ///
    /// # Errors
    /// [`ServiceError::Sealed`] if keys have to be compared, and this node can't open any; if it was refused, or nobody knows whether they are
    /// stored.
    pub async fn import(
        &self,
        permit: &Permit,
        keys: Vec<ImportedKey>,
        dry_run: bool,
    ) -> Result<Vec<ImportOutcome>, ServiceError> {
        self.context.read_permitted(permit, false).await?;
        self.context.check_unlimited(permit)?;
        let mut outcomes = match self.record_comparison(permit, &keys).await? {
            true => self.compared(&keys).await?,
            false => vec![ImportOutcome::Taken; keys.len()],
        };
        let is_new = |outcome: &ImportOutcome| *outcome == ImportOutcome::Taken;
        if dry_run || !outcomes.iter().any(is_new) {
            return Ok(outcomes);
        }
        let new = keys.into_iter().zip(&outcomes).filter(|(_, outcome)| is_new(outcome));
        let new: Vec<_> = new.map(|(key, _)| key).collect();
        self.store(permit, &new).await?;
        // Somebody else may have imported one of them at the same moment.
        let stored = self.context.scan(move |view| {
            let lost = |key: ImportedKey| {
                let stored = query::sealed_key(view, imported_at(key.protector))?;
                Ok(stored.is_none_or(|stored| stored.sealed != key.key).then_some(key))
            };
            new.into_iter().map(lost).collect::<Result<Vec<_>, _>>()
        });
        let lost = stored.await?.into_iter().zip(outcomes.iter_mut().filter(|it| is_new(it)));
        let (keys, places): (Vec<_>, Vec<_>) =
            lost.filter_map(|(key, place)| Some((key?, place))).unzip();
        let compared = self.compared(&keys).await?;
        places.into_iter().zip(compared).for_each(|(place, outcome)| *place = outcome);
        Ok(outcomes)
    }

    /// Proposes keys. Whatever comes behind an entry in the log waits until that is applied: while others write too, entries are small and have pauses
    /// between them.
    async fn store(&self, permit: &Permit, mut keys: &[ImportedKey]) -> Result<(), ServiceError> {
        let mut pace = self.import_pace.lock().await;
        while !keys.is_empty() {
            let begun = Instant::now();
            let shares = pace.shares(begun);
            let (now, later) = keys.split_at(if shares { keys.len().min(FEW) } else { keys.len() });
            let body = CommandBody::ImportKeys(now.to_vec());
            let at = self.context.propose(permit, new_request_id(), body).await?.position;
            self.context.wait_applied(at).await?;
            pace.note(at.index, Instant::now());
            if shares {
                tokio::time::sleep((begun.elapsed() * PAUSE).min(OTHERS_FOR / 4)).await;
            }
            keys = later;
        }
        Ok(())
    }

    /// Whoever learns whether a key is the right one has learned something of it: that stands in the audit chain first. False if none of the ids is
    /// known.
    async fn record_comparison(
        &self,
        permit: &Permit,
        keys: &[ImportedKey],
    ) -> Result<bool, ServiceError> {
        let ids: Vec<_> = keys.iter().map(|key| (key.device, key.protector)).collect();
        let compares = self.context.scan(move |view| {
            for id in ids {
                if !known(view, id)?.is_empty() {
                    return Ok(true);
                }
            }
            Ok(false)
        });
        let compares = compares.await?;
        if compares {
            let body = CommandBody::ImportKeys(Vec::new());
            self.context.propose(permit, new_request_id(), body).await?;
        }
        Ok(compares)
    }

    /// What would become of keys.
    async fn compared(&self, keys: &[ImportedKey]) -> Result<Vec<ImportOutcome>, ServiceError> {
        let (sealing, cluster) = (self.sealing.clone(), self.context.cluster());
        let keys = keys.to_vec();
        let compared = self.context.scan(move |view| {
            let mut opener = None;
            let mut outcomes = Vec::with_capacity(keys.len());
            for key in &keys {
                let known = known(view, (key.device, key.protector))?;
                if known.is_empty() {
                    outcomes.push(Ok(ImportOutcome::Taken));
                    continue;
                }
                let opener = match &opener {
                    Some(opener) => opener,
                    None => match sealing.opener() {
                        Ok(made) => opener.insert(made),
                        Err(error) => return Ok(Err(error)),
                    },
                };
                outcomes.push(compare(opener.as_ref(), key, &known, cluster));
            }
            Ok(Ok(outcomes))
        });
        compared.await??.into_iter().collect()
    }
}

fn imported_at(protector: ProtectorId) -> KeyRef {
    KeyRef { protector, version: KeyVersion::IMPORTED }
}

/// What a key may be the same as: what is stored by its id. If its source had no id and the import made one up, the device's other keys as well.
fn known(
    view: &View,
    (device, protector): (DeviceId, ProtectorId),
) -> Result<Vec<SealedKey>, StoreError> {
    let mut known = by_id(view, protector)?;
    if DeviceId::new(protector.uuid()).is_name_derived() {
        for at in query::keys_at(view, device, COMPARED)? {
            if at.protector != protector {
                known.extend(query::sealed_key(view, at)?);
            }
        }
    }
    Ok(known)
}

/// The newest key of a device that has this id, and the one from another system.
fn by_id(view: &View, protector: ProtectorId) -> Result<Vec<SealedKey>, StoreError> {
    let newest = query::sealed_key(view, KeyRef { protector, version: KeyVersion::NONE })?;
    let Some(newest) = newest else { return Ok(Vec::new()) };
    let imported = match newest.at.version {
        KeyVersion::IMPORTED => None,
        _ => query::sealed_key(view, imported_at(protector))?,
    };
    Ok([newest].into_iter().chain(imported).collect())
}

/// Opens them all. What is stored and does not open is another key than one that does.
fn compare(
    opener: &dyn Opener,
    new: &ImportedKey,
    known: &[SealedKey],
    cluster: ClusterId,
) -> Result<ImportOutcome, ServiceError> {
    if known.iter().any(|known| known.sealed == new.key) {
        return Ok(ImportOutcome::Known);
    }
    let binding = Binding {
        cluster,
        device: new.device,
        volume: VolumeId::new(new.protector.uuid()),
        protector: new.protector,
        protector_kind: new.protector_kind,
        version: KeyVersion::IMPORTED,
    };
    let sent = opener.open(&binding, Part::Key, &new.key).map_err(opening_failed)?;
    let is_same = |known: &SealedKey| {
        let opened = opener.open(&binding_of(known, cluster), Part::Key, &known.sealed);
        opened.is_ok_and(|opened| opened.is_same(&sent))
    };
    if known.iter().any(is_same) {
        return Ok(ImportOutcome::Known);
    }
    let is_taken = known.iter().any(|known| known.at == imported_at(new.protector));
    Ok(if is_taken { ImportOutcome::Different } else { ImportOutcome::Taken })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_import_makes_way_for_a_moment_after_each_entry_of_somebody_else() {
        let (mut pace, now) = (Pace::default(), Instant::now());
        pace.note(7, now);
        pace.note(8, now);
        assert!(!pace.shares(now));
        pace.note(10, now);
        pace.note(11, now + OTHERS_FOR / 2);
        assert!(pace.shares(now + OTHERS_FOR / 2));
        assert!(!pace.shares(now + OTHERS_FOR));
    }
}
