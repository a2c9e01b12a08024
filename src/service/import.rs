//! Imports recovery keys from other systems.

use std::time::Duration;

use holdfast_auth::Permit;
use holdfast_core::crypto::{Binding, Part};
use holdfast_core::domain::{ClusterId, DeviceId, KeyVersion, ProtectorId, VolumeId};
use holdfast_replication::storage::state_store::StateStore;
use holdfast_state::{CommandBody, ImportedKey, KeyRef, SealedKey, StoreError, query};
use tokio::time::Instant;

use super::context::new_request_id;
use super::key_disclosure::decryption_error;
use super::rotation::binding_of;
use super::{EscrowService, KeyDecryptor, ServiceError};

/// Maximum number of imported keys per log entry while other clients are writing. This is about as
/// much work as an escrow has to wait for anyway.
const MAX_THROTTLED_BATCH_KEYS: usize = 20;
/// The pause after a throttled import entry, as a multiple of the time that the entry took.
const THROTTLE_PAUSE_FACTOR: u32 = 6;
/// How long an import stays throttled after it last detected another client's log entry.
const CONTENTION_WINDOW: Duration = Duration::from_millis(100);

/// Maximum number of a device's stored keys that an imported key without an id of its own is
/// compared with to detect a duplicate.
const MAX_COMPARED_KEYS: usize = 32;

/// Detects concurrent writers, so that imports through this server can be throttled.
#[derive(Debug, Default)]
pub(super) struct ImportThrottle {
    /// Raft log index of the last import entry proposed through this server; `None` before the
    /// first.
    index: Option<u64>,
    /// When another client's log entry was last found between two import entries; `None` if never.
    last_contention: Option<Instant>,
}

impl ImportThrottle {
    /// Returns true if other clients have written so recently that imports should be throttled.
    fn is_contended(&self, now: Instant) -> bool {
        self.last_contention.is_some_and(|at| now - at < CONTENTION_WINDOW)
    }

    /// Records the log index of an import entry. A gap since the previous import entry counts as
    /// contention from other clients.
    fn record_entry(&mut self, index: u64, now: Instant) {
        if self.index.replace(index).is_some_and(|last| index > last + 1) {
            self.last_contention = Some(now);
        }
    }
}

/// The result of importing one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImportOutcome {
    /// The imported key is new: it was stored, or would be in a dry run.
    Stored,
    /// The imported key was skipped because the same key is already stored.
    Duplicate,
    /// A different key was already imported under this id, and is kept.
    Different,
}

impl EscrowService {
    /// Imports recovery keys: stores those that are new, unless `dry_run` is set, and returns the
    /// outcome for each key. The call is idempotent.
    ///
    /// # Errors
    /// Returns [`ServiceError::Sealed`] if keys must be compared and this node cannot decrypt them.
    pub async fn import(
        &self,
        permit: &Permit,
        keys: Vec<ImportedKey>,
        dry_run: bool,
    ) -> Result<Vec<ImportOutcome>, ServiceError> {
        self.context.read_permitted(permit, false).await?;
        self.context.check_unlimited(permit)?;
        let mut outcomes = match self.record_comparison(permit, &keys).await? {
            true => self.compare_with_stored(&keys).await?,
            false => vec![ImportOutcome::Stored; keys.len()],
        };
        let is_new = |outcome: &ImportOutcome| *outcome == ImportOutcome::Stored;
        if dry_run || !outcomes.iter().any(is_new) {
            return Ok(outcomes);
        }
        let new = keys.into_iter().zip(&outcomes).filter(|(_, outcome)| is_new(outcome));
        let new: Vec<_> = new.map(|(key, _)| key).collect();
        self.store(permit, &new).await?;
        // Another client may have imported one of these keys concurrently.
        let stored = self.context.scan(move |view| {
            let lost = |key: ImportedKey| {
                let stored = query::sealed_key(view, imported_key_ref(key.protector))?;
                Ok(stored.is_none_or(|stored| stored.sealed != key.key).then_some(key))
            };
            new.into_iter().map(lost).collect::<Result<Vec<_>, _>>()
        });
        let lost = stored.await?.into_iter().zip(outcomes.iter_mut().filter(|it| is_new(it)));
        let (keys, slots): (Vec<_>, Vec<_>) =
            lost.filter_map(|(key, slot)| Some((key?, slot))).unzip();
        let compared = self.compare_with_stored(&keys).await?;
        slots.into_iter().zip(compared).for_each(|(slot, outcome)| *slot = outcome);
        Ok(outcomes)
    }

    /// Returns those of `ids` that were neither imported nor deleted.
    ///
    /// # Errors
    /// Fails if the caller's grant is limited to groups.
    pub async fn missing_imports(
        &self,
        permit: &Permit,
        ids: Vec<ProtectorId>,
    ) -> Result<query::MissingImports, ServiceError> {
        self.context.read_permitted(permit, false).await?;
        self.context.check_unlimited(permit)?;
        self.context.scan(move |view| query::missing_imports(view, &ids)).await
    }

