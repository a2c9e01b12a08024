//! Changes of the replicated settings, and the settings that use cases read themselves.

use std::collections::BTreeMap;

use holdfast_auth::Permit;
use holdfast_core::crypto::{EscrowPublicKey, seal_setting, system_rng};
use holdfast_core::domain::{
    AuditDetails, GroupName, RequestId, SettingEdit, SettingGroup, Settings, SettingsVersion, Text,
};
use holdfast_state::{CommandBody, query};
use zeroize::Zeroizing;

use crate::context::new_request_id;
use crate::{Context, Sealing, ServiceError};

/// Decrypted secrets, by the name of their setting.
pub type SettingSecrets = BTreeMap<&'static str, Zeroizing<String>>;

/// A requested change of the settings.
#[derive(Clone, Default)]
pub struct SettingsChange {
    /// The edits other than new secrets, in the order in which they are applied.
    pub edits: Vec<SettingEdit>,
    /// The new secrets, which are applied last.
    pub secrets: SettingSecrets,
    /// The version of the settings that the author has seen.
    pub based_on: SettingsVersion,
}

impl Context {
    /// Returns the current settings, and the edits of `change` with its secrets encrypted.
    ///
    /// With `sealing`, a secret that is already stored or pending keeps its ciphertext, so that a
    /// retry is recognised and a repeated command changes nothing. A dry run must pass `None`: it
    /// leaves no audit record, so the comparison could be used to guess a password unnoticed. If
    /// the change sends a stored secret to a new recipient, the secret is always encrypted again.
    /// The new ciphertext shows the state machine that the caller knows the secret.
    pub async fn prepare_settings(
        &self,
        permit: &Permit,
        change: &SettingsChange,
        sealing: Option<&Sealing>,
    ) -> Result<(Settings, Vec<SettingEdit>), ServiceError> {
        let (settings, pending, keyring) = self
            .read_linearizable(permit, |view| {
                let settings = query::settings(view, &SettingGroup::ALL)?;
                Ok((settings, query::pending_changes(view, 0, usize::MAX)?, query::keyring(view)?))
            })
            .await?;

        let epoch = keyring
            .and_then(|mut keyring| keyring.epochs.pop())
            .ok_or(ServiceError::NotInitialised)?;
        let recipient =
            EscrowPublicKey { cluster: self.cluster(), epoch: epoch.epoch, key: epoch.public_key };

        let new_settings = settings.clone().with(&change.edits);

        // Collect the ciphertexts that may be reused: those in the settings and those in pending
        // changes.
        let mut stored_edits: Vec<_> = settings.entries().collect();
        for change in &pending {
            if let CommandBody::EditSettings(edits) = &change.command.body {
                stored_edits.extend(edits.iter());
            }
        }

        // Do not reuse the current value of a setting whose recipient changes.
        stored_edits.retain(|edit| {
            settings.get(edit.key()) != Some(edit.value())
                || !settings.changes_recipient(&new_settings, edit.key())
        });

        let decryptor = sealing.and_then(|sealing| sealing.decryptor().ok());
        let mut edits = change.edits.clone();
        for (name, secret) in &change.secrets {
            let same_secret = stored_edits.iter().filter(|edit| edit.key() == *name).find(|edit| {
                let Some(decryptor) = &decryptor else { return false };
                decryptor.open_setting(name, edit.value()).is_ok_and(|stored| stored == *secret)
            });
            let sealed = match same_secret {
                Some(edit) => edit.value().to_owned(),
                None => seal_setting(&recipient, name, secret, &mut system_rng())
                    .map_err(|_| ServiceError::Unexpected("a secret can't be encrypted"))?,
            };
            edits.push(SettingEdit::new(name, &sealed)?);
        }

        Ok((settings, edits))
    }

    /// Commits the audit record of a connection test. The test must not begin if this fails.
    pub async fn audit_connection_test(
        &self,
        permit: &Permit,
        id: RequestId,
        details: AuditDetails,
    ) -> Result<(), ServiceError> {
        self.propose(permit, id, CommandBody::ClusterChange { details }).await?;
        Ok(())
    }

    /// Records that the mail server of `tested` has accepted a test mail.
    pub async fn record_mail_test(
        &self,
        permit: &Permit,
        tested: &Settings,
    ) -> Result<(), ServiceError> {
        let body = CommandBody::RecordMailTest(tested.mail_digest());
        self.propose(permit, new_request_id(), body).await?;
        Ok(())
    }

    /// Returns the revision of the settings after a change has been committed.
    pub async fn settings_revision(&self) -> Result<u64, ServiceError> {
        self.read_barrier().await.map_err(ServiceError::after_commit)?;
        Ok(query::settings_revision(self.consensus().state_store())?)
    }

    /// Returns one group of the settings from the local state.
    pub fn settings_of(&self, group: SettingGroup) -> Result<Settings, ServiceError> {
        Ok(query::settings(self.consensus().state_store(), &[group])?)
    }

    /// Returns, from the local state, the device groups that are excluded from self-service, and
    /// the account domains whose users can log in for it.
    ///
    /// # Errors
    /// Fails if a name is invalid: an exclusion is never skipped.
    pub fn self_service_rules(&self) -> Result<(Vec<GroupName>, Vec<Text>), ServiceError> {
        let view = self.consensus().state_store();
        let settings = query::settings(view, &[SettingGroup::Login])?;

        let excluded_groups = settings
            .list("self_service.without")
            .into_iter()
            .map(str::parse)
            .collect::<Result<Vec<GroupName>, _>>()?;
        let domains = settings
            .table("self_service.claims")
            .into_keys()
            .map(|domain| Text::name("self_service.claims", domain))
            .collect::<Result<Vec<Text>, _>>()?;
        Ok((excluded_groups, domains))
    }
}
