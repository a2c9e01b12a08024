//! The decrypted secrets of the replicated settings, and this server's own copy of them.
//!
//! The replicated state has the secrets encrypted to the escrow key. A sealed server still has to
//! forward audit records, send mail, write backups and log people in, so each server stores what it
//! has decrypted, under a key that it derives from the private key of its certificate.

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

/// The secrets that this server has decrypted.
#[derive(Default)]
pub(super) struct SecretStore {
    /// The ciphertext and the plaintext of each secret, by the name of its setting.
    known: BTreeMap<String, (String, Zeroizing<String>)>,
    /// The identity under whose key the file has exactly these secrets; `None` if it is outdated.
    stored_under: Option<Identity>,
    is_failing: bool,
}

fn secrets_of(settings: &Settings) -> impl Iterator<Item = &SettingEdit> {
    settings.entries().filter(|setting| setting.definition().kind == SettingKind::Secret)
}

impl SecretStore {
    /// Reads the copy. One that cannot be used is logged and ignored.
    pub(super) fn load(context: &Context, data_dir: &Path, identity: Identity) -> Self {
        let key = SecretCopyKey::derive(context.cluster(), identity.private_key());
        let read = || -> Result<BTreeMap<String, (String, String)>, String> {
            let sealed = match std::fs::read(data_dir.join(FILE)) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BTreeMap::new()),
                read => read.map_err(|error| error.to_string())?,
            };
            let copy = key.open(&sealed).map_err(|error| with_causes(&error))?;
            // The parser's message could quote a secret.
            serde_json::from_slice(&copy).map_err(|_| "it is malformed".to_owned())
        };

        match read() {
            Ok(secrets) => {
                let known = secrets
                    .into_iter()
                    .map(|(name, (sealed, plaintext))| (name, (sealed, plaintext.into())));
                Self { known: known.collect(), stored_under: Some(identity), is_failing: false }
            }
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
        let (sealed, plaintext) = self.known.get(setting.key())?;
        (sealed == setting.value()).then_some(plaintext)
    }

    /// Returns the secrets of a group that this server has decrypted.
    pub(super) fn of_group(&self, settings: &Settings, group: SettingGroup) -> SettingSecrets {
        let secrets = secrets_of(settings).filter(|setting| setting.definition().group == group);
        secrets
            .filter_map(|setting| {
                Some((setting.definition().name, self.plaintext(setting)?.clone()))
            })
            .collect()
    }

    /// Decrypts new secrets and forgets removed ones, if the server is unsealed. A sealed server
    /// forgets nothing, because after a restart its state may be older than its copy.
    pub(super) fn refresh(&mut self, settings: &Settings, sealing: &Sealing) {
        let Ok(decryptor) = sealing.decryptor() else { return };

        // A secret that does not open is reported by the group that needs it.
        let open = |setting: &SettingEdit| {
            let known = self.plaintext(setting).cloned();
            let plaintext =
                known.or_else(|| decryptor.open_setting(setting.key(), setting.value()).ok())?;
            Some((setting.key().to_owned(), (setting.value().to_owned(), plaintext)))
        };
        let current: BTreeMap<_, _> = secrets_of(settings).filter_map(open).collect();

        if current != self.known {
            self.known = current;
            self.stored_under = None;
        }
    }

    /// Writes the copy if the secrets or the server's private key have changed.
    pub(super) async fn store(&mut self, context: &Context, identity: Identity) {
        let is_same = |old: &Identity| old.private_key().is_same(identity.private_key());
        if self.stored_under.as_ref().is_some_and(is_same) {
            return;
        }

        let written = self.write(context, &identity).await;

        let was_failing = std::mem::replace(&mut self.is_failing, written.is_err());
        match (&written, was_failing) {
            (Err(error), false) => tracing::error!(
                error,
                event = "settings.secrets_not_stored",
                "this server's copy of the secret settings can't be written, so it would lack \
                 them while it is sealed; retrying"
            ),
            (Ok(()), true) => tracing::info!("the copy of the secret settings is written again"),
            (Err(_), true) | (Ok(()), false) => {}
        }

        self.stored_under = written.is_ok().then_some(identity);
    }

    async fn write(&self, context: &Context, identity: &Identity) -> Result<(), String> {
        let secrets = self
            .known
            .iter()
            .map(|(name, (sealed, plaintext))| (name, (sealed, plaintext.as_str())));
        let copy = serde_json::to_vec(&secrets.collect::<BTreeMap<_, _>>());
        let copy = Zeroizing::new(copy.map_err(|error| error.to_string())?);

        let key = SecretCopyKey::derive(context.cluster(), identity.private_key());
        let sealed = key.seal(&copy, &mut system_rng()).map_err(|error| with_causes(&error))?;
        context.consensus().write_file(FILE, sealed.into()).await.map_err(|error| error.to_string())
    }
}
