//! Parses the TPM2 tokens of systemd-cryptenroll and of Clevis.
//!
//! A LUKS2 header is not authenticated, so any person who has had the disk may have written a
//! token.

use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use serde_json::{Map, Value};

use super::device::{ECC_PARENT, RSA_PARENT, Reader, SHA256};
use crate::providers::luks2::metadata::Token;

/// The number of PCRs in a bank.
const PCR_COUNT: u32 = 24;
/// Maximum size of a sealed object, in bytes.
const MAX_OBJECT_BYTES: usize = 2048;
/// The fields of systemd's token whose effect on the policy is known.
const KNOWN_FIELDS: [&str; 15] = [
    "tpm2-blob",
    "tpm2-pcr-bank",
    "tpm2-pcrs",
    "tpm2-pin",
    POLICY_FIELD,
    "tpm2-primary-alg",
    "tpm2_argon2id_iterations",
    "tpm2_argon2id_lanes",
    "tpm2_argon2id_memcost",
    "tpm2_pcrlock",
    "tpm2_pcrlock_nv",
    "tpm2_pubkey",
    "tpm2_pubkey_pcrs",
    "tpm2_salt",
    "tpm2_srk",
];
/// The field of systemd's token that holds the policy digest.
pub(super) const POLICY_FIELD: &str = "tpm2-policy-hash";

/// The conditions under which the TPM releases a secret, without the values of the PCRs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Binding {
    /// The PCRs that must have fixed values. Bit n stands for PCR n.
    pub(super) pcrs: u32,
    pub(super) signed: Option<SignedPolicy>,
    pub(super) has_pin: bool,
}

/// The part of a binding that accepts any PCR values that a key has signed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SignedPolicy {
    /// The PCRs whose values must be signed. Bit n stands for PCR n.
    pub(super) pcrs: u32,
    /// The PEM form of the key that verifies the signatures.
    pub(super) key: Vec<u8>,
}

