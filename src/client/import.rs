//! Importing keys that another system has had: many are sealed here and go together.

use std::sync::Arc;

use holdfast_core::crypto::{Binding, Part, seal_imported};
use holdfast_core::domain::{
    DeviceId, KeyVersion, ProtectorId, RecoveryKey, Text, Timestamp, VolumeId, VolumeKind, limits,
};
use holdfast_proto::v1;
use holdfast_proto::v1::escrow_service_client::EscrowServiceClient;
use prost::Message as _;
use zeroize::Zeroizing;

use super::escrow::{UNKNOWN_EPOCH, sealed_message, sealing};
use super::{Client, ClientError, EscrowKey, wire};
pub use v1::ImportOutcome;

/// A key that another system has had.
#[derive(Debug)]
pub struct NewImport {
    /// The device: [`DeviceId::of_name`] where the other system has no UUID of it.
    pub device: DeviceId,
    /// Its name, with its domain if that is known.
    pub host_name: Text,
    /// The key's id.
    pub protector: ProtectorId,
    /// What the volume is used for.
    pub volume_kind: VolumeKind,
    /// The key.
    pub key: RecoveryKey,
    /// BitLocker's key package.
    pub package: Option<Zeroizing<Vec<u8>>>,
    /// When the other system got it; zero if it doesn't say.
    pub created: Timestamp,
    /// Whether somebody has got it there, and no newer one was made since.
    pub disclosed: bool,
}

impl NewImport {
    fn sealed(&self, to: &EscrowKey) -> Result<v1::ImportedKey, ClientError> {
        let binding = Binding {
            cluster: to.public.cluster,
            device: self.device,
            volume: VolumeId::new(self.protector.uuid()),
            protector: self.protector,
            protector_kind: self.key.kind(),
            version: KeyVersion::IMPORTED,
        };
        let seal = |part, secret: &[u8]| {
            seal_imported(&to.public, &binding, part, secret).map_err(sealing)
        };
        let key = seal(Part::Key, self.key.expose_secret().as_bytes())?;
        let package = self.package.as_ref().map(|package| seal(Part::Package, package));
        Ok(v1::ImportedKey {
            device_id: self.device.to_string(),
            protector_id: self.protector.to_string(),
            protector_kind: wire::protector_kind(self.key.kind()).into(),
            volume_kind: wire::volume_kind(self.volume_kind).into(),
            sealed_key: Some(sealed_message(&key)),
            sealed_key_package: package.transpose()?.as_ref().map(sealed_message),
            host_name: self.host_name.to_string(),
            created_ms: self.created.as_millis(),
            disclosed: self.disclosed,
        })
    }
}

impl Client {
    /// Stores keys, and says what became of each. A dry run says what would become of them.
    ///
    /// # Errors
    /// If the caller may not import, a value doesn't fit, or no server answers. What was stored before that stays, and is known to the next try.
    pub async fn import(
        &self,
        keys: Arc<Vec<NewImport>>,
        dry_run: bool,
    ) -> Result<Vec<ImportOutcome>, ClientError> {
        match self.try_import(Arc::clone(&keys), dry_run).await {
            Err(error) if error.reason() == UNKNOWN_EPOCH => {
                self.refresh_escrow_key().await?;
                self.try_import(keys, dry_run).await
            }
            other => other,
        }
    }

    async fn try_import(
        &self,
        keys: Arc<Vec<NewImport>>,
        dry_run: bool,
    ) -> Result<Vec<ImportOutcome>, ClientError> {
        let to = self.escrow_key().await?;
        let sealed = tokio::task::spawn_blocking(move || {
            keys.iter().map(|key| key.sealed(&to)).collect::<Result<Vec<_>, _>>()
        });
        let sealed = sealed.await.map_err(|error| ClientError::Answer(error.to_string()))??;
        let mut outcomes = Vec::with_capacity(sealed.len());
        for keys in cut(sealed) {
            let message = v1::ImportKeysRequest { keys, dry_run };
            let answer = self.call(&message, |channel, request| async move {
                EscrowServiceClient::new(channel).import_keys(request).await
            });
            let answer = answer.await?;
            if answer.outcomes.len() != message.keys.len() {
                return Err(ClientError::Answer("an import has other keys".to_owned()));
            }
            outcomes.extend(answer.outcomes());
        }
        Ok(outcomes)
    }
}

/// Keys, cut into what fits a message.
fn cut(keys: Vec<v1::ImportedKey>) -> Vec<Vec<v1::ImportedKey>> {
    let (mut parts, mut part, mut bytes) = (Vec::new(), Vec::new(), 0);
    for key in keys {
        // With tag and length.
        let more = key.encoded_len().saturating_add(8);
        let is_full = part.len() >= limits::IMPORTED_KEYS || bytes + more > limits::MESSAGE_BYTES;
        if is_full {
            parts.push(std::mem::take(&mut part));
            bytes = 0;
        }
        bytes += more;
        part.push(key);
    }
    parts.push(part);
    parts
}
