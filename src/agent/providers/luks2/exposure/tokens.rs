//! Evaluates what the TPM2 and Clevis tokens of a LUKS2 header require before they release a key.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;

use crate::providers::luks2::metadata::{Metadata, Token};
use crate::volume::{Finding, Protector, ProtectorType, Volume};

/// The PCR into which the firmware measures the programs that it starts. The PCRs from 8 on do not
/// identify a system by themselves, because the started program decides what they contain.
const BOOT_CODE_PCR: u64 = 4;
/// The PCR of the Secure Boot policy.
const SECURE_BOOT_PCR: u64 = 7;
/// The firmware variable, relative to sysfs, that shows whether Secure Boot is enabled.
const SECURE_BOOT_VARIABLE: &str =
    "firmware/efi/efivars/SecureBoot-8be4df61-93ca-11d2-aa0d-00e098032b8c";
/// Maximum depth of nested Clevis `sss` pins.
const MAX_PIN_DEPTH: u8 = 8;

/// What a token requires before it releases its key, weakest first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Requirement {
    /// The token requires nothing that a thief lacks. Contains the description and the remedy.
    Nothing(&'static str),
    /// The agent cannot tell what the token requires. Contains the reason.
    Unknown(&'static str),
    Tpm,
    Network,
    SmartCard,
}

/// Returns true if sysfs shows that the machine has a TPM.
pub(super) fn has_tpm(sys: &Path) -> bool {
    sys.join("class/tpm/tpm0").exists()
}

/// Returns true if sysfs shows that Secure Boot is enabled.
pub(crate) fn has_secure_boot(sys: &Path) -> bool {
    std::fs::read(sys.join(SECURE_BOOT_VARIABLE)).is_ok_and(|variable| is_on(&variable))
}

/// Returns true if the contents of the `SecureBoot` EFI variable mean "enabled". The kernel puts
/// four bytes of attributes before the value.
const fn is_on(variable: &[u8]) -> bool {
    matches!(variable, [_, _, _, _, 1])
}

/// Records the findings of all tokens, and corrects the types of the slots that Clevis uses.
/// `has_secure_boot` is `None` if the machine has no TPM.
pub(super) fn examine(volume: &mut Volume, metadata: &Metadata, has_secure_boot: Option<bool>) {
    let opening = metadata.opening_slots();
    for token in metadata.tokens().values() {
        let is_of_token =
            |protector: &Protector| token.slots().any(|slot| protector.slot == Some(slot));
        if volume
            .protectors
            .iter()
            .any(|protector| is_of_token(protector) && protector.binding().is_some())
        {
            continue;
        }

        // An enrolment that no longer unlocks may have been made while Secure Boot was on. Only the
        // volume's history shows that.
        let relies_on_secure_boot =
            has_secure_boot.is_some() && requirement(token, true) != requirement(token, false);
        for protector in volume.protectors.iter_mut().filter(|protector| is_of_token(protector)) {
            if let ProtectorType::StaleTpm(stale) = &mut protector.kind {
                stale.relies_on_secure_boot = relies_on_secure_boot;
            }
        }

        let is_usable = |protector: &Protector| {
            (protector.kind.may_be_tpm_without_pin() || protector.kind == ProtectorType::Network)
                && is_of_token(protector)
        };
        let lacks_secure_boot =
            has_secure_boot == Some(false) && volume.protectors.iter().any(is_usable);
        let Some(requirement) = requirement(token, lacks_secure_boot) else { continue };
        for slot in token.slots().filter(|slot| opening.contains(slot)) {
            apply(volume, slot, &requirement);
        }
    }
}

fn requirement(token: &Token, lacks_secure_boot: bool) -> Option<Requirement> {
    match token.kind.as_str() {
        "systemd-tpm2" => systemd_tpm2(token, lacks_secure_boot),
        "clevis" => Some(clevis(protected_header(token), lacks_secure_boot, MAX_PIN_DEPTH)),
        _ => None,
    }
}

/// Returns the encoded header of a Clevis token's JWE; empty if there is none.
fn protected_header(token: &Token) -> &str {
    token.rest.get("jwe").and_then(|jwe| jwe.get("protected")?.as_str()).unwrap_or_default()
}

/// Decodes the header with which a JWE starts.
fn decode_header(jwe: &str) -> Option<Value> {
    let json = URL_SAFE_NO_PAD.decode(jwe.split('.').next()?).ok()?;
    serde_json::from_slice(&json).ok()
}

/// Returns true if a key slot's token needs several factors: a device and its PIN, or several
/// Clevis pins.
pub(in crate::providers::luks2) fn needs_several_factors(metadata: &Metadata) -> bool {
    let opening = metadata.opening_slots();
    let has_slot = |token: &&Token| token.slots().any(|slot| opening.contains(&slot));

    metadata.tokens().values().filter(has_slot).any(token_needs_several_factors)
}

fn token_needs_several_factors(token: &Token) -> bool {
    let is_set = |field: &str| token.rest.get(field) == Some(&Value::Bool(true));

    match token.kind.as_str() {
        "systemd-tpm2" => is_set("tpm2-pin"),
        "systemd-fido2" => is_set("fido2-clientPin-required") || is_set("fido2-uv-required"),
        "systemd-pkcs11" => true,
        "clevis" => pin_needs_several_factors(protected_header(token), MAX_PIN_DEPTH),
        _ => false,
    }
}

/// Returns true if the Clevis pin in a JWE, or any pin beneath it, needs several factors. A pin
/// that cannot be read may do so.
fn pin_needs_several_factors(jwe: &str, depth: u8) -> bool {
    let Some(header) = decode_header(jwe).filter(|_| depth > 0) else { return true };

    match header.pointer("/clevis/pin").and_then(Value::as_str) {
        Some("sss") => {
            let threshold = header.pointer("/clevis/sss/t").and_then(Value::as_u64);
            let shares = header.pointer("/clevis/sss/jwe").and_then(Value::as_array);
            let needs_several = |share: &Value| {
                let share = share.as_str().unwrap_or_default();
                pin_needs_several_factors(share, depth.saturating_sub(1))
            };
            threshold != Some(1) || shares.into_iter().flatten().any(needs_several)
        }
        Some("pkcs11") | None => true,
        Some(_) => false,
    }
}

fn apply(volume: &mut Volume, slot: u8, requirement: &Requirement) {
    let kind = match requirement {
        Requirement::Nothing(reason) => {
            let text =
                format!("key slot {slot} opens for anyone who has the device, because {reason}");
            return volume.add_finding(Finding::exposed(Some(slot), text));
        }
        Requirement::Unknown(reason) => {
            let problem = format!("the agent cannot examine key slot {slot}, because {reason}");
            let name = "token:clevis".to_owned();
            return volume.add_finding(Finding::acceptable(Some(slot), &problem, name));
        }
        Requirement::Tpm => ProtectorType::Tpm,
        Requirement::Network => ProtectorType::Network,
        Requirement::SmartCard => ProtectorType::SmartCard,
    };

    let is_clevis = |kind: &ProtectorType| *kind == ProtectorType::Network;
    let mut protectors = volume.protectors.iter_mut();
    if let Some(protector) =
        protectors.find(|protector| protector.slot == Some(slot) && is_clevis(&protector.kind))
    {
        protector.kind = kind;
    }
}

/// Returns the requirement of a token without a PIN or a policy; `None` for any other token.
fn systemd_tpm2(token: &Token, lacks_secure_boot: bool) -> Option<Requirement> {
    let is_set = |field: &str| token.rest.get(field) == Some(&Value::Bool(true));
    if is_set("tpm2-pin") || is_set("tpm2_pcrlock") {
        return None;
    }

    let lists = ["tpm2-pcrs", "tpm2_pubkey_pcrs"].into_iter();
    let pcrs = lists.filter_map(|field| token.rest.get(field)?.as_array()).flatten();
    Some(tpm(&pcrs.filter_map(Value::as_u64).collect::<Vec<_>>(), lacks_secure_boot))
}

fn tpm(pcrs: &[u64], lacks_secure_boot: bool) -> Requirement {
    if pcrs.contains(&BOOT_CODE_PCR) {
        Requirement::Tpm
    } else if !pcrs.contains(&SECURE_BOOT_PCR) {
        Requirement::Nothing(
            "its TPM enrolment is bound to no PCR that identifies the booted system: enrol it \
             again with PCR 7 or a PIN",
        )
    } else if lacks_secure_boot {
        Requirement::Nothing(
            "its TPM enrolment relies on Secure Boot, which is off: enable Secure Boot and enrol \
             it again, or enrol it with a PIN",
        )
    } else {
        Requirement::Tpm
    }
}

/// Returns the requirement of the Clevis pin in a JWE, which starts with its encoded header.
fn clevis(jwe: &str, lacks_secure_boot: bool, depth: u8) -> Requirement {
    let malformed = Requirement::Unknown("its Clevis token is malformed");
    let Some(header) = decode_header(jwe).filter(|_| depth > 0) else { return malformed };
    let text = |pointer: &str| header.pointer(pointer).and_then(Value::as_str);

    match text("/clevis/pin") {
        Some("null") => Requirement::Nothing(
            "the Clevis pin null stores its key in the header: remove the binding (clevis luks \
             unbind)",
        ),
        Some("tang") if text("/clevis/tang/url").is_some_and(is_loopback) => {
            Requirement::Unknown("its Tang server runs on this machine")
        }
        Some("tang") => Requirement::Network,
        Some("pkcs11") if text("/clevis/pkcs11/uri").is_some_and(|uri| uri.contains("pin-")) => {
            Requirement::Unknown("the header contains the PIN of its smart card")
        }
        Some("pkcs11") => Requirement::SmartCard,
        Some("tpm2") => {
            let pcrs = text("/clevis/tpm2/pcr_ids").unwrap_or_default().split(',');
            let pcrs: Vec<u64> = pcrs.filter_map(|pcr| pcr.trim().parse().ok()).collect();
            tpm(&pcrs, lacks_secure_boot)
        }
        Some("sss") => {
            let shares = header.pointer("/clevis/sss/jwe").and_then(Value::as_array);
            let of_share = |share: &Value| {
                let share = share.as_str().unwrap_or_default();
                clevis(share, lacks_secure_boot, depth.saturating_sub(1))
            };
            let mut shares: Vec<_> = shares.into_iter().flatten().map(of_share).collect();
            shares.sort();

            // An attacker uses the weakest shares that reach the threshold.
            let threshold = header.pointer("/clevis/sss/t").and_then(Value::as_u64);
            let last = threshold.and_then(|count| usize::try_from(count).ok()?.checked_sub(1));
            last.and_then(|last| shares.into_iter().nth(last)).unwrap_or(malformed)
        }
        Some(_) => Requirement::Unknown("its Clevis pin is of an unknown type"),
        None => malformed,
    }
}

fn is_loopback(url: &str) -> bool {
    let authority = url.split_once("://").map_or(url, |(_, rest)| rest);
    let host = authority.split([':', '/']).next().unwrap_or_default();
    host.eq_ignore_ascii_case("localhost")
        || authority.starts_with("[::1]")
        || host.parse::<std::net::Ipv4Addr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pin(name: &str) -> String {
        URL_SAFE_NO_PAD.encode(json!({ "clevis": { "pin": name } }).to_string())
    }

    fn sss(threshold: u8, shares: &[String]) -> String {
        let clevis = json!({ "pin": "sss", "sss": { "t": threshold, "jwe": shares } });
        URL_SAFE_NO_PAD.encode(json!({ "clevis": clevis }).to_string())
    }

    #[test]
    fn threshold_above_one_or_a_pin_is_several_factors() {
        let clevis = |header: String| json!({ "type": "clevis", "jwe": { "protected": header } });
        let any_server = sss(1, &[pin("tang"), pin("tang"), pin("tang")]);
        let tpm_and_server = sss(2, &[pin("tpm2"), any_server.clone()]);

        for (mut token, expected) in [
            (clevis(pin("tang")), false),
            (clevis(pin("tpm2")), false),
            (clevis(any_server), false),
            (clevis(sss(1, &[pin("tpm2"), pin("tang")])), false),
            (clevis(sss(2, &[pin("tang"), pin("tang")])), true),
            (clevis(tpm_and_server.clone()), true),
            (clevis(sss(1, &[tpm_and_server])), true),
            (clevis(pin("pkcs11")), true),
            (clevis("malformed".to_owned()), true),
            (json!({ "type": "systemd-tpm2", "tpm2-pin": false }), false),
            (json!({ "type": "systemd-tpm2", "tpm2-pin": true }), true),
            (json!({ "type": "systemd-fido2", "fido2-clientPin-required": false }), false),
            (json!({ "type": "systemd-fido2", "fido2-clientPin-required": true }), true),
            (json!({ "type": "systemd-pkcs11" }), true),
        ] {
            token["keyslots"] = json!(["1"]);
            let parsed: Token = serde_json::from_str(&token.to_string()).unwrap();

            assert_eq!(token_needs_several_factors(&parsed), expected, "{token}");
        }
    }

    #[test]
    fn secure_boot_is_on_only_if_the_variable_is_one() {
        assert!(is_on(&[6, 0, 0, 0, 1]));
        for other in [&[6, 0, 0, 0, 0][..], &[1], &[]] {
            assert!(!is_on(other));
        }
    }
}
