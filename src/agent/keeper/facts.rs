//! Gathers the facts about a volume that the gate decides by.

use holdfast_core::domain::{KeyVersion, ProtectorId, VolumeId};

use super::encrypting::has_passed;
use super::steps::admin_keys;
use super::{Admin, InHand, Keeper, KeeperError, Unlocks, Ways};
use crate::VolumeError;
use crate::courier::Servers;
use crate::gate::{Facts, Media};
use crate::ledger::{Cause, VolumeRecord};
use crate::volume::{
    KeyName, Obstacle, ProtectorType, Standing, Volume, VolumeProvider, VolumeState,
};

impl<P, S, U> Keeper<P, S, U>
where
    P: VolumeProvider + 'static,
    S: Servers + Sync,
    U: Unlocks,
{
    /// The id of a volume; of a plain one the id that it was given in the ledger, or a new one.
    pub(super) fn id_of(&self, volume: &Volume) -> VolumeId {
        let planned = || {
            let mut records = self.parts.ledger.records();
            // One that was encrypted is another disk, which was there before.
            let planned = records.find(|record| record.path == volume.path && !record.encrypted);
            planned.map(|record| record.volume)
        };
        let minted = || VolumeId::new(uuid::Uuid::new_v4());
        volume.id.or_else(planned).unwrap_or_else(minted)
    }

    pub(super) async fn facts(
        &mut self,
        volume: &Volume,
        id: VolumeId,
    ) -> Result<Facts, KeeperError> {
        let mut record = self.record(id, Some(&volume.path));
        if self.parts.ledger.get(id).is_none()
            && let Some(newest) = self.parts.spool.receipts_of(id)?.last()
        {
            record.known = newest.get();
        }
        let media = if has_lost_its_unlock(volume, &record) {
            Media::Unusable(Obstacle::UnlockRemoved.to_string())
        } else {
            media(&volume.state)
        };
        if matches!(media, Media::Encrypted | Media::Encrypting { begun: true }) {
            record.encrypted = true;
        }
        self.order_by_age(&mut record);
        let receipt = record.receipt.map(|id| KeyName { id, version: record.known() });
        let on_volume = recovery_keys(volume);
        self.take_back(volume, id, receipt, &on_volume).await;
        let proven = self.proven(volume, id, &mut record, &on_volume).await;
        self.parts.ledger.put(record.clone())?;
        let own = self.in_hand.get(&id).filter(|held| !held.disproven);
        let opens = own.is_some_and(|held| held.proof.is_some());
        let ways = self.parts.unlocks.ways(volume, id);
        let encrypted = media == Media::Encrypted;
        let was_escrowed = on_volume
            .iter()
            .any(|key| record.receipt == Some(key.id) || self.has_receipt(id, key.version));
        let exposed = if encrypted { exposed(volume, &self.exposed) } else { Vec::new() };
        Ok(Facts {
            media,
            on_volume: [on_volume, exposed].concat(),
            was_escrowed,
            let_in: encrypted && ways.let_in && (opens || ways.opens),
            admin_due: encrypted && is_admin_due(volume, &ways) && (opens || ways.opens),
            receipt,
            known: record.known(),
            proven: proven?,
            waiting: self.parts.spool.waiting().any(|entry| entry.sealed.volume() == id),
            in_hand: own.map(|key| key.name),
            rotation_due: record.is_rotation_due(),
        })
    }

    /// Names the slot of the key that was proven last again, if somebody has taken away its token alone: the key opens the volume still.
    pub(super) async fn name_again(
        &self,
        volume: &Volume,
        id: VolumeId,
    ) -> Result<bool, VolumeError> {
        let Some(proof) = self.parts.ledger.get(id).and_then(|record| record.proof.as_ref()) else {
            return Ok(false);
        };
        let name = KeyName { id: proof.protector, version: KeyVersion::new(proof.version) };
        let missing = volume.standing(name.id).is_none();
        if !missing || media(&volume.state) != Media::Encrypted {
            return Ok(false);
        }
        let named = self.parts.provider.name_again(&volume.path, name).await?;
        if named {
            tracing::warn!(path = %volume.path.display(), key = %name.id.prefix(), "the LUKS token of a recovery key was removed, but not its key slot: restored the token");
        }
        Ok(named)
    }

    fn order_by_age(&self, record: &mut VolumeRecord) {
        let now = self.parts.clock.now();
        let most = self.rules.rotate_after;
        if let (Some(most), Some(since)) = (most, record.escrowed_at_ms)
            && has_passed(since, most, now)
        {
            record.order_rotation(Cause::Age, now);
        }
    }

    /// Takes the key into the hand again that was kept while the volume is being encrypted.
    async fn take_back(
        &mut self,
        volume: &Volume,
        id: VolumeId,
        receipt: Option<KeyName>,
        on_volume: &[KeyName],
    ) {
        if self.in_hand.contains_key(&id) {
            return;
        }
        match self.parts.unlocks.kept(volume, id).await {
            Ok(Some((name, key)))
                if on_volume.contains(&name) || (receipt == Some(name) && on_volume.is_empty()) =>
            {
                tracing::info!(path = %volume.path.display(), "continuing with the saved recovery key");
                let held = InHand { name, key, proof: None, disproven: false };
                self.in_hand.insert(id, held);
            }
            Ok(None) => {}
            // It may be the only one, whatever is known of it here: it goes once another one is made or nothing is left to be done.
            Ok(Some(_)) if !matches!(volume.state, VolumeState::Plain { .. }) => {}
            // It is of an encryption that never began.
            Ok(Some(_)) => {
                if let Err(error) = self.parts.unlocks.end_keeping(id) {
                    tracing::error!(path = %volume.path.display(), %error, "a saved recovery key can't be wiped");
                }
            }
            Err(error) => {
                tracing::warn!(path = %volume.path.display(), %error, "the saved recovery key can't be read");
            }
        }
    }

    /// The key that was proven, if its slot still holds what it held then. That is looked at as often as the rules say.
    async fn proven(
        &mut self,
        volume: &Volume,
        id: VolumeId,
        record: &mut VolumeRecord,
        on_volume: &[KeyName],
    ) -> Result<Option<KeyName>, KeeperError> {
        let Some(proof) = record.proof.clone() else { return Ok(None) };
        let name = KeyName { id: proof.protector, version: KeyVersion::new(proof.version) };
        let now = self.parts.clock.now();
        let is_due = has_passed(proof.proven_at_ms, self.rules.prove_every, now)
            || self.proof_due.contains(&id);
        if let Some(held) = self.in_hand.get(&id).filter(|held| held.name == name) {
            // Whoever has the key proves it anew: after a start, and when it is due.
            return Ok((held.proof.is_some() && !is_due).then_some(name));
        }
        let what = if on_volume.contains(&name) {
            if !is_due {
                return Ok(Some(name));
            }
            match self.parts.provider.fingerprint(&volume.path, name.id).await {
                Ok(now) if hex::encode(now.as_bytes()) == proof.fingerprint => None,
                Ok(_) | Err(VolumeError::NotProven { .. } | VolumeError::NotOurs { .. }) => {
                    Some("has changed")
                }
                // That is no word on the key: it is looked at again.
                Err(error) => return Err(error.into()),
            }
        } else if volume.standing(name.id) == Some(Standing::Changed) {
            Some("has changed")
        } else {
            Some("is gone")
        };
        self.proof_due.remove(&id);
        let Some(what) = what else {
            if let Some(proof) = &mut record.proof {
                proof.proven_at_ms = now.as_millis();
            }
            return Ok(Some(name));
        };
        let prefix = name.id.prefix();
        tracing::warn!(path = %volume.path.display(), key = %prefix, what, "the slot of a recovery key is not as it was when the key was proven: making a new key");
        record.proof = None;
        record.set_news(
            format!(
                "the slot of key {prefix} (version {}) {what}: a new key takes its place",
                name.version
            ),
            now,
        );
        Ok(None)
    }
}

