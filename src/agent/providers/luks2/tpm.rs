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

/// A volume with the test results of its TPM enrolments.
struct TestedVolume {
    volume: Luks2Volume,
    slots: Vec<TpmSlot>,
}

/// Returns true if a new PIN consists of an allowed number of digits.
fn is_valid_pin(pin: &[u8]) -> bool {
    PIN_DIGITS.contains(&pin.len()) && pin.iter().all(u8::is_ascii_digit)
}

fn tpm_error(path: &Path, reason: impl ToString) -> VolumeError {
    VolumeError::Tpm { path: path.to_owned(), reason: reason.to_string() }
}

impl Luks2 {
    pub(super) async fn enrol_tpm(
        &self,
        path: &Path,
        unlock: &UnlockSecret,
    ) -> Result<(), VolumeError> {
        let volume = self.read_volume(path).await?;
        self.run_cryptenroll(&volume, unlock, vec![TPM2_PCRS.into()], None).await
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
        if let Some(pin) = pin
            && !is_valid_pin(pin.expose_secret())
        {
            return Err(VolumeError::InvalidPin(6));
        }

        let mut state = self.read_approved_state(path, approved).await?;
        let is_stale = |tpm_slot: &&TpmSlot| tpm_slot.repairable_state().is_some();

        // Each round adds a successor for one stale enrolment that has none yet.
        while let Some(stale) = state
            .slots
            .iter()
            .filter(is_stale)
            .find(|tpm_slot| !tpm_slot.is_superseded(&state.slots))
        {
            if stale.binding.has_pin && pin.is_none() {
                return Err(tpm_error(path, "the user has to choose a PIN"));
            }
            let pin = if stale.binding.has_pin { pin } else { None };

            self.hide_policies(&state.volume, &state.slots).await?;
            self.enrol_like(&state.volume, unlock, &stale.binding, pin).await?;

            let old_slots = state.volume.metadata.opening_slots();
            let outcome = self.test_successor(path, approved, stale, &state.slots).await;
            state = match outcome {
                Ok(new_state) => new_state,
                Err(error) => {
                    // Roll back this round by removing the TPM slots that it has added.
                    let volume = self.read_volume(path).await?;
                    let current_slots = self.tpm_slots(&volume.metadata).await;
                    let added_slots = current_slots
                        .iter()
                        .filter(|tpm_slot| !old_slots.contains(&tpm_slot.slot))
                        .collect();
                    self.remove_tpm_slots(path, added_slots).await?;
                    return Err(error);
                }
            };
        }

        self.remove_tpm_slots(path, state.slots.iter().filter(is_stale).collect()).await
    }

    /// Reads a volume and tests its enrolments. Fails unless their state is the approved one.
    async fn read_approved_state(
        &self,
        path: &Path,
        approved: u64,
    ) -> Result<TestedVolume, VolumeError> {
        let volume = self.read_volume(path).await?;
        let slots = self.tpm_slots(&volume.metadata).await;
        if stale_digest(slots.iter().filter_map(TpmSlot::repairable_state)) != Some(approved) {
            return Err(tpm_error(path, "its state has changed since the enrolment was requested"));
        }
        Ok(TestedVolume { volume, slots })
    }

    /// Tests the slot that was just added for `stale`. systemd-cryptenroll has already unsealed its
    /// secret, unless the policy is signed.
    async fn test_successor(
        &self,
        path: &Path,
        approved: u64,
        stale: &TpmSlot,
        old_slots: &[TpmSlot],
    ) -> Result<TestedVolume, VolumeError> {
        let state = self.read_approved_state(path, approved).await?;
        let successor = state
            .slots
            .iter()
            .find(|tpm_slot| old_slots.iter().all(|old| old.slot != tpm_slot.slot))
            .ok_or_else(|| tpm_error(path, "systemd-cryptenroll added no key slot"))?;

        if let Health::Untested(reason) = &successor.health {
            return Err(tpm_error(path, format!("the new enrolment can't be tested: {reason}")));
        }
        if !stale.is_superseded(std::slice::from_ref(successor)) {
            return Err(tpm_error(path, "the new enrolment differs from the requested one"));
        }

        // The test below needs systemd's plugin for cryptsetup, which may not be installed.
        // Therefore only a wrong secret counts as a failure.
        if !successor.binding.has_pin
            && let Ok(token) =
                UnlockSecret::new(UnlockOrigin::Token, Secret::new(vec![successor.token]))
        {
            match self.tool.test_unlock(path, &token).await {
                Ok(()) => {}
                Err(VolumeError::WrongSecret { .. }) => {
                    return Err(tpm_error(path, "the new key slot does not unlock it"));
                }
                Err(error) => tracing::debug!(%error, "cryptsetup can't use the new TPM token"),
            }
        }

        Ok(state)
    }

