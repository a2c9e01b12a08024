//! Whether what is stored still opens: a sample of it is opened now and then, by every node that can.
//!
//! What is opened is dropped at once. A key that does not open is named by its first digits, and tried again each time until it opens or
//! another one has replaced it: a sample alone would forget it. Only the newest key of a volume is needed to open it, so that replaced ones
//! are sampled and counted apart.

use std::collections::BTreeSet;

use holdfast_core::crypto::{EscrowPublicKey, Part};
use holdfast_core::domain::{ClusterId, KeyVersion, ProtectorId};
use holdfast_state::{KeyRef, SealedKey, Store, StoreError, query};

use super::counters::SelfTest;
use super::rotation::binding_of;
use super::{Context, Opener, Sealing, ServiceError};

/// Keys that one test opens: so many that are the newest of their volumes, and as many others at most.
pub const SAMPLE: usize = 20;
/// Stored keys that are looked at for them. Where keys are replaced often, few are the newest.
const LOOKED_AT: usize = 40 * SAMPLE;
/// Keys that did not open and are tried again each time.
const TRIED_AGAIN: usize = 10 * SAMPLE;

impl Context {
    /// Opens a random sample of the stored keys, those that did not open the last time, and something that is sealed to the newest
    /// escrow key. `None` if this node is sealed, or there is no cluster yet.
    ///
    /// # Errors
    /// If the local store fails.
    pub async fn self_test(&self, sealing: &Sealing) -> Result<Option<SelfTest>, ServiceError> {
        let Ok(opener) = sealing.opener() else { return Ok(None) };
        let Some(newest) = sealing.newest_opened() else { return Ok(None) };
        let cluster = self.cluster();
        let from = ProtectorId::new(holdfast_core::runtime::draw_uuid());
        let before = self.unopened.lock().clone();
        let test = self.scan(move |view| {
            let keyring = query::keyring(view)?;
            let epoch =
                keyring.iter().flat_map(|keyring| &keyring.epochs).find(|e| e.epoch == newest);
            let public =
                epoch.map(|e| EscrowPublicKey { cluster, epoch: e.epoch, key: e.public_key });
            let mut sample = Sample::of_known(view, &before)?;
            sample.draw(view, from, &before)?;
            let unopened = |keys: Vec<SealedKey>| -> Vec<KeyRef> {
                let failed = keys.iter().filter(|key| !opens(key, opener.as_ref(), cluster));
                failed.map(|key| key.at).collect()
            };
            // Those of an epoch that this node was not given yet say nothing of what is stored; why it lacks them is said elsewhere.
            sample.newest.retain(|key| opener.has_epoch(key.sealed.epoch));
            sample.replaced.retain(|key| opener.has_epoch(key.sealed.epoch));
            let tested = u64::try_from(sample.newest.len()).unwrap_or(u64::MAX);
            let failed = unopened(sample.newest);
            let test = SelfTest {
                tested,
                failed: digits(&failed),
                replaced_failed: digits(&unopened(sample.replaced)),
                escrow_key_opens: public.is_some_and(|public| opener.opens_to(&public)),
            };
            Ok((test, failed))
        });
        let (test, failed) = test.await?;
        *self.unopened.lock() = failed.into_iter().take(TRIED_AGAIN).collect();
        self.counters().self_tested(&test);
        Ok(Some(test))
    }
}

/// Opens a random sample of the stored keys: how many, and the first digits of those that don't open.
pub(super) fn open_sample(
    store: &impl Store,
    opener: &dyn Opener,
    cluster: ClusterId,
) -> Result<(u64, Vec<String>), StoreError> {
    let mut sample = Sample::default();
    sample.draw(store, ProtectorId::new(holdfast_core::runtime::draw_uuid()), &BTreeSet::new())?;
    let keys: Vec<_> = sample.newest.into_iter().chain(sample.replaced).collect();
    let failed = keys.iter().filter(|key| !opens(key, opener, cluster)).map(|key| key.at);
    let failed: Vec<_> = failed.collect();
    Ok((u64::try_from(keys.len()).unwrap_or(u64::MAX), digits(&failed)))
}

/// Keys that are tried.
#[derive(Default)]
struct Sample {
    newest: Vec<SealedKey>,
    replaced: Vec<SealedKey>,
}

impl Sample {
    /// Those that did not open before, as far as nothing has replaced them.
    fn of_known(view: &impl Store, before: &BTreeSet<KeyRef>) -> Result<Self, StoreError> {
        let mut sample = Self::default();
        for at in before {
            if let Some(key) = query::sealed_key(view, *at)?
                && query::is_needed(view, key.at)?
            {
                sample.newest.push(key);
            }
        }
        Ok(sample)
    }

    /// Adds others: from a random place on, and from the beginning if the end comes too soon.
    fn draw(
        &mut self,
        view: &impl Store,
        from: ProtectorId,
        before: &BTreeSet<KeyRef>,
    ) -> Result<(), StoreError> {
        let wanted = self.newest.len().saturating_add(SAMPLE);
        let start = KeyRef { protector: from, version: KeyVersion::NONE };
        let (mut after, mut turned, mut looked_at) = (Some(start), false, 0);
        while looked_at < LOOKED_AT && self.newest.len() < wanted {
            let page = query::sealed_keys(view, after, SAMPLE)?;
            looked_at += SAMPLE;
            after = page.last().map(|key| key.at);
            let is_last = page.len() < SAMPLE;
            for key in page {
                if turned && key.at.protector >= from {
                    return Ok(());
                }
                if before.contains(&key.at) {
                    continue;
                }
                let (keys, most) = if query::is_needed(view, key.at)? {
                    (&mut self.newest, wanted)
                } else {
                    (&mut self.replaced, SAMPLE)
                };
                if keys.len() < most {
                    keys.push(key);
                }
            }
            if is_last {
                if turned {
                    return Ok(());
                }
                (after, turned) = (None, true);
            }
        }
        Ok(())
    }
}

fn digits(keys: &[KeyRef]) -> Vec<String> {
    keys.iter().map(|key| key.protector.prefix().to_string()).collect()
}

fn opens(key: &SealedKey, opener: &dyn Opener, cluster: ClusterId) -> bool {
    let binding = binding_of(key, cluster);
    opener.open(&binding, Part::Key, &key.sealed).is_ok()
        && key
            .package
            .as_ref()
            .is_none_or(|package| opener.open(&binding, Part::Package, package).is_ok())
}
