//! Fuzz targets for encrypted keys, wrapped keys, typed input and requests for network unlock.

use bytes::Bytes;

use super::tang::{ExchangeKey, ExchangeRequest, Point};
use super::{
    Binding, CryptoError, EnrolmentToken, IssuerKey, KEY_PLAINTEXT_BYTES, Part, PrivateKey,
    RootKey, Share, WrapPurpose, known_pkcs8, open, read_csr,
};
use crate::domain::{
    Actor, CertificateKey, CipherSuite, DeviceId, Epoch, KeyVersion, ProtectorId, ProtectorKind,
    RecoveryKey, Sealed, VolumeId, limits,
};
use crate::fuzzing::{CLUSTER, parts};

/// The epoch's private key: a public test value.
const PRIVATE_KEY: [u8; 32] = [0x42; 32];

const fn binding() -> Binding {
    Binding {
        cluster: CLUSTER,
        device: DeviceId::from_bytes([1; 16]),
        volume: VolumeId::from_bytes([2; 16]),
        protector: ProtectorId::from_bytes([3; 16]),
        protector_kind: ProtectorKind::BitLockerRecoveryPassword,
        version: KeyVersion::new(1),
    }
}

/// Decrypts the input as an encapsulated key followed by a ciphertext. A plaintext is then parsed
/// as a recovery key, as in a disclosure. Decryption with a changed binding must fail.
pub fn sealed_key(bytes: &[u8]) -> bool {
    CipherSuite::ALL.into_iter().any(|suite| fuzz_sealed_key(suite, bytes))
}

fn fuzz_sealed_key(suite: CipherSuite, bytes: &[u8]) -> bool {
    let (encapsulated, ciphertext) =
        bytes.split_at_checked(suite.encapsulated_key_bytes()).unwrap_or((bytes, &[]));
    let sealed = Sealed::new(
        "sealed_key",
        Epoch::new(1),
        Bytes::copy_from_slice(encapsulated),
        Bytes::copy_from_slice(ciphertext),
        limits::MAX_SEALED_PACKAGE_BYTES,
    );
    let (Ok(sealed), Ok(key)) = (sealed, PrivateKey::from_slice(suite, &PRIVATE_KEY)) else {
        return false;
    };

    let plaintexts = [Part::Key, Part::Package].map(|part| open(&key, &binding(), part, &sealed));

    let other_version = Binding { version: KeyVersion::new(2), ..binding() };
    let result = open(&key, &other_version, Part::Key, &sealed);
    assert!(matches!(result, Err(CryptoError::DecryptionFailed)), "another version's key opens");

    let ([Ok(secret), _] | [_, Ok(secret)]) = &plaintexts else { return false };
    // The fuzzer cannot forge an authentication tag, so only a seed input, or an input equivalent
    // to one, gets this far.
    assert!(secret.expose_secret().len() <= KEY_PLAINTEXT_BYTES.max(ciphertext.len()));
    if let Ok(text) = std::str::from_utf8(secret.expose_secret()) {
        check_typed_key(text);
    }

    true
}

/// Unwraps a private key with the root key, for each purpose.
pub(crate) fn wrapped_key(bytes: &[u8]) -> bool {
    let root = RootKey::from_bytes([0x24; 32]);
    let purposes = [WrapPurpose::Signer, WrapPurpose::Epoch(Epoch::new(1), CipherSuite::X25519)];

    let unwrapped = purposes.map(|purpose| root.unwrap(purpose, CLUSTER, bytes));
    assert!(unwrapped.iter().all(Result::is_ok), "the library refuses");

    let keys: Vec<_> = unwrapped
        .into_iter()
        .flatten()
        .flatten()
        .map(|secret| PrivateKey::from_slice(CipherSuite::X25519, secret.expose_secret()))
        .collect();
    assert!(keys.len() <= 1, "one purpose's key opens for the other");
    !keys.is_empty()
}

/// Parses a recovery key of each kind, strictly and leniently. A parsed key must have one canonical
/// form.
pub fn recovery_key(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes).is_ok_and(check_typed_key)
}

fn check_typed_key(text: &str) -> bool {
    let mut is_key = false;
    for kind in ProtectorKind::ALL {
        let strict = RecoveryKey::parse(kind, text);
        let lenient = RecoveryKey::parse_lenient(kind, text);

        if let Ok(strict) = &strict {
            assert!(lenient.as_ref() == Ok(strict), "read leniently it is another key");
        }

        let Ok(key) = lenient else { continue };
        assert!(RecoveryKey::parse(kind, key.expose_secret()).as_ref() == Ok(&key));
        assert_eq!(key.bitlocker_key().is_some(), kind == ProtectorKind::BitLockerRecoveryPassword);
        is_key = true;
    }

    is_key
}

