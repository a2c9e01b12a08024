//! Writes a user's certificate and private key to one PKCS #12 file, for import into browsers and
//! keychains.

use std::path::Path;

use holdfast_core::crypto::system_rng;
use holdfast_core::domain::Fingerprint;
use p12_keystore::{Certificate, KeyStore, KeyStoreEntry, PrivateKey, PrivateKeyChain};
use rand::RngCore as _;
use zeroize::Zeroizing;

use super::PkiError;
use super::files::{PRIVATE, write_new};
use super::issue::Issued;

/// Number of random bytes in the password of a PKCS #12 file. Each becomes two hexadecimal digits.
const PASSWORD_BYTES: usize = 10;

/// Writes an owner-only PKCS #12 file and returns its password. The password is newly generated and
/// not stored, so it must reach the target machine separately from the file.
pub(super) fn write(path: &Path, name: &str, issued: &Issued) -> Result<String, PkiError> {
    let mut random = Zeroizing::new([0; PASSWORD_BYTES]);
    system_rng().fill_bytes(random.as_mut());
    let password = hex::encode(random.as_ref());
    let key = PrivateKey::from_der(issued.private_key.expose_secret())?;
    let certificate = Certificate::from_der(&issued.certificate)?;
    let id = Fingerprint::of(&issued.certificate);
    let chain = PrivateKeyChain::new(&id.as_bytes()[..], key, [certificate]);
    let mut store = KeyStore::new();
    store.add_entry(name, KeyStoreEntry::PrivateKeyChain(chain));
    write_new(path, &store.writer(&password).write()?, PRIVATE)?;
    Ok(password)
}
