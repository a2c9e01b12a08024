//! Private keys in encrypted PKCS #8 (RFC 5958) with PBES2 (RFC 8018), which OpenSSL reads and
//! writes too.

use der::asn1::OctetString;
use der::pem::LineEnding;
use der::{Document, SecretDocument};
use holdfast_core::crypto::system_rng;
use pkcs5::pbes2::{Parameters, ScryptParams};
use pkcs5::{EncryptionScheme, scrypt};
use rand::Rng as _;
use secrecy::{ExposeSecret as _, SecretString};
use zeroize::Zeroizing;

const LABEL: &str = "ENCRYPTED PRIVATE KEY";
/// The header of OpenSSL's traditional encryption. That format is not supported. It is recognised
/// only so that the error message can explain how to convert the file.
const TRADITIONAL_HEADER: &str = "Proc-Type: 4,ENCRYPTED";
/// The scrypt parameter log2(N). OWASP recommends several equally strong sets of N, r and p.
/// OpenSSL limits the memory that it uses to read a key. Of the sets within that limit, this one
/// needs the most memory (16 MiB).
const SCRYPT_LOG_N: u8 = 14;
/// The scrypt block size that goes with [`SCRYPT_LOG_N`].
const SCRYPT_R: u32 = 8;
/// The scrypt parallelization that goes with [`SCRYPT_LOG_N`].
const SCRYPT_P: u32 = 5;
/// Maximum memory that the key derivation of a file may need, in bytes.
const MAX_SCRYPT_BYTES: u64 = 1 << 30;

/// An `EncryptedPrivateKeyInfo`.
#[derive(der::Sequence)]
pub(super) struct EncryptedKey {
    scheme: EncryptionScheme,
    ciphertext: OctetString,
}

/// Returns true if a file's content is a private key that is encrypted with a passphrase.
pub fn is_encrypted(text: &str) -> bool {
    text.contains(LABEL) || text.contains(TRADITIONAL_HEADER)
}

/// Encrypts a PKCS #8 private key in DER, and returns the result in PEM.
pub(super) fn encrypt(key: &[u8], passphrase: &SecretString) -> Result<String, pkcs5::Error> {
    let mut salt = [0; 16];
    let mut iv = [0; 16];
    system_rng().fill_bytes(&mut salt);
    system_rng().fill_bytes(&mut iv);

    let cost = scrypt::Params::new(SCRYPT_LOG_N, SCRYPT_R, SCRYPT_P)
        .map_err(|_| pkcs5::Error::EncryptFailed)?;
    let scheme = EncryptionScheme::from(Parameters::generate_scrypt_aes256cbc(cost, &salt, iv)?);
    let ciphertext = scheme.encrypt(passphrase.expose_secret(), key)?;

    encode_pem(scheme, ciphertext).map_err(|_| pkcs5::Error::EncryptFailed)
}

/// Encodes a ciphertext and its scheme as an encrypted private key in PEM.
fn encode_pem(scheme: EncryptionScheme, ciphertext: Vec<u8>) -> Result<String, der::Error> {
    let key = EncryptedKey { scheme, ciphertext: OctetString::new(ciphertext)? };
    Document::encode_msg(&key)?.to_pem(LABEL, LineEnding::LF)
}

impl EncryptedKey {
    /// Parses PEM. Returns `None` if the text is damaged, or if its algorithms or their cost are
    /// not supported.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (label, document) = Document::from_pem(text.trim()).ok()?;
        let key: Self = document.decode_msg().ok()?;
        let is_affordable = key.scheme.pbes2()?.kdf.scrypt().is_none_or(is_affordable);
        (label == LABEL && is_affordable).then_some(key)
    }

    /// Returns the PKCS #8 private key in DER, or `None` if the passphrase is wrong.
    pub(super) fn decrypt(&self, passphrase: &SecretString) -> Option<SecretDocument> {
        let mut buffer = Zeroizing::new(self.ciphertext.as_bytes().to_vec());
        let key = self.scheme.decrypt_in_place(passphrase.expose_secret(), &mut buffer).ok()?;
        // About one wrong passphrase in 256 yields valid padding by chance, so the plaintext must
        // also be valid DER.
        SecretDocument::try_from(key).ok()
    }
}

/// Returns true if scrypt can run with these parameters. The library panics if N is zero, and
/// aborts if the memory cannot be allocated.
fn is_affordable(cost: &ScryptParams) -> bool {
    // scrypt needs N + p blocks of 128 * r bytes each.
    let blocks = cost.cost_parameter.saturating_add(cost.parallelization.into());
    let bytes = blocks.saturating_mul(cost.block_size.into()).saturating_mul(128);
    cost.cost_parameter.is_power_of_two() && bytes <= MAX_SCRYPT_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_derivation_without_blocks_or_with_more_than_a_gibibyte_is_refused() {
        for (n, is_accepted) in [(0, false), (1 << 19, true), (1 << 20, false), (1 << 63, false)] {
            let cost = scrypt::Params::new(1, 8, 1).unwrap();
            let mut parameters =
                Parameters::generate_scrypt_aes256cbc(cost, &[1; 16], [2; 16]).unwrap();
            let cost = ScryptParams { cost_parameter: n, ..*parameters.kdf.scrypt().unwrap() };
            parameters.kdf = cost.into();

            let ciphertext = OctetString::new(vec![3; 16]).unwrap();
            let key = EncryptedKey { scheme: parameters.into(), ciphertext };
            let text = Document::encode_msg(&key).unwrap().to_pem(LABEL, LineEnding::LF).unwrap();

            assert_eq!(EncryptedKey::parse(&text).is_some(), is_accepted, "{n}");
        }
    }
}
