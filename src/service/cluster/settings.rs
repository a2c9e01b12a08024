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
    /// retry is recognised and a repeated command changes nothing. A dry run leaves no audit
    /// record, and must pass `None`: it could otherwise be used to guess a password. A stored
    /// secret whose recipient changes is encrypted again, which shows the state machine that the
    /// caller knows it.
    pub async fn prepare_settings(
        &self,
        permit: &Permit,
        change: &SettingsChange,
        sealing: Option<&Sealing>,
    ) -> Result<(Settings, Vec<SettingEdit>), ServiceError> {
        let read = self.read_linearizable(permit, |view| {
            let settings = query::settings(view, &SettingGroup::ALL)?;
            Ok((settings, query::pending_changes(view, 0, usize::MAX)?, query::keyring(view)?))
        });
        let (settings, pending, keyring) = read.await?;

        let epoch = keyring.and_then(|mut keyring| keyring.epochs.pop());
        let epoch = epoch.ok_or(ServiceError::NotInitialised)?;
        let recipient =
            EscrowPublicKey { cluster: self.cluster(), epoch: epoch.epoch, key: epoch.public_key };

        let new = settings.clone().with(&change.edits);
        let mut known: Vec<_> = settings.entries().collect();
        for change in &pending {
            if let CommandBody::EditSettings(edits) = &change.command.body {
                known.extend(edits.iter());
            }
        }
        known.retain(|edit| {
            settings.get(edit.key()) != Some(edit.value())
                || !settings.changes_recipient(&new, edit.key())
        });

        let decryptor = sealing.and_then(|sealing| sealing.decryptor().ok());
        let mut edits = change.edits.clone();
        for (name, secret) in &change.secrets {
            let open =
                |edit: &SettingEdit| decryptor.as_ref()?.open_setting(name, edit.value()).ok();
            let same = known
                .iter()
                .find(|edit| edit.key() == *name && open(edit).as_ref() == Some(secret));
            let sealed = match same {
                Some(same) => same.value().to_owned(),
                None => seal_setting(&recipient, name, secret, &mut system_rng())
                    .map_err(|_| ServiceError::Unexpected("a secret can't be encrypted"))?,
            };
            edits.push(SettingEdit::new(name, &sealed)?);
        }

        Ok((settings, edits))
    }

    /// Commits the audit record of a connection test, which must not begin if this fails.
    pub async fn audit_connection_test(
        &self,
        permit: &Permit,
        id: RequestId,
        details: AuditDetails,
    ) -> Result<(), ServiceError> {
        self.propose(permit, id, CommandBody::ClusterChange { details }).await.map(drop)
    }

    /// Records that the mail server of `tested` has accepted a test mail.
    pub async fn record_mail_test(
        &self,
        permit: &Permit,
        tested: &Settings,
    ) -> Result<(), ServiceError> {
        let body = CommandBody::RecordMailTest(tested.mail_digest());
        self.propose(permit, new_request_id(), body).await.map(drop)
    }

    /// Returns the revision of the settings after a change has been committed.
    pub async fn settings_revision(&self) -> Result<u64, ServiceError> {
        self.read(false).await.map_err(ServiceError::after_commit)?;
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

        let without = settings.list("self_service.without").into_iter().map(str::parse);
        let domains = settings.table("self_service.claims").into_keys();
        let domains = domains.map(|domain| Text::name("self_service.claims", domain));
        Ok((without.collect::<Result<_, _>>()?, domains.collect::<Result<_, _>>()?))
    }
}