/// Whether a key was being added when the agent or cryptsetup ended.
pub(super) fn is_unsettled(volume: &Volume) -> bool {
    let mut own = volume.protectors.iter().filter_map(|protector| protector.own);
    own.any(|(_, standing)| standing == Standing::Unsettled)
}

/// Whether a volume that was protected lies open with the same key on it. By the volume alone it can't be told from one that was delivered
/// so, and has just got its first key.
fn has_lost_its_unlock(volume: &Volume, record: &VolumeRecord) -> bool {
    let lies_open = matches!(volume.state, VolumeState::Plain { .. }) && volume.cipher.is_some();
    let proof = record.proof.as_ref().filter(|_| record.encrypted);
    lies_open && proof.is_some_and(|proof| volume.standing(proof.protector).is_some())
}

fn is_admin_due(volume: &Volume, ways: &Ways) -> bool {
    match &ways.admin {
        Admin::Needless | Admin::Impossible(_) => false,
        Admin::Possible => true,
        Admin::Kept(kept) => !admin_keys(volume).eq([*kept]),
    }
}

/// The recovery keys of ours that stand on a volume.
fn recovery_keys(volume: &Volume) -> Vec<KeyName> {
    let ours = volume.protectors.iter().filter(|one| one.kind == ProtectorType::RecoveryKey);
    let present = ours.filter_map(|protector| match protector.own {
        Some((name, Standing::Present | Standing::Unsettled)) => Some(name),
        Some((_, Standing::Changed)) | None => None,
    });
    present.collect()
}

/// Recovery passwords of others that have to go. Like an older key of ours, each goes once a new one opens the volume.
fn exposed(volume: &Volume, exposed: &[ProtectorId]) -> Vec<KeyName> {
    let foreign = volume.protectors.iter().filter_map(|protector| match protector.kind {
        ProtectorType::RecoveryPassword(id) if exposed.contains(&id) => {
            Some(KeyName { id, version: KeyVersion::NONE })
        }
        _ => None,
    });
    foreign.collect()
}

fn media(state: &VolumeState) -> Media {
    match state {
        VolumeState::Plain { obstacle: None } => Media::Plain,
        VolumeState::Plain { obstacle: Some(obstacle) } => Media::Unusable(obstacle.to_string()),
        VolumeState::Encrypting(progress) => Media::Encrypting { begun: progress.done > 0 },
        // A recovery key can be added and proven without the volume being open.
        VolumeState::Protected | VolumeState::Locked => Media::Encrypted,
        VolumeState::Unsupported(why) => Media::Unusable(why.to_string()),
        VolumeState::Damaged => Media::Unusable("its header is damaged".to_owned()),
        VolumeState::Unknown(why) => Media::Unusable(why.clone()),
    }
}