    /// Overwrites the policy digest in the tokens that were sealed by another TPM.
    /// systemd-cryptenroll adds no slot if an existing token has the same digest as the new one,
    /// which is the case after the TPM was cleared.
    async fn hide_policies(
        &self,
        volume: &Luks2Volume,
        slots: &[TpmSlot],
    ) -> Result<(), VolumeError> {
        for tpm_slot in slots {
            let is_other_tpm = matches!(tpm_slot.health, Health::Stale { is_other_tpm: true, .. });
            if !is_other_tpm || tpm_slot.repairable_state().is_none() {
                continue;
            }

            let Some(token) = volume.metadata.tokens().get(&tpm_slot.token) else { continue };
            let mut json = token.rest.clone();
            json.insert("type".to_owned(), token.kind.clone().into());
            json.insert("keyslots".to_owned(), vec![tpm_slot.slot.to_string()].into());
            json.insert(POLICY_FIELD.to_owned(), "f".repeat(64).into());

            let json = Value::Object(json);
            self.tool.replace_token(&volume.disk.path, tpm_slot.token, &json).await?;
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
        let format_pcrs =
            |pcrs| numbers(pcrs).map(|pcr| pcr.to_string()).collect::<Vec<_>>().join("+");
        let mut policy: Vec<OsString> =
            vec![format!("--tpm2-pcrs={}", format_pcrs(binding.pcrs)).into()];

        // The temporary file is declared here, so that it exists until systemd-cryptenroll has run.
        let mut key_file = None;
        if let Some(signed) = &binding.signed {
            let dir = &self.options.run_dir;
            let file = write_temporary_file(dir, &signed.key)
                .map_err(|error| VolumeError::io(dir.display().to_string(), error))?;

            policy.push(format!("--tpm2-public-key-pcrs={}", format_pcrs(signed.pcrs)).into());
            let file = key_file.insert(file);
            policy.extend(["--tpm2-public-key".into(), file.path().into()]);
        }

        if pin.is_some() {
            policy.push("--tpm2-with-pin=yes".into());
        }
        self.run_cryptenroll(volume, unlock, policy, pin).await
    }

    async fn run_cryptenroll(
        &self,
        volume: &Luks2Volume,
        unlock: &UnlockSecret,
        mut args: Vec<OsString>,
        pin: Option<&Secret>,
    ) -> Result<(), VolumeError> {
        // Check for space first. Without space for its token, systemd-cryptenroll would leave the
        // new slot behind, and add another one on each attempt.
        volume.find_placement(MAX_TPM_TOKEN_BYTES)?;
        let path = &volume.disk.path;

        // systemd-cryptenroll seeks in the key file, so it cannot be a pipe. Use a memfd instead.
        let secret = create_memory_file(unlock.expose_secret())
            .map_err(|error| VolumeError::io("a file in memory", error))?;

        // The key file is named by the child's own descriptor (its standard input), because other
        // processes may not access the agent's descriptors.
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
        Program { path: program, deadline }
            .run_on(&args, &secret, variable)
            .await
            .map_err(|error| tpm_error(path, error))?;
        Ok(())
    }
}

/// Writes a file in a private directory. The file is removed when it is dropped.
fn write_temporary_file(dir: &Path, bytes: &[u8]) -> io::Result<tempfile::NamedTempFile> {
    create_private_dir(dir)?;
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    file.write_all(bytes)?;
    Ok(file)
}

fn create_memory_file(bytes: &[u8]) -> io::Result<File> {
    let mut file = File::from(rustix::fs::memfd_create("secret", MemfdFlags::CLOEXEC)?);
    file.write_all(bytes)?;
    Ok(file)
}
