//! Enrols the machine's TPM2 as an unlock method with systemd-cryptenroll, which writes the token
//! that systemd-cryptsetup uses at boot, and replaces enrolments that no longer unlock.
//!
//! `enrolment` parses a token, `probe` tests it with the commands in `device`, and `examine` turns
//! the results into protector types.

mod device;
mod enrolment;
mod examine;
mod probe;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use holdfast_core::crypto::Secret;
use holdfast_core::fs::private::create_private_dir;
use rustix::fs::MemfdFlags;
use serde_json::Value;

use self::enrolment::{Binding, POLICY_FIELD, numbers};
use self::examine::TpmSlot;
use self::probe::Health;
use super::program::{Program, TPM2_PCRS};
use super::{Luks2, Luks2Volume};
use crate::VolumeError;
use crate::volume::{UnlockOrigin, UnlockSecret, stale_digest};

/// Maximum size in bytes of systemd's TPM2 token in a LUKS2 header, including the public key of a
/// signed policy.
const MAX_TPM_TOKEN_BYTES: usize = 2048;
/// The number of digits of a new PIN, as the prompt states it.
const PIN_DIGITS: std::ops::RangeInclusive<usize> = 6..=20;

fn failed(path: &Path, reason: impl ToString) -> VolumeError {
    VolumeError::Tpm { path: path.to_owned(), reason: reason.to_string() }
}

impl Luks2 {
    pub(super) async fn enrol_tpm(
        &self,
        path: &Path,
        unlock: &UnlockSecret,
    ) -> Result<(), VolumeError> {
        self.cryptenroll(&self.read_volume(path).await?, unlock, vec![TPM2_PCRS.into()], None).await
    }

    /// Replaces the stale enrolments whose digest is `approved`. No stale slot is removed before
    /// all successors have passed their tests, so an interrupted call can be repeated.
    pub(super) async fn replace_stale_tpm(
        &self,
        path: &Path,
        unlock: &UnlockSecret,
        approved: u64,
        pin: Option<&Secret>,
    ) -> Result<(), VolumeError> {
        let is_valid =
            |pin: &[u8]| PIN_DIGITS.contains(&pin.len()) && pin.iter().all(u8::is_ascii_digit);
        if pin.is_some_and(|pin| !is_valid(pin.expose_secret())) {
            return Err(VolumeError::InvalidPin(6));
        }

        let (mut volume, mut slots) = self.approved_slots(path, approved).await?;
        let is_stale = |tpm_slot: &&TpmSlot| tpm_slot.repairable_state().is_some();
        while let Some(stale) =
            slots.iter().filter(is_stale).find(|tpm_slot| !tpm_slot.is_superseded(&slots))
        {
            let pin = match (stale.binding.has_pin, pin) {
                (true, None) => return Err(failed(path, "the user has to choose a PIN")),
                (has_pin, pin) => pin.filter(|_| has_pin),
            };

            self.hide_policies(&volume, &slots).await?;
            self.enrol_like(&volume, unlock, &stale.binding, pin).await?;

            let before = volume.metadata.opening_slots();
            let tested = self.test_successor(path, approved, stale, &slots).await;
            (volume, slots) = match tested {
                Ok(tested) => tested,
                Err(error) => {
                    let current = self.tpm_slots(&self.read_volume(path).await?.metadata).await;
                    let added = current.iter().filter(|tpm_slot| !before.contains(&tpm_slot.slot));
                    self.remove_tpm_slots(path, added.collect()).await?;
                    return Err(error);
                }
            };
        }

        self.remove_tpm_slots(path, slots.iter().filter(is_stale).collect()).await
    }

    /// Reads a volume and tests its enrolments. Fails unless their state is the approved one.
    async fn approved_slots(
        &self,
        path: &Path,
        approved: u64,
    ) -> Result<(Luks2Volume, Vec<TpmSlot>), VolumeError> {
        let volume = self.read_volume(path).await?;
        let slots = self.tpm_slots(&volume.metadata).await;
        if stale_digest(slots.iter().filter_map(TpmSlot::repairable_state)) != Some(approved) {
            return Err(failed(path, "its state has changed since the enrolment was requested"));
        }
        Ok((volume, slots))
    }

    /// Tests the slot that was just added for `stale`. systemd-cryptenroll has already unsealed its
    /// secret, unless the policy is signed.
    async fn test_successor(
        &self,
        path: &Path,
        approved: u64,
        stale: &TpmSlot,
        before: &[TpmSlot],
    ) -> Result<(Luks2Volume, Vec<TpmSlot>), VolumeError> {
        let (volume, slots) = self.approved_slots(path, approved).await?;
        let new = slots.iter().find(|tpm_slot| before.iter().all(|old| old.slot != tpm_slot.slot));
        let new = new.ok_or_else(|| failed(path, "systemd-cryptenroll added no key slot"))?;

        if let Health::Untested(reason) = &new.health {
            return Err(failed(path, format!("the new enrolment can't be tested: {reason}")));
        }
        if !stale.is_superseded(std::slice::from_ref(new)) {
            return Err(failed(path, "the new enrolment differs from the requested one"));
        }

        // cryptsetup can use a token only through systemd's plugin, which may not be installed.
        if !new.binding.has_pin
            && let Ok(token) = UnlockSecret::new(UnlockOrigin::Token, Secret::new(vec![new.token]))
        {
            match self.tool.test_unlock(path, &token).await {
                Ok(()) => {}
                Err(VolumeError::WrongSecret { .. }) => {
                    return Err(failed(path, "the new key slot does not unlock it"));
                }
                Err(error) => tracing::debug!(%error, "cryptsetup can't use the new TPM token"),
            }
        }

        Ok((volume, slots))
    }

