//! Tests the TPM enrolments of a volume, and corrects the protector types that their tokens claim.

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
    /// True if the slot's own parameters show that systemd-cryptenroll added it. The token is not
    /// trusted for this, because a forged token must not make the agent remove a passphrase.
    is_systemd_slot: bool,
}

impl TpmSlot {
    /// Returns a digest of this slot and the present boot state, which identifies the repair to
    /// approve. Returns `None` if the slot is not stale or the agent cannot replace it.
    pub(super) fn repairable_state(&self) -> Option<[u8; 32]> {
        let Health::Stale { boot_state: Some(boot_state), .. } = &self.health else { return None };
        self.is_systemd_slot.then(|| hash(&[&self.identity, boot_state]))
    }

    /// Returns true if this stale slot is to be removed without a new enrolment. That is the case
    /// if a working slot already has the same binding. It is also the case if this slot has no PIN
    /// but another has one, because a successor would bypass that PIN.
    pub(super) fn is_superseded(&self, slots: &[Self]) -> bool {
        slots.iter().filter(|other| other.is_systemd_slot).any(|other| {
            let is_replacement =
                other.health == Health::Working && other.binding.includes(&self.binding);
            let would_bypass_pin = other.binding.has_pin && !self.binding.has_pin;
            is_replacement || would_bypass_pin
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
        let signed_policy = self.signed.clone().unwrap_or_default();
        hash(&[
            &self.pcrs.to_be_bytes(),
            &[u8::from(self.has_pin)],
            &signed_policy.pcrs.to_be_bytes(),
            &signed_policy.key,
        ])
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
            let Some(tested_slot) =
                slots.iter().find(|tpm_slot| Some(tpm_slot.slot) == protector.slot)
            else {
                continue;
            };

            // This identity includes the token's binding, so an edited token is audited as a change
            // of the volume's unlock methods.
            protector.identity = Some(Fingerprint::new(tested_slot.identity));
            if let Some(kind) = tested_slot.found_type(&slots) {
                protector.kind = kind;
            }
        }
    }

    /// Tests the key slots that have a TPM2 token, in the order of their numbers.
    pub(super) async fn tpm_slots(&self, metadata: &Metadata) -> Vec<TpmSlot> {
        let mut slots = Vec::new();
        for slot in metadata.opening_slots() {
            let first_token = metadata
                .tokens()
                .iter()
                .find(|(_, token)| token.slots().any(|number| number == slot));
            let Some((number, token)) = first_token else { continue };
            // An enrolment that opens for any system is skipped. It exposes the key, and a test
            // could replace that result with a mere "untested".
            if token.kind == "systemd-tpm2"
                && crate::providers::luks2::own::opens_for_any_system(token)
            {
                continue;
            }

            let enrolments = enrolment::parse(token);
            let binding = match enrolments.first() {
                Some(Some(first_enrolment)) => first_enrolment.binding.clone(),
                Some(None) => Binding { has_pin: enrolment::has_pin(token), ..Binding::default() },
                None => continue,
            };

            let is_clevis = token.kind == "clevis";
            let kdf = metadata.keyslots().get(&slot).and_then(|slot| slot.kdf.as_ref());
            let salt = metadata.salt(slot).unwrap_or_default();
            let identity = hash(&[&binding.digest(), &[slot], salt.as_bytes()]);
            let health = self.test_all(enrolments).await;
            slots.push(TpmSlot {
                slot,
                token: *number,
                identity,
                binding,
                health,
                is_clevis,
                is_systemd_slot: !is_clevis
                    && token.keyslots.len() == 1
                    && kdf.is_some_and(|kdf| kdf.iterations == Some(SYSTEMD_ITERATIONS)),
            });
        }

        slots
    }

    /// Tests the enrolments in order, and returns the first result other than `Working`, if any.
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
        timeouts::call(&name, timeout, move || probe.test(&enrolment))
            .await
            .unwrap_or_else(|error| Health::Untested(format!("{error}: check the TPM")))
    }
}