/// The key under which a secret is sealed.
#[derive(Debug, Clone)]
pub(super) enum Parent {
    /// A persistent key, with its handle and its name.
    Persistent(u32, Vec<u8>),
    /// A primary key that is derived from `template` for each use.
    Derived { template: &'static [u8], object: Vec<u8> },
}

/// A secret that is sealed to a TPM2.
#[derive(Debug, Clone)]
pub(super) struct Enrolment {
    pub(super) binding: Binding,
    /// The hash algorithm of the PCR bank.
    pub(super) bank: u16,
    /// The digest of the policy that the TPM enforces; `None` if it has parts, such as pcrlock,
    /// that the agent cannot compute.
    pub(super) policy: Option<Vec<u8>>,
    /// True if the token has an unknown field that may add to the policy. A matching digest is then
    /// still conclusive, but a mismatch is not.
    pub(super) has_unknown_field: bool,
    pub(super) parent: Parent,
}

/// Returns the numbers of the PCRs in a bit mask, in ascending order.
pub(super) fn numbers(pcrs: u32) -> impl Iterator<Item = u32> {
    (0..PCR_COUNT).filter(move |pcr| pcrs >> pcr & 1 == 1)
}

/// Returns true if systemd asks for a PIN for this token.
pub(super) fn has_pin(token: &Token) -> bool {
    token.rest.get("tpm2-pin") == Some(&Value::Bool(true))
}

/// Returns the TPM2 enrolments in a token, with `None` for each that is malformed.
pub(super) fn parse(token: &Token) -> Vec<Option<Enrolment>> {
    let jwe = token.rest.get("jwe").and_then(|jwe| jwe.get("protected")?.as_str());
    match (token.kind.as_str(), jwe) {
        ("systemd-tpm2", _) => vec![parse_systemd(&token.rest, has_pin(token))],
        ("clevis", Some(jwe)) => parse_clevis_pins(jwe),
        _ => Vec::new(),
    }
}

/// Returns the `tpm2` pins of a JWE, including those among the shares of an `sss` pin. The
/// recursion needs no limit: each level of nesting is Base64-encoded again, so the header's size
/// limits the depth.
fn parse_clevis_pins(jwe: &str) -> Vec<Option<Enrolment>> {
    let encoded_header = jwe.split_once('.').map_or(jwe, |(header, _)| header);
    let header = BASE64_URL_SAFE_NO_PAD
        .decode(encoded_header)
        .ok()
        .and_then(|json| serde_json::from_slice::<Value>(&json).ok());
    let Some(header) = header else { return Vec::new() };

    match header.pointer("/clevis/pin").and_then(Value::as_str) {
        Some("tpm2") => {
            vec![header.pointer("/clevis/tpm2").and_then(Value::as_object).and_then(parse_clevis)]
        }
        Some("sss") => header
            .pointer("/clevis/sss/jwe")
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .flat_map(parse_clevis_pins)
            .collect(),
        _ => Vec::new(),
    }
}

fn parse_systemd(fields: &Map<String, Value>, has_pin: bool) -> Option<Enrolment> {
    let text_field = |name: &str| fields.get(name).and_then(Value::as_str);
    let decode_field = |name: &str| BASE64_STANDARD.decode(text_field(name)?).ok();
    let parse_pcr_field = |name: &str| match fields.get(name) {
        Some(list) => pcr_mask(list.as_array()?.iter().map(Value::as_u64)),
        None => Some(0),
    };

    let signed = match parse_pcr_field("tpm2_pubkey_pcrs")? {
        0 => None,
        pcrs => Some(SignedPolicy { pcrs, key: decode_field("tpm2_pubkey")? }),
    };
    let parent = match decode_field("tpm2_srk") {
        // The TSS library serialises a key as its handle, its name and its public area.
        Some(key) => {
            let mut key = Reader(&key);
            Parent::Persistent(key.u32().ok()?, key.sized().ok()?.to_vec())
        }
        None => derived_parent(
            text_field("tpm2-primary-alg").unwrap_or("ecc"),
            decode_field("tpm2-blob")?,
        )?,
    };

    let is_computable = fields.get("tpm2_pcrlock") != Some(&Value::Bool(true));
    Some(Enrolment {
        binding: Binding { pcrs: parse_pcr_field("tpm2-pcrs")?, signed, has_pin },
        bank: parse_bank(text_field("tpm2-pcr-bank"))?,
        policy: if is_computable {
            Some(hex::decode(text_field(POLICY_FIELD)?).ok()?)
        } else {
            None
        },
        has_unknown_field: fields.keys().any(|name| !KNOWN_FIELDS.contains(&name.as_str())),
        parent,
    })
}

fn parse_clevis(fields: &Map<String, Value>) -> Option<Enrolment> {
    let text_field = |name: &str| fields.get(name).and_then(Value::as_str);
    let decode_field = |name: &str| BASE64_URL_SAFE_NO_PAD.decode(text_field(name)?).ok();

    if text_field("hash") != Some("sha256") {
        return None;
    }

    let pcr_list = text_field("pcr_ids").unwrap_or_default();
    let pcrs = pcr_mask(pcr_list.split_terminator(',').map(|pcr| pcr.trim().parse().ok()))?;
    let public = decode_field("jwk_pub")?;
    // Skip the 10 bytes before the policy: the size, the type, the name algorithm and the
    // attributes.
    let policy = Reader(public.get(10..)?).sized().ok()?.to_vec();

    Some(Enrolment {
        binding: Binding { pcrs, ..Binding::default() },
        bank: parse_bank(text_field("pcr_bank"))?,
        // An enrolment without PCRs has an empty policy. It is replaced by the initial digest of a
        // policy session (all zeros), which is what the test computes in that case.
        policy: Some(if policy.is_empty() { vec![0; 32] } else { policy }),
        has_unknown_field: false,
        parent: derived_parent(text_field("key")?, [decode_field("jwk_priv")?, public].concat())?,
    })
}

fn pcr_mask(mut pcrs: impl Iterator<Item = Option<u64>>) -> Option<u32> {
    pcrs.try_fold(0, |mask, pcr| {
        let pcr = pcr.filter(|number| *number < u64::from(PCR_COUNT))?;
        Some(mask | 1 << pcr)
    })
}

fn parse_bank(name: Option<&str>) -> Option<u16> {
    match name {
        Some("sha1") => Some(0x0004),
        Some("sha256") | None => Some(SHA256),
        Some("sha384") => Some(0x000C),
        Some("sha512") => Some(0x000D),
        Some(_) => None,
    }
}

fn derived_parent(algorithm: &str, object: Vec<u8>) -> Option<Parent> {
    let template = match algorithm {
        "ecc" => ECC_PARENT,
        "rsa" => RSA_PARENT,
        _ => return None,
    };
    (object.len() <= MAX_OBJECT_BYTES).then_some(Parent::Derived { template, object })
}
