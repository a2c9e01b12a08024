//! Tests an enrolment without unsealing it: computes the policy digest from the present values of
//! the PCRs, and checks that the secret was sealed by this TPM.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo};
use x509_parser::public_key::PublicKey;

use super::device::{SHA256, Tpm, selection, sized};
use super::enrolment::{Enrolment, Parent, numbers};
use crate::state::file::{State, StateFile};
use crate::state::fs::StateFs;

/// The PCRs that keep their values after the volumes are unlocked: 0 to 9 and 12 to 14.
const STABLE_PCRS: u32 = 0b0111_0011_1111_1111;
/// PCR 15, which is zero until the first volume is unlocked.
const SYSTEM_IDENTITY_PCR: u32 = 15;
/// Maximum number of remembered results of loading a sealed object.
const MAX_LOAD_RESULTS: usize = 256;
const CC_POLICY_AUTHORIZE: u32 = 0x16A;
const CC_POLICY_AUTH_VALUE: u32 = 0x16B;
const CC_POLICY_PCR: u32 = 0x17F;

/// The result of testing an enrolment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Health {
    /// The TPM releases the secret in the present boot state.
    Working,
    /// The TPM does not release the secret.
    Stale {
        /// True if the TPM did not seal the secret; false if a PCR has changed.
        is_other_tpm: bool,
        /// A digest of the TPM's identity and of the PCRs; `None` if the values that the policy
        /// needs at boot are not available in the running system.
        boot_state: Option<[u8; 32]>,
    },
    /// There is no evidence either way, for the given reason.
    Untested(String),
}

/// The files and the device that a test uses.
pub(super) struct Probe {
    pub(super) device: String,
    pub(super) sys: PathBuf,
    /// The signed PCR policies of the running kernel.
    pub(super) signatures: PathBuf,
    /// The state file with the [`LoadResults`].
    pub(super) load_results: PathBuf,
}

/// Whether a TPM has loaded a sealed object, by the digest of both. A TPM counts a power cut as a
/// failed authorisation if a derived parent was used since it started, so each object is loaded
/// once.
#[derive(Default, Serialize, Deserialize)]
struct LoadResults {
    results: BTreeMap<String, bool>,
}

impl State for LoadResults {
    const FORMAT: &'static str = "holdfast agent tpm objects v1";
}

/// Returns the SHA-256 digest of the concatenated parts.
pub(super) fn hash(parts: &[&[u8]]) -> [u8; 32] {
    Sha256::digest(parts.concat()).into()
}

impl Probe {
    /// Tests an enrolment. This blocks for as long as the TPM does.
    pub(super) fn test(&self, enrolment: &Enrolment) -> io::Result<Health> {
        let mut tpm = Tpm::open(&self.device, &self.sys)?;
        let Enrolment { binding, bank, policy, .. } = enrolment;
        let values = read_pcrs(&mut tpm, *bank, binding.pcrs, true)?;

        let matches = match policy {
            Some(policy) => {
                Some(policies(enrolment, &values)?.iter().any(|digest| digest == &policy[..]))
            }
            None => None,
        };
        let matches = matches.filter(|matches| *matches || !enrolment.has_unknown_field);

        let is_stable = binding.pcrs & !STABLE_PCRS == 0 && matches.is_some();
        let has_changed = is_stable && matches == Some(false);
        if has_changed || !self.is_own(&mut tpm, &enrolment.parent)? {
            let boot_state =
                if is_stable { Some(hash(&[&tpm.identity()?, &values])) } else { None };
            return Ok(Health::Stale { is_other_tpm: !has_changed, boot_state });
        }

        let is_known_at_boot = binding.pcrs & !(STABLE_PCRS | 1 << SYSTEM_IDENTITY_PCR) == 0;
        let reason = match (matches, &binding.signed) {
            (None, _) => "its policy uses pcrlock or an unknown feature: enrol one with fixed PCRs",
            (Some(matches), _) if !(matches && is_known_at_boot) => {
                "it is bound to a PCR that changes after boot, such as 11 or 15: enrol one \
                 without it"
            }
            (_, Some((pcrs, key))) if !self.is_signed(&mut tpm, *bank, *pcrs, key)? => {
                "the running kernel has no signature for the present PCR values: sign all boot \
                 phases"
            }
            _ => return Ok(Health::Working),
        };
        Ok(Health::Untested(reason.to_owned()))
    }

    /// Returns true if this TPM has the key under which a secret is sealed.
    fn is_own(&self, tpm: &mut Tpm, parent: &Parent) -> io::Result<bool> {
        let (template, object) = match parent {
            Parent::Persistent(handle, name) => return tpm.has_key(*handle, name),
            Parent::Derived { template, object } => (*template, object),
        };

        let file = StateFile::<LoadResults>::new(StateFs, self.load_results.clone());
        let mut known = match file.read() {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => LoadResults::default(),
            read => read?.unwrap_or_default(),
        };

        let key = hex::encode(hash(&[&tpm.identity()?, template, object]));
        if let Some(is_own) = known.results.get(&key) {
            return Ok(*is_own);
        }

        let is_own = tpm.can_load(template, object)?;
        if known.results.len() >= MAX_LOAD_RESULTS {
            known.results.clear();
        }
        known.results.insert(key, is_own);
        // The result is valid all the same, and the status reports an unwritable state directory.
        if let Err(error) = file.write(&known) {
            tracing::debug!(%error, "the result of a TPM test can't be saved");
        }

        Ok(is_own)
    }

