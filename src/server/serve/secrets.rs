//! The decrypted secrets of the replicated settings, and this server's own copy of them.
//!
//! The replicated state has the secrets encrypted to the escrow key, so a sealed server cannot
//! decrypt them. A sealed server still has to forward audit records, send mail, write backups and
//! log people in. Each server therefore stores the secrets that it has decrypted, under a key that
//! it derives from the private key of its certificate.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use holdfast_core::causes::with_causes;
use holdfast_core::crypto::{SecretCopyKey, system_rng};
use holdfast_core::domain::{SettingEdit, SettingGroup, SettingKind, Settings};
use holdfast_core::tls::Identity;
use holdfast_service::{Context, Sealing, SettingSecrets};
use zeroize::Zeroizing;

/// Name of the copy in the data directory.
const FILE: &str = "setting-secrets";

/// The value of a secret setting in both of its forms.
#[derive(PartialEq)]
struct DecryptedSecret {
    ciphertext: String,
    plaintext: Zeroizing<String>,
}

/// The secrets that this server has decrypted.
#[derive(Default)]
pub(super) struct SecretStore {
    /// The secrets by the names of their settings.
    by_name: BTreeMap<String, DecryptedSecret>,
    /// The identity whose private key protects the file; `None` if the file does not contain the
    /// current secrets.
    stored_under: Option<Identity>,
    is_failing: bool,
}

fn secrets_of(settings: &Settings) -> impl Iterator<Item = &SettingEdit> {
    settings.entries().filter(|setting| setting.definition().kind == SettingKind::Secret)
}

impl SecretStore {
    /// Reads this server's copy. A copy that cannot be used is logged and ignored.
    pub(super) fn load(context: &Context, data_dir: &Path, identity: Identity) -> Self {
        let key = SecretCopyKey::derive(context.cluster(), identity.private_key());
        match read_copy(data_dir, &key) {
            Ok(by_name) => Self { by_name, stored_under: Some(identity), is_failing: false },
            Err(error) => {
                tracing::warn!(
                    error,
                    event = "settings.secrets_unreadable",
                    "this server's copy of the secret settings can't be read; it is replaced as \
                     soon as the server is unsealed"
                );
                Self::default()
            }
        }
    }

    fn plaintext(&self, setting: &SettingEdit) -> Option<&Zeroizing<String>> {
        let secret = self.by_name.get(setting.key())?;
        (secret.ciphertext == setting.value()).then_some(&secret.plaintext)
    }

    /// Returns the secrets of a group that this server has decrypted.
    pub(super) fn of_group(&self, settings: &Settings, group: SettingGroup) -> SettingSecrets {
        secrets_of(settings)
            .filter(|setting| setting.definition().group == group)
            .filter_map(|setting| {
                Some((setting.definition().name, self.plaintext(setting)?.clone()))
            })
            .collect()
    }

    /// Decrypts new secrets and forgets removed ones, if the server is unsealed. A sealed server
    /// forgets nothing, because after a restart its state may be older than its copy.
    pub(super) fn refresh(&mut self, settings: &Settings, sealing: &Sealing) {
        let Ok(decryptor) = sealing.decryptor() else { return };

        let mut current = BTreeMap::new();
        for setting in secrets_of(settings) {
            let plaintext = self
                .plaintext(setting)
                .cloned()
                .or_else(|| decryptor.open_setting(setting.key(), setting.value()).ok());
            // Skip a secret that cannot be decrypted. The group of settings that needs it reports
            // the problem.
            let Some(plaintext) = plaintext else { continue };

            let secret = DecryptedSecret { ciphertext: setting.value().to_owned(), plaintext };
            current.insert(setting.key().to_owned(), secret);
        }

        if current != self.by_name {
            self.by_name = current;
            self.stored_under = None;
        }
    }

    /// Writes the copy if the secrets or the server's private key have changed.
    pub(super) async fn store(&mut self, context: &Context, identity: Identity) {
        if let Some(old) = &self.stored_under
            && old.private_key().is_same(identity.private_key())
        {
            return;
        }

        let outcome = self.write(context, &identity).await;

        let was_failing = std::mem::replace(&mut self.is_failing, outcome.is_err());
        match (&outcome, was_failing) {
            (Err(error), false) => tracing::error!(
                error,
                event = "settings.secrets_not_stored",
                "this server's copy of the secret settings can't be written, so it would lack \
                 them while it is sealed; retrying"
            ),
            (Ok(()), true) => tracing::info!("the copy of the secret settings is written again"),
            (Err(_), true) | (Ok(()), false) => {}
        }

        self.stored_under = outcome.is_ok().then_some(identity);
    }

    async fn write(&self, context: &Context, identity: &Identity) -> Result<(), String> {
        let secrets: BTreeMap<_, _> = self
            .by_name
            .iter()
            .map(|(name, secret)| (name, (&secret.ciphertext, secret.plaintext.as_str())))
            .collect();
        let copy =
            serde_json::to_vec(&secrets).map(Zeroizing::new).map_err(|error| error.to_string())?;

        let key = SecretCopyKey::derive(context.cluster(), identity.private_key());
        let sealed = key.seal(&copy, &mut system_rng()).map_err(|error| with_causes(&error))?;
        context.consensus().write_file(FILE, sealed.into()).await.map_err(|error| error.to_string())
    }
}

/// Reads and decrypts the copy in the data directory. A missing file has no secrets.
fn read_copy(
    data_dir: &Path,
    key: &SecretCopyKey,
) -> Result<BTreeMap<String, DecryptedSecret>, String> {
    let sealed = match std::fs::read(data_dir.join(FILE)) {
        Ok(sealed) => sealed,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BTreeMap::new()),
        Err(error) => return Err(error.to_string()),
    };
    let copy = key.open(&sealed).map_err(|error| with_causes(&error))?;
    // Discard the parser's message, because it could quote a secret.
    let entries: BTreeMap<String, (String, String)> =
        serde_json::from_slice(&copy).map_err(|_| "it is malformed".to_owned())?;

    let mut secrets = BTreeMap::new();
    for (name, (ciphertext, plaintext)) in entries {
        secrets.insert(name, DecryptedSecret { ciphertext, plaintext: plaintext.into() });
    }
    Ok(secrets)
}