/// Parses the input as a CSR. Then treats the input as the content of a CSR, signs it with a test
/// key and parses the result, because the fuzzer cannot produce a valid signature itself. An
/// accepted CSR must yield the key that signed it.
pub fn csr(bytes: &[u8]) -> bool {
    let unmodified = read_csr(bytes, &uri());

    let Some((signed, key)) = sign_with_test_key(bytes) else { return unmodified.is_ok() };
    let resigned = read_csr(&signed, &uri());
    if let Ok(accepted_key) = &resigned {
        assert_eq!(accepted_key, &key, "another key than the one that signed");
    }

    unmodified.is_ok() || resigned.is_ok()
}

fn uri() -> String {
    Actor::Agent(DeviceId::from_bytes([1; 16])).spiffe_uri(CLUSTER)
}

/// Fill byte of the test key that signs the CSRs.
const CSR_KEY: u8 = 0x66;
/// The DER algorithm identifier of ECDSA with SHA-256.
const ECDSA: &[u8] = &[0x30, 10, 6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2];

/// Signs `info` (a DER `CertificationRequestInfo`) with the test key. Returns the CSR and the
/// public key.
fn sign_with_test_key(info: &[u8]) -> Option<(Vec<u8>, CertificateKey)> {
    use rcgen::{PublicKeyData as _, SigningKey as _};

    let pair = IssuerKey::from_pkcs8(&known_pkcs8(CSR_KEY)).ok()?;
    let key = CertificateKey::try_from(pair.der_bytes()).ok()?;
    let signature = pair.sign(info).ok()?;

    // A BIT STRING with no unused bits.
    let bit_string_header = [3, u8::try_from(signature.len() + 1).ok()?, 0];
    let body = [info, ECDSA, &bit_string_header, &signature].concat();

    let [high, low] = u16::try_from(body.len()).ok()?.to_be_bytes();
    // A SEQUENCE with a minimally encoded length.
    let header = match (high, low) {
        (0, ..0x80) => vec![0x30, low],
        (0, _) => vec![0x30, 0x81, low],
        _ => vec![0x30, 0x82, high, low],
    };
    Some(([header, body].concat(), key))
}

/// Parses an enrolment token. A parsed token must round-trip through its text form.
pub(crate) fn enrolment_token(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else { return false };
    match text.parse::<EnrolmentToken>() {
        Ok(token) => {
            let reparsed = token
                .expose_text()
                .parse::<EnrolmentToken>()
                .map(|reparsed| (reparsed.id(), reparsed.digest()));
            assert_eq!(reparsed, Ok((token.id(), token.digest())));
            true
        }
        Err(error) => {
            assert_eq!(error.field, "token");
            false
        }
    }
}

/// Parses the input as a key share, and again as a share's payload with a valid checksum appended.
pub fn share(bytes: &[u8]) -> bool {
    let is_share = check_share(bytes);
    let is_payload = check_share(super::shares::with_checksum(bytes).as_bytes());
    is_share || is_payload
}

/// Checks that a parsed share round-trips, and that it yields no key alone or when given twice.
fn check_share(text: &[u8]) -> bool {
    let Ok(share) = Share::parse(text) else { return false };

    let text = share.expose_text();
    let reparsed = Share::parse(text.as_bytes());
    assert!(reparsed.as_ref().is_ok_and(|reparsed| reparsed.label() == share.label()), "{share:?}");

    assert!(Share::combine(&[&share]).is_err(), "{share:?}");
    if let Ok(reparsed) = &reparsed {
        assert!(Share::combine(&[&share, reparsed]).is_err(), "given twice it counts twice");
    }
    true
}

/// Parses the input as the path and the body of a request for network unlock. A parsed request
/// must round-trip, and its answer must be a point on the curve.
pub(crate) fn tang_request(bytes: &[u8]) -> bool {
    let [path, body] = *parts(bytes).as_slice() else { return false };
    let Ok(request) = ExchangeRequest::parse(&String::from_utf8_lossy(path), body) else {
        return false;
    };

    let reparsed = ExchangeRequest::parse(&request.path(), request.point.to_jwk().as_bytes());
    assert_eq!(reparsed, Ok(request));

    let Ok(epoch) = PrivateKey::from_slice(CipherSuite::X25519, &PRIVATE_KEY) else { return false };
    let Ok(key) = ExchangeKey::derive(&epoch, request.device, binding().volume, &[4; 16]) else {
        return false;
    };

    let answer = key.exchange(&request.point);
    assert_eq!(Point::from_jwk(answer.to_jwk().as_bytes()), Ok(answer));
    true
}