    /// Returns true if the running kernel has a policy for the present values of `pcrs` that names
    /// `key` as its signer. systemd selects the signature in the same way.
    fn is_signed(&self, tpm: &mut Tpm, bank: u16, pcrs: u32, key: &[u8]) -> io::Result<bool> {
        let banks: BTreeMap<String, Vec<Value>> = match std::fs::read(&self.signatures) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            read => serde_json::from_slice(&read?)?,
        };

        let values = read_pcrs(tpm, bank, pcrs, false)?;
        let policy = hex::encode(policy_pcr([0; 32], bank, pcrs, &values));
        let signer = hex::encode(SigningKey::parse(key)?.fingerprint);
        Ok(banks
            .values()
            .flatten()
            .any(|signature| signature["pol"] == policy && signature["pkfp"] == signer))
    }
}

/// Returns the concatenated values of PCRs. With `as_at_boot`, PCR 15 has its initial value.
fn read_pcrs(tpm: &mut Tpm, bank: u16, pcrs: u32, as_at_boot: bool) -> io::Result<Vec<u8>> {
    let mut values = Vec::new();
    for pcr in numbers(pcrs) {
        let mut value = tpm.read_pcr(bank, pcr)?;
        if as_at_boot && pcr == SYSTEM_IDENTITY_PCR {
            value.fill(0);
        }
        values.extend(value);
    }
    Ok(values)
}

fn policy_pcr(digest: [u8; 32], bank: u16, pcrs: u32, values: &[u8]) -> [u8; 32] {
    hash(&[&digest, &CC_POLICY_PCR.to_be_bytes(), &selection(bank, pcrs), &hash(&[values])])
}

/// Returns the policy digests that an enrolment may have if it was made for these PCR values.
fn policies(enrolment: &Enrolment, values: &[u8]) -> io::Result<Vec<[u8; 32]>> {
    let Enrolment { binding, bank, .. } = enrolment;

    // The second hash adds the policy reference, which is empty.
    let authorize =
        |name: &Vec<u8>| hash(&[&hash(&[&[0; 32], &CC_POLICY_AUTHORIZE.to_be_bytes(), name])]);
    let mut digests = match &binding.signed {
        Some((_, key)) => SigningKey::parse(key)?.names.iter().map(authorize).collect(),
        None => vec![[0; 32]],
    };

    for digest in &mut digests {
        if binding.pcrs != 0 {
            *digest = policy_pcr(*digest, *bank, binding.pcrs, values);
        }
        if binding.has_pin {
            *digest = hash(&[&digest[..], &CC_POLICY_AUTH_VALUE.to_be_bytes()]);
        }
    }
    Ok(digests)
}

/// The RSA key that verifies signed PCR policies.
struct SigningKey {
    /// The names that the key may have in the TPM. Versions of systemd differ in whether they
    /// write the default exponent as zero.
    names: [Vec<u8>; 2],
    fingerprint: [u8; 32],
}

impl SigningKey {
    fn parse(pem: &[u8]) -> io::Result<Self> {
        let invalid = || io::Error::other("the key of its signed policy is not an RSA key");
        let (_, pem) = x509_parser::pem::parse_x509_pem(pem).map_err(|_| invalid())?;
        let (_, info) = SubjectPublicKeyInfo::from_der(&pem.contents).map_err(|_| invalid())?;
        let Ok(PublicKey::RSA(key)) = info.parsed() else { return Err(invalid()) };

        let modulus = key.modulus.strip_prefix(&[0]).unwrap_or(key.modulus);
        let bits = u16::try_from(modulus.len() * 8).map_err(|_| invalid())?;
        let exponent = key.try_exponent().ok().and_then(|exponent| u32::try_from(exponent).ok());
        let unique = sized(modulus)?;

        let name = |exponent: u32| {
            // RSA, SHA-256, the attributes decrypt, sign and userWithAuth, no policy and no
            // schemes.
            let start = [0, 1, 0, 0x0B, 0, 6, 0, 0x40, 0, 0, 0, 0x10, 0, 0x10];
            let public = hash(&[&start, &bits.to_be_bytes(), &exponent.to_be_bytes(), &unique]);
            [&SHA256.to_be_bytes()[..], &public].concat()
        };

        Ok(Self {
            names: [name(exponent.ok_or_else(invalid)?), name(0)],
            fingerprint: hash(&[&info.subject_public_key.data]),
        })
    }
}
