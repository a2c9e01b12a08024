//! What each step of the gate does.

use holdfast_client::NewEscrow;
use holdfast_core::domain::{KeyVersion, ProtectorId, VolumeId};

use super::{DayToDay, InHand, Keeper, KeeperError, Unlocks, Waiting};
use crate::VolumeError;
use crate::courier::Servers;
use crate::gate::{Facts, Step};
use crate::ledger::{Cause, ProofRecord};
use crate::volume::{
    EncryptionPlan, KeyName, NewKey, Progress, Proof, ProtectorType, Standing, UnlockOrigin,
    UnlockSecret, Volume, VolumeProvider, VolumeState,
};

impl<P, S, U> Keeper<P, S, U>
where
    P: VolumeProvider + 'static,
    S: Servers + Sync,
    U: Unlocks,
{
    pub(super) async fn take(
        &mut self,
        volume: &Volume,
        id: VolumeId,
        facts: &Facts,
        step: &Step,
    ) -> Result<(), KeeperError> {
        let path = &volume.path;
        match step {
            Step::MakeKey(version) => self.make_key(volume, id, facts, *version).await,
            Step::EscrowAgain(_) => self.escrow_again(volume, id).await,
            Step::Begin => self.begin(volume, id).await,
            Step::Abandon => {
                tracing::warn!(path = %path.display(), "the recovery key of a new encryption is lost, and no data is encrypted yet: removing the LUKS header");
                self.parts.provider.abandon_encryption(path).await?;
                // It is plain as before, and keeps the id that it was given.
                let mut record = self.record(id, None);
                record.encrypted = false;
                Ok(self.parts.ledger.put(record)?)
            }
            Step::AdminKey => self.let_agent_in(volume, id).await,
            Step::LetIn => self.let_in(volume, id).await,
            Step::Add => {
                let unlock = self.given(volume, id).await?;
                let held = self.held(id)?;
                let (key, name) = (&held.key, held.name);
                let added = self.parts.provider.add_recovery_key(path, &unlock, key, name).await;
                // Whatever was proven before was of another slot, which somebody has removed since.
                if added.is_ok()
                    && let Some(held) = self.in_hand.get_mut(&id)
                {
                    held.proof = None;
                }
                added.or_else(|error| self.failed_with_key(id, error))
            }
            Step::Prove => {
                let held = self.held(id)?;
                match self.parts.provider.prove(path, &held.key, held.name).await {
                    Ok(proof) => self.keep_proof(id, proof),
                    Err(error) => self.failed_with_key(id, error),
                }
            }
            Step::Remove(old) => {
                let held = self.held(id)?;
                let proof = held.proof.as_ref();
                let proof = proof.ok_or(KeeperError::Bug("a key goes without a proof"))?;
                self.parts.provider.remove_protector(path, old.id, proof, &held.key).await?;
                self.parts.unlocks.forget_recovery(volume);
                Ok(())
            }
            Step::Encrypt => {
                let unlock = self.opener(volume, id).await?;
                // Before it is: by this it is known from another disk that comes to its path.
                let mut record = self.record(id, None);
                record.encrypted = true;
                self.parts.ledger.put(record)?;
                let provider = self.parts.provider.clone();
                let from = match volume.state {
                    VolumeState::Encrypting(progress) => progress,
                    _ => Progress { done: 0, total: volume.bytes },
                };
                tracing::info!(path = %path.display(), done = from.done, total = from.total, "encrypting");
                self.encryptions.start(provider, path, id, unlock, from);
                Ok(())
            }
            Step::AwaitReceipt | Step::AwaitVolume(_) | Step::Nothing | Step::Exhausted => Ok(()),
        }
    }

    fn held(&self, id: VolumeId) -> Result<&InHand, KeeperError> {
        self.in_hand.get(&id).ok_or(KeeperError::Bug("there is no key in hand"))
    }

    /// Notes that the key in hand does not open the volume, if the error says so. The next round makes another one, and not this one: a
    /// disk that keeps no key would be filled with them.
    fn failed_with_key(&mut self, id: VolumeId, error: VolumeError) -> Result<(), KeeperError> {
        if let VolumeError::NotProven { .. } | VolumeError::NotOurs { .. } = &error
            && let Some(held) = self.in_hand.get_mut(&id)
        {
            (held.disproven, held.proof) = (true, None);
            let key = held.name.id;
            let mut record = self.record(id, None);
            record.proof = record.proof.filter(|proof| proof.protector != key);
            self.parts.ledger.put(record)?;
        }
        Err(error.into())
    }

    /// What a volume waits for whose encryption is under way, or has failed.
    pub(super) async fn under_way(
        &mut self,
        volume: &Volume,
        id: VolumeId,
    ) -> Result<Option<Waiting>, KeeperError> {
        match self.encryptions.progress(id) {
            Some(progress) => {
                self.keep_escrowed(volume, id).await?;
                Ok(Some(progress.into()))
            }
            None => Ok(self.failure(volume, id)),
        }
    }

    /// Why the encryption of a volume has failed, until it is tried again.
    fn failure(&mut self, volume: &Volume, id: VolumeId) -> Option<Waiting> {
        let error = self.encryptions.failure(id, self.parts.clock.now())?;
        let (is_wrong, why) = (matches!(error, VolumeError::WrongSecret { .. }), error.to_string());
        let by_own = self.in_hand.get(&id).is_some_and(|held| held.proof.is_some());
        if is_wrong && !by_own {
            self.refuse_given(volume, id);
        }
        Some(Waiting::Retry(why))
    }

    /// What opens the volume now: the key in hand if it stands on it, or what somebody else has.
    async fn opener(&mut self, volume: &Volume, id: VolumeId) -> Result<UnlockSecret, KeeperError> {
        let held = self.in_hand.get(&id).filter(|held| held.proof.is_some());
        match held {
            Some(held) => Ok(UnlockSecret::of_recovery_key(&held.key)),
            None => self.tried(volume, id).await,
        }
    }

    /// The same without the key in hand, and seen to open it. A passphrase is tried with a line end more or less too.
    async fn tried(&mut self, volume: &Volume, id: VolumeId) -> Result<UnlockSecret, KeeperError> {
        let mut unlock = self.given(volume, id).await?;
        let mut tried = self.parts.provider.opens(&volume.path, &unlock).await;
        if matches!(tried, Err(VolumeError::WrongSecret { .. }))
            && unlock.origin() == UnlockOrigin::AdminKey
        {
            // Its slot is damaged. What a person has given serves as well.
            tracing::warn!(path = %volume.path.display(), "the agent's own key does not open the volume: making a new one");
            self.parts.unlocks.lose_admin_key(volume);
            unlock = self.given(volume, id).await?;
            tried = self.parts.provider.opens(&volume.path, &unlock).await;
        }
        if let Err(VolumeError::WrongSecret { .. }) = &tried
            && let Some(other) = unlock.with_other_end()
        {
            tried = self.parts.provider.opens(&volume.path, &other).await;
            if tried.is_ok() {
                tracing::info!(path = %volume.path.display(), "the secret given opens the volume with a line end added or removed");
                self.parts.unlocks.correct(volume, other.duplicate());
                return Ok(other);
            }
        }
        match tried {
            Ok(()) => Ok(unlock),
            Err(VolumeError::WrongSecret { .. }) => {
                self.refuse_given(volume, id);
                Err(KeeperError::WrongSecret)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// What somebody else than the key in hand opens the volume by.
    async fn given(&self, volume: &Volume, id: VolumeId) -> Result<UnlockSecret, KeeperError> {
        let is_wrong = self.not_opened.contains(&id);
        let why = if is_wrong { KeeperError::WrongSecret } else { KeeperError::Shut };
        self.parts.unlocks.opens(volume).await?.ok_or(why)
    }

    /// Forgets what was given for a volume that it does not open, but for that.
    fn refuse_given(&mut self, volume: &Volume, id: VolumeId) {
        self.parts.unlocks.forget(volume);
        self.not_opened.insert(id);
    }

    /// Whether the key that is to be made can get into the volume, and finds room there: otherwise the help desk would have one that opens
    /// nothing.
    async fn check_way_in(&mut self, volume: &Volume, id: VolumeId) -> Result<(), KeeperError> {
        if matches!(volume.state, VolumeState::Plain { .. }) {
            let settled = self.parts.unlocks.day_to_day(volume).await?.is_some();
            return if settled { Ok(()) } else { Err(KeeperError::NoUnlock) };
        }
        self.parts.provider.takes_key(&volume.path).await?;
        self.tried(volume, id).await.map(drop)
    }

    /// Makes a key, seals it, and puts it into the spool. Nobody has seen its plaintext but this process.
    async fn make_key(
        &mut self,
        volume: &Volume,
        id: VolumeId,
        facts: &Facts,
        version: KeyVersion,
    ) -> Result<(), KeeperError> {
        self.check_way_in(volume, id).await?;
        let made = self.parts.provider.new_key(&volume.path, self.rules.keys, version).await?;
        let NewKey { name, key, package } = made;
        let escrow = self.new_escrow(volume, id, name.id, facts.known);
        let sealed = self.parts.servers.seal(&escrow, &key, package.as_ref()).await?;
        // From here on the one before is of no use: whatever it was kept for, the volume has other keys.
        self.in_hand.remove(&id);
        self.parts.unlocks.end_keeping(id)?;
        self.parts.spool.put_escrow(&sealed, self.parts.clock.now())?;
        self.in_hand.insert(id, InHand { name, key, proof: None, disproven: false });
        Ok(())
    }

    fn new_escrow(
        &self,
        volume: &Volume,
        id: VolumeId,
        protector: ProtectorId,
        expected_version: KeyVersion,
    ) -> NewEscrow {
        NewEscrow {
            device: self.device.id,
            volume: id,
            volume_kind: volume.kind,
            protector,
            expected_version,
            host_name: self.device.host_name.clone(),
            users: self.device.users.clone(),
        }
    }

    /// Seals the key in hand once more, as the next version: the servers have lost it, and it is the only one of its volume.
    async fn escrow_again(&mut self, volume: &Volume, id: VolumeId) -> Result<(), KeeperError> {
        let held = self.held(id)?;
        let escrow = self.new_escrow(volume, id, held.name.id, self.record(id, None).known());
        let sealed = self.parts.servers.seal(&escrow, &held.key, None).await?;
        self.parts.spool.put_escrow(&sealed, self.parts.clock.now())?;
        tracing::warn!(path = %volume.path.display(), key = %escrow.protector.prefix(), version = %sealed.version(), "the servers have lost the only key of a volume that is being encrypted: escrowing it again");
        Ok(())
    }

    /// Sees to it that the servers have the only key of a volume while it is being encrypted. That takes hours, and if this machine can't
    /// keep the key, its next start would lose it.
    pub(super) async fn keep_escrowed(
        &mut self,
        volume: &Volume,
        id: VolumeId,
    ) -> Result<(), KeeperError> {
        let record = self.record(id, None);
        let is_waiting = self.parts.spool.waiting().any(|entry| entry.sealed.volume() == id);
        let held = self.in_hand.get(&id).filter(|held| held.proof.is_some());
        let is_lost = held.is_some_and(|held| record.receipt != Some(held.name.id));
        if is_waiting || !is_lost || record.known().next().is_none() {
            return Ok(());
        }
        match self.escrow_again(volume, id).await {
            Err(error) if error.is_of_volume() => {
                // Tried at every look, and the status says already what the servers have.
                tracing::debug!(path = %volume.path.display(), %error, "the only key of the volume can't be escrowed again now");
                Ok(())
            }
            other => other,
        }
    }

    /// Makes the header. Who opens the volume day to day is settled before.
    async fn begin(&mut self, volume: &Volume, id: VolumeId) -> Result<(), KeeperError> {
        if self.parts.unlocks.day_to_day(volume).await?.is_none() {
            return Err(KeeperError::NoUnlock);
        }
        let held = self.held(id)?;
        let now = self.parts.clock.now();
        let mut record = self.record(id, None);
        match self.parts.unlocks.keep(volume, id, held.name, &held.key).await {
            // What has lain in a file, encrypted or not, is no key for years.
            Ok(true) => record.order_rotation(Cause::Kept, now),
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(path = %volume.path.display(), %error, "the recovery key can't be saved on this machine during the encryption");
                record.set_news(
                    format!("if the machine restarts before the encryption is complete, the recovery key from the help desk is needed: {error}"),
                    now,
                );
            }
        }
        self.parts.ledger.put(record)?;
        let held = self.held(id)?;
        let plan = EncryptionPlan { volume: id, key: held.name };
        let begun = self.parts.provider.begin_encryption(&volume.path, &plan, &held.key);
        let proof = begun.await?;
        self.keep_proof(id, proof)
    }

    fn keep_proof(&mut self, id: VolumeId, proof: Proof) -> Result<(), KeeperError> {
        let mut record = self.record(id, None);
        if record.proof.as_ref().is_none_or(|known| known.protector != proof.key().id) {
            let KeyName { id: key, version } = proof.key();
            let (path, key, is_escrowed) =
                (record.path.display(), key.prefix(), record.receipt == Some(key));
            if is_escrowed {
                tracing::info!(%path, %key, %version, "a new recovery key is escrowed and opens the volume");
            } else {
                tracing::warn!(%path, %key, %version, "the servers don't have the recovery key that opens the volume: replacing it");
            }
        }
        record.proof = Some(ProofRecord {
            protector: proof.key().id,
            version: proof.key().version.get(),
            fingerprint: hex::encode(proof.fingerprint().as_bytes()),
            proven_at_ms: self.parts.clock.now().as_millis(),
        });
        self.parts.ledger.put(record)?;
        self.proof_due.remove(&id);
        if let Some(held) = self.in_hand.get_mut(&id) {
            held.proof = Some(proof);
        }
        Ok(())
    }

    /// Gives the volume the agent's own key, if it has not got it, and takes off those that nobody has any more.
    async fn let_agent_in(&mut self, volume: &Volume, id: VolumeId) -> Result<(), KeeperError> {
        let by = self.opener(volume, id).await?;
        let (path, provider) = (&volume.path, &self.parts.provider);
        let (name, key) = self
            .parts
            .unlocks
            .admin_key(volume)
            .await?
            .ok_or(KeeperError::Bug("the agent can have no key of its own"))?;
        let admins: Vec<ProtectorId> = admin_keys(volume).collect();
        if !admins.contains(&name.id) {
            provider.add_recovery_key(path, &by, &key, name).await?;
        }
        let proof = provider.prove(path, &key, name).await?;
        for stale in admins.into_iter().filter(|admin| *admin != name.id) {
            provider.remove_protector(path, stale, &proof, &key).await?;
        }
        Ok(())
    }

    /// Lets in what is to open the volume day to day.
    async fn let_in(&mut self, volume: &Volume, id: VolumeId) -> Result<(), KeeperError> {
        let new = self.parts.unlocks.day_to_day(volume).await?.ok_or(KeeperError::NoUnlock)?;
        let by = self.opener(volume, id).await?;
        match new {
            DayToDay::Secret(secret) => {
                self.parts.provider.add_unlock(&volume.path, &by, &secret).await?;
            }
            DayToDay::Tpm => self.parts.provider.add_tpm(&volume.path, &by).await?,
        }
        Ok(())
    }

    /// While a volume waits for servers, what was given for it is to survive the agent.
    pub(super) async fn keep_given(&self, volume: &Volume, id: VolumeId, waiting: &Waiting) {
        if matches!(waiting, Waiting::Escrow(Some(_)))
            && let Err(error) = self.parts.unlocks.keep_given(volume, id).await
        {
            tracing::warn!(path = %volume.path.display(), %error, "the secret given for the volume can't be saved: it has to be given again if the agent restarts before using it");
        }
    }

    /// Nothing is left to be done: no recovery key stays in memory, and none in a file that was only for the time being. What was
    /// given for the volume is forgotten.
    pub(super) fn rest(&mut self, volume: &Volume, id: VolumeId) {
        self.in_hand.remove(&id);
        if let Err(error) = self.parts.unlocks.end_keeping(id) {
            tracing::error!(path = %volume.path.display(), %error, "a saved recovery key can't be wiped");
        }
        if !self.report_follows {
            self.parts.unlocks.forget(volume);
        }
    }
}

/// The agent's own keys that stand on a volume.
pub(super) fn admin_keys(volume: &Volume) -> impl Iterator<Item = ProtectorId> {
    let admins = volume.protectors.iter().filter(|one| one.kind == ProtectorType::AdminKey);
    admins.filter_map(|protector| match protector.own {
        Some((name, Standing::Present | Standing::Unsettled)) => Some(name.id),
        Some((_, Standing::Changed)) | None => None,
    })
}
