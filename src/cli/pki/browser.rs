//! Writes a user's certificate and private key to one PKCS #12 file, for import into browsers and
//! keychains.

use holdfast_core::crypto::{Secret, system_rng};
use holdfast_core::domain::Fingerprint;
use p12_keystore::{Certificate, KeyStore, KeyStoreEntry, PrivateKey, PrivateKeyChain};
use rand::Rng as _;
use zeroize::Zeroizing;

use super::PkiError;

/// Number of random bytes in the password of a PKCS #12 file. Each becomes two hexadecimal digits.
const PASSWORD_BYTES: usize = 10;

/// A PKCS #12 file with its password.
pub(super) struct BrowserFile {
    pub(super) content: Vec<u8>,
    pub(super) password: String,
}

/// Returns the content of a PKCS #12 file and its password. The password is newly generated and not
/// stored, so it must reach the target machine separately from the file.
pub(super) fn encode(
    name: &str,
    certificate: &[u8],
    private_key: &Secret,
) -> Result<BrowserFile, PkiError> {
    let mut random = Zeroizing::new([0; PASSWORD_BYTES]);
    system_rng().fill_bytes(random.as_mut());
    let password = hex::encode(random.as_ref());

    let key = PrivateKey::from_der(private_key.expose_secret())?;
    let id = Fingerprint::of(certificate);
    let certificate = Certificate::from_der(certificate)?;
    let chain = PrivateKeyChain::new(&id.as_bytes()[..], key, [certificate]);

    let mut store = KeyStore::new();
    store.add_entry(name, KeyStoreEntry::PrivateKeyChain(chain));
    let content = store.writer(&password).write()?;
    Ok(BrowserFile { content, password })
}
