//! Replaces the type that a TPM token claims with what the enrolment is found to be.

use super::enrolment::{self, Binding, Enrolment};
use super::probe::{Health, Probe, hash};
use crate::platform::timeouts::{self, IO_TIMEOUT};
use crate::providers::luks2::Luks2;
use crate::providers::luks2::metadata::Metadata;
use crate::volume::{Fingerprint, ProtectorType, StaleTpm, TpmRepair, Volume};

/// The PBKDF2 iteration count of the key slots that systemd-cryptenroll adds for a TPM.
const SYSTEMD_ITERATIONS: u64 = 1000;

/// A key slot with a TPM2 token, and the result of its test.
pub(super) struct TpmSlot {
    pub(super) slot: u8,
    pub(super) token: u8,
    pub(super) binding: Binding,
    pub(super) health: Health,
    /// A digest of the key slot and its binding.
    identity: [u8; 32],
    is_clevis: bool,
    /// True if the slot itself is one that systemd-cryptenroll adds. A forged token must not make
    /// the agent remove a passphrase.
    is_systemd_slot: bool,
}

impl TpmSlot {
    /// Returns the state for which the agent can replace this slot; `None` if the slot is not stale
    /// or the agent cannot replace it.
    pub(super) fn repairable_state(&self) -> Option<[u8; 32]> {
        let Health::Stale { boot_state: Some(boot_state), .. } = &self.health else { return None };
        self.is_systemd_slot.then(|| hash(&[&self.identity, boot_state]))
    }

    /// Returns true if this stale slot is removed without a new enrolment: a working slot has the
    /// same binding, or a new slot without a PIN would bypass the PIN of another.
    pub(super) fn is_superseded(&self, slots: &[Self]) -> bool {
        slots.iter().filter(|other| other.is_systemd_slot).any(|other| {
            other.health == Health::Working && other.binding.includes(&self.binding)
                || other.binding.has_pin && !self.binding.has_pin
        })
    }

    /// Returns the type of this slot's protector; `None` if the enrolment works.
    fn found_type(&self, slots: &[Self]) -> Option<ProtectorType> {
        let has_pin = self.binding.has_pin;
        let cause = match &self.health {
            Health::Working => return None,
            Health::Untested(reason) => {
                let name = if self.is_clevis { "token:clevis" } else { "token:systemd-tpm2" };
                return Some(ProtectorType::UntestedTpm {
                    has_pin,
                    by_snapd: false,
                    name,
                    reason: reason.clone(),
                });
            }
            Health::Stale { is_other_tpm: true, .. } => "the TPM was cleared or replaced",
            Health::Stale { .. } => "its PCRs have changed, as after a Secure Boot update",
        };

        let repair = match self.repairable_state() {
            Some(state) => {
                TpmRepair::Agent { state, needs_pin: has_pin && !self.is_superseded(slots) }
            }
            None if self.is_clevis => TpmRepair::Manual("bind it again (clevis luks regen)"),
            None => TpmRepair::Manual("replace the enrolment with systemd-cryptenroll"),
        };

        Some(ProtectorType::StaleTpm(StaleTpm {
            has_pin,
            cause,
            repair,
            relies_on_secure_boot: false,
        }))
    }
}

impl Binding {
    /// Returns true if this binding equals `other`, apart from a signed policy that `other` lacks.
    /// systemd-cryptenroll adds one whenever the running kernel has a key for it.
    fn includes(&self, other: &Self) -> bool {
        (self.pcrs, self.has_pin) == (other.pcrs, other.has_pin)
            && (other.signed.is_none() || self.signed == other.signed)
    }

    fn digest(&self) -> [u8; 32] {
        let (signed, key) = self.signed.clone().unwrap_or_default();
        hash(&[&self.pcrs.to_be_bytes(), &[u8::from(self.has_pin)], &signed.to_be_bytes(), &key])
    }
}

impl Luks2 {
    /// Tests the TPM enrolments of a volume, and corrects the types of its protectors.
    pub(in crate::providers::luks2) async fn examine_tpm(
        &self,
        volume: &mut Volume,
        metadata: &Metadata,
    ) {
        let slots = self.tpm_slots(metadata).await;
        for protector in volume.protectors.iter_mut().filter(|protector| protector.own.is_none()) {
            let Some(tested) = slots.iter().find(|tpm_slot| Some(tpm_slot.slot) == protector.slot)
            else {
                continue;
            };

            // An edited token is thereby audited as a change of the volume's unlock methods.
            protector.identity = Some(Fingerprint::new(tested.identity));
            if let Some(kind) = tested.found_type(&slots) {
                protector.kind = kind;
            }
        }
    }

    /// Tests the key slots that have a TPM2 token, in the order of their numbers.
    pub(super) async fn tpm_slots(&self, metadata: &Metadata) -> Vec<TpmSlot> {
        let mut slots = Vec::new();
        for slot in metadata.opening_slots() {
            let mut tokens = metadata.tokens().iter();
            let first = tokens.find(|(_, token)| token.slots().any(|number| number == slot));
            let Some((number, token)) = first else { continue };
            // Such an enrolment exposes the key, which must not be reported as merely untested.
            if token.kind == "systemd-tpm2"
                && crate::providers::luks2::own::opens_for_any_system(token)
            {
                continue;
            }

            let parsed = enrolment::parse(token);
            let Some(first) = parsed.first() else { continue };
            let unparsed = Binding { has_pin: enrolment::has_pin(token), ..Binding::default() };
            let binding = first.as_ref().map_or(unparsed, |parsed| parsed.binding.clone());

            let is_clevis = token.kind == "clevis";
            let kdf = metadata.keyslots().get(&slot).and_then(|slot| slot.kdf.as_ref());
            let salt = metadata.salt(slot).unwrap_or_default();
            slots.push(TpmSlot {
                slot,
                token: *number,
                identity: hash(&[&binding.digest(), &[slot], salt.as_bytes()]),
                binding,
                health: self.test_all(parsed).await,
                is_clevis,
                is_systemd_slot: !is_clevis
                    && token.keyslots.len() == 1
                    && kdf.is_some_and(|kdf| kdf.iterations == Some(SYSTEMD_ITERATIONS)),
            });
        }

        slots
    }

    /// Returns the result of the first enrolment that is not found to work.
    async fn test_all(&self, enrolments: Vec<Option<Enrolment>>) -> Health {
        for enrolment in enrolments {
            match self.test_enrolment(enrolment).await {
                Health::Working => {}
                other => return other,
            }
        }
        Health::Working
    }

    async fn test_enrolment(&self, enrolment: Option<Enrolment>) -> Health {
        let Some(enrolment) = enrolment else {
            return Health::Untested("its token has an unknown format: enrol it again".to_owned());
        };

        let probe = Probe {
            device: self.options.tpm2_device.clone(),
            sys: self.options.kernel.sys.clone(),
            signatures: self.options.pcr_signatures.clone(),
            load_results: self.options.work_dir.with_file_name("tpm.json"),
        };

        let name = format!("the TPM ({})", probe.device);
        let timeout = self.options.deadline.min(IO_TIMEOUT);
        let tested = timeouts::call(&name, timeout, move || probe.test(&enrolment)).await;
        tested.unwrap_or_else(|error| Health::Untested(format!("{error}: check the TPM")))
    }
}