    /// Overwrites the policy digest in the tokens of another TPM. systemd-cryptenroll does nothing
    /// if a token has the same digest, as it has after the TPM was cleared.
    async fn hide_policies(
        &self,
        volume: &Luks2Volume,
        slots: &[TpmSlot],
    ) -> Result<(), VolumeError> {
        let is_foreign = |tpm_slot: &&TpmSlot| {
            matches!(tpm_slot.health, Health::Stale { is_other_tpm: true, .. })
                && tpm_slot.repairable_state().is_some()
        };

        for foreign in slots.iter().filter(is_foreign) {
            let Some(token) = volume.metadata.tokens().get(&foreign.token) else { continue };
            let mut json = token.rest.clone();
            json.insert("type".to_owned(), token.kind.clone().into());
            json.insert("keyslots".to_owned(), vec![foreign.slot.to_string()].into());
            json.insert(POLICY_FIELD.to_owned(), "f".repeat(64).into());

            let json = Value::Object(json);
            self.tool.write_token(&volume.disk.path, foreign.token, &json, true).await?;
        }
        Ok(())
    }

    async fn remove_tpm_slots(&self, path: &Path, slots: Vec<&TpmSlot>) -> Result<(), VolumeError> {
        for tpm_slot in slots {
            self.tool.kill_slot_unchecked(path, tpm_slot.slot).await?;
            self.tool.remove_token(path, tpm_slot.token).await?;
        }
        Ok(())
    }

    /// Adds an enrolment with this binding, for the present values of the PCRs.
    async fn enrol_like(
        &self,
        volume: &Luks2Volume,
        unlock: &UnlockSecret,
        binding: &Binding,
        pin: Option<&Secret>,
    ) -> Result<(), VolumeError> {
        let list = |pcrs| numbers(pcrs).map(|pcr| pcr.to_string()).collect::<Vec<_>>().join("+");
        let mut policy: Vec<OsString> = vec![format!("--tpm2-pcrs={}", list(binding.pcrs)).into()];

        let mut key_file = None;
        if let Some((pcrs, key)) = &binding.signed {
            let dir = &self.options.run_dir;
            let write = || {
                create_private_dir(dir)?;
                let mut file = tempfile::NamedTempFile::new_in(dir)?;
                file.write_all(key).map(|()| file)
            };
            let file =
                write().map_err(|error| VolumeError::io(dir.display().to_string(), error))?;

            policy.push(format!("--tpm2-public-key-pcrs={}", list(*pcrs)).into());
            policy.extend(["--tpm2-public-key".into(), key_file.insert(file).path().into()]);
        }

        policy.extend(pin.map(|_| "--tpm2-with-pin=yes".into()));
        self.cryptenroll(volume, unlock, policy, pin).await
    }

    async fn cryptenroll(
        &self,
        volume: &Luks2Volume,
        unlock: &UnlockSecret,
        mut args: Vec<OsString>,
        pin: Option<&Secret>,
    ) -> Result<(), VolumeError> {
        // If there is no space for its token, systemd-cryptenroll leaves behind the slot that it
        // has just added, and another one on each attempt.
        volume.find_placement(MAX_TPM_TOKEN_BYTES)?;
        let path = &volume.disk.path;

        // systemd-cryptenroll seeks in the key file, so it cannot be a pipe. Use a memfd instead.
        let secret = in_memory(unlock.expose_secret());
        let secret = secret.map_err(|error| VolumeError::io("a file in memory", error))?;

        // Refer to the file by the child's own descriptor, because other processes may not access
        // the agent's descriptors.
        args.extend([
            "--unlock-key-file=/proc/self/fd/0".into(),
            format!("--tpm2-device={}", self.options.tpm2_device).into(),
            path.into(),
        ]);

        // Without a terminal or a file, systemd 252 accepts a PIN only in its environment. Only
        // root can read it there, and systemd-cryptenroll erases it.
        let variable = pin.map(|pin| ("NEWPIN", pin.expose_secret()));
        let program = &self.options.cryptenroll;
        let deadline = self.options.deadline;
        let result = Program { path: program, deadline }.run_on(&args, &secret, variable).await;
        result.map(drop).map_err(|error| failed(path, error))
    }
}

fn in_memory(bytes: &[u8]) -> io::Result<File> {
    let mut file = File::from(rustix::fs::memfd_create("secret", MemfdFlags::CLOEXEC)?);
    file.write_all(bytes)?;
    Ok(file)
}