    /// Commits imported keys through Raft. Later log entries must wait until an import entry is
    /// applied, so while other clients are writing, the entries are small and separated by pauses.
    async fn store(&self, permit: &Permit, mut keys: &[ImportedKey]) -> Result<(), ServiceError> {
        let mut throttle = self.import_throttle.lock().await;
        while !keys.is_empty() {
            let begun = Instant::now();
            let is_contended = throttle.is_contended(begun);
            let (now, later) = keys.split_at(if is_contended {
                keys.len().min(MAX_THROTTLED_BATCH_KEYS)
            } else {
                keys.len()
            });
            let body = CommandBody::ImportKeys(now.to_vec());
            let at = self.context.propose(permit, new_request_id(), body).await?.position;
            self.context.wait_applied(at).await?;
            throttle.record_entry(at.index, Instant::now());
            if is_contended {
                tokio::time::sleep(
                    (begun.elapsed() * THROTTLE_PAUSE_FACTOR).min(CONTENTION_WINDOW / 4),
                )
                .await;
            }
            keys = later;
        }
        Ok(())
    }

    /// Audits in advance that imported keys will be compared with stored ones: learning whether a
    /// key matches reveals something about the stored key. Returns false, and audits nothing, if
    /// there is no stored key to compare with.
    async fn record_comparison(
        &self,
        permit: &Permit,
        keys: &[ImportedKey],
    ) -> Result<bool, ServiceError> {
        let ids: Vec<_> = keys.iter().map(|key| (key.device, key.protector)).collect();
        let compares = self.context.scan(move |view| {
            for id in ids {
                if !candidates(view, id)?.is_empty() {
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

    /// Determines the outcome that importing each key would have.
    async fn compare_with_stored(
        &self,
        keys: &[ImportedKey],
    ) -> Result<Vec<ImportOutcome>, ServiceError> {
        let (sealing, cluster) = (self.sealing.clone(), self.context.cluster());
        let keys = keys.to_vec();
        let compared = self.context.scan(move |view| {
            let mut decryptor = None;
            let mut outcomes = Vec::with_capacity(keys.len());
            for key in &keys {
                let candidates = candidates(view, (key.device, key.protector))?;
                if candidates.is_empty() {
                    outcomes.push(Ok(ImportOutcome::Stored));
                    continue;
                }
                let decryptor = match &decryptor {
                    Some(decryptor) => decryptor,
                    None => match sealing.decryptor() {
                        Ok(created) => decryptor.insert(created),
                        Err(error) => return Ok(Err(error)),
                    },
                };
                outcomes.push(compare(decryptor.as_ref(), key, &candidates, cluster));
            }
            Ok(Ok(outcomes))
        });
        compared.await??.into_iter().collect()
    }
}

fn imported_key_ref(protector: ProtectorId) -> KeyRef {
    KeyRef { protector, version: KeyVersion::IMPORTED }
}

/// Returns the stored keys that an imported key may duplicate: those with the same id and, if the
/// source had no id and the import derived one, the device's other keys.
fn candidates(
    view: &StateStore,
    (device, protector): (DeviceId, ProtectorId),
) -> Result<Vec<SealedKey>, StoreError> {
    let mut candidates = keys_by_id(view, protector)?;
    if DeviceId::new(protector.uuid()).is_name_derived() {
        for at in query::keys_of_device(view, device, MAX_COMPARED_KEYS)? {
            if at.protector != protector {
                candidates.extend(query::sealed_key(view, at)?);
            }
        }
    }
    Ok(candidates)
}

/// Returns the newest stored version of the key `protector`, and its imported version if that is a
/// different one.
fn keys_by_id(view: &StateStore, protector: ProtectorId) -> Result<Vec<SealedKey>, StoreError> {
    let newest = query::sealed_key(view, KeyRef { protector, version: KeyVersion::NONE })?;
    let Some(newest) = newest else { return Ok(Vec::new()) };
    let imported = match newest.at.version {
        KeyVersion::IMPORTED => None,
        _ => query::sealed_key(view, imported_key_ref(protector))?,
    };
    Ok([newest].into_iter().chain(imported).collect())
}

/// Determines an imported key's outcome by decrypting it and comparing it with the stored
/// `candidates`. A stored key that fails to decrypt counts as different.
fn compare(
    decryptor: &dyn KeyDecryptor,
    new: &ImportedKey,
    candidates: &[SealedKey],
    cluster: ClusterId,
) -> Result<ImportOutcome, ServiceError> {
    if candidates.iter().any(|candidates| candidates.sealed == new.key) {
        return Ok(ImportOutcome::Duplicate);
    }
    let binding = Binding {
        cluster,
        device: new.device,
        volume: VolumeId::new(new.protector.uuid()),
        protector: new.protector,
        protector_kind: new.protector_kind,
        version: KeyVersion::IMPORTED,
    };
    let sent = decryptor.open(&binding, Part::Key, &new.key).map_err(decryption_error)?;
    let is_same = |candidates: &SealedKey| {
        let opened =
            decryptor.open(&binding_of(candidates, cluster), Part::Key, &candidates.sealed);
        opened.is_ok_and(|opened| opened.is_same(&sent))
    };
    if candidates.iter().any(is_same) {
        return Ok(ImportOutcome::Duplicate);
    }
    let is_taken =
        candidates.iter().any(|candidates| candidates.at == imported_key_ref(new.protector));
    Ok(if is_taken { ImportOutcome::Different } else { ImportOutcome::Stored })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn import_is_throttled_briefly_after_another_clients_entry() {
        let (mut throttle, now) = (ImportThrottle::default(), Instant::now());
        throttle.record_entry(7, now);
        throttle.record_entry(8, now);
        assert!(!throttle.is_contended(now));
        throttle.record_entry(10, now);
        throttle.record_entry(11, now + CONTENTION_WINDOW / 2);
        assert!(throttle.is_contended(now + CONTENTION_WINDOW / 2));
        assert!(!throttle.is_contended(now + CONTENTION_WINDOW));
    }
}