#[cfg(test)]
pub fn seeds() -> Vec<crate::fuzzing::Seed> {
    use super::{EscrowPublicKey, seal, testing::rng};

    const TEXT: &str = "471207-278498-422125-177177-561902-537405-468006-693451";
    const LUKS2: &str = "hbrclucn-fjvbnnkt-ihrlfjed-kvjdinel-dgbfcjer-lgkbfnev-kntkhrhl-ddjvjhrg";

    let mut seeds = Vec::new();
    let secrets = [
        ("key", CipherSuite::X25519, Part::Key, TEXT.as_bytes()),
        ("no-key", CipherSuite::X25519, Part::Key, b"no recovery key"),
        ("package", CipherSuite::X25519, Part::Package, &[7; 200]),
        ("x-wing", CipherSuite::XWing, Part::Key, TEXT.as_bytes()),
    ];
    for (name, suite, part, secret) in secrets {
        let key = PrivateKey::from_slice(suite, &PRIVATE_KEY).unwrap().public_key();
        let public = EscrowPublicKey { cluster: CLUSTER, epoch: Epoch::new(1), key };
        let sealed = seal(&public, &binding(), part, secret, &mut rng()).unwrap();
        let bytes = [&sealed.encapsulated_key[..], &sealed.ciphertext].concat();
        seeds.push(("sealed_key", name.to_owned(), bytes));
    }

    let root = RootKey::from_bytes([0x24; 32]);
    for (name, purpose) in [
        ("signer", WrapPurpose::Signer),
        ("epoch", WrapPurpose::Epoch(Epoch::new(1), CipherSuite::X25519)),
    ] {
        let wrapped = root.wrap(purpose, CLUSTER, &PRIVATE_KEY, &mut rng()).unwrap();
        seeds.push(("wrapped_key", name.to_owned(), wrapped.to_vec()));
    }

    let typed = format!("  {}\n", TEXT.replace('-', " \u{2013} "));
    for (name, text) in [
        ("bitlocker", TEXT),
        ("bitlocker-typed", &typed),
        ("luks2", LUKS2),
        ("luks2-typed", &LUKS2.replace('-', "").to_uppercase()),
    ] {
        seeds.push(("recovery_key", name.to_owned(), text.as_bytes().to_vec()));
    }

    seeds.extend(credential_seeds());

    let path = format!("/{}/rec/{}", binding().device, "A".repeat(43));
    let request = crate::fuzzing::join([path.as_str(), super::testing::TANG_GENERATOR]);
    seeds.push(("tang_request", "clevis".to_owned(), request));

    seeds
}

#[cfg(test)]
fn credential_seeds() -> Vec<crate::fuzzing::Seed> {
    use rcgen::{CertificateParams, SanType};
    use x509_parser::certification_request::X509CertificationRequest;
    use x509_parser::prelude::FromDer as _;

    use super::testing::{KnownKey, rng};

    let key = KnownKey::new(CSR_KEY);
    let mut seeds = Vec::new();
    for (name, names) in [
        ("named", vec![SanType::URI(uri().as_str().try_into().unwrap())]),
        ("nameless", Vec::new()),
    ] {
        let mut params = CertificateParams::default();
        params.subject_alt_names = names;
        let request = params.serialize_request(&key).unwrap().der().to_vec();

        // The signed part alone, so that fuzzers can mutate it.
        let (_, parsed) = X509CertificationRequest::from_der(&request).unwrap();
        let info = parsed.certification_request_info.raw.to_vec();
        seeds.push(("csr", format!("{name}-info"), info));
        seeds.push(("csr", name.to_owned(), request));
    }

    let token = EnrolmentToken::generate(&mut rng());
    seeds.push(("enrolment_token", "token".to_owned(), token.expose_text().as_bytes().to_vec()));

    let root = RootKey::from_bytes([0x24; 32]);
    for (name, count, threshold) in [("share", 5, 3), ("share-alone", 2, 2)] {
        let shares = Share::split(&root, CLUSTER, count, threshold, &mut rng()).unwrap();
        let text = shares[0].expose_text();
        seeds.push(("share", name.to_owned(), text.as_bytes().to_vec()));

        let digits = text.trim_start_matches(super::SHARE_PREFIX).replace('-', "");
        let mut content = hex::decode(digits).unwrap();

        // Remove the checksum at the end, because the fuzz target appends a valid one.
        content.truncate(content.len() - 5);
        seeds.push(("share", format!("{name}-content"), content));

        let typed = text
            .to_uppercase()
            .replace("HOLDFAST-SHARE-V1:", "holdfast-share-v1:")
            .replace('-', " ")
            .replace("holdfast share v1:", " holdfast-share-v1: ");
        seeds.push(("share", format!("{name}-typed"), typed.into_bytes()));
    }

    seeds
}

crate::fuzz_targets! {
    sealed_key => sealed_key,
    wrapped_key => wrapped_key,
    csr => csr,
    enrolment_token => enrolment_token,
    share => share,
    recovery_key => recovery_key,
    tang_request => tang_request,
}
