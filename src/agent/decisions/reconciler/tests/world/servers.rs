//! The fake cluster's handling of escrows and reports.

use std::time::Duration;

use bytes::Bytes;
use holdfast_client::{ErrorKind, NewEscrow, Receipt, Refusal, SealedEscrow};
use holdfast_core::crypto::Secret;
use holdfast_core::domain::{ProtectorId, Timestamp};
use holdfast_proto::v1;

use super::super::super::*;
use super::{Inner, World};
use crate::servers::uploader::StatedPolicy;
use crate::testing::{CLUSTER, DEVICE, receipt, sealed, sealed_part};

fn refusal(reason: &str, current_version: Option<KeyVersion>) -> ClientError {
    ClientError::Refused(Refusal {
        kind: ErrorKind::Conflict,
        reason: reason.to_owned(),
        message: String::new(),
        fields: Box::default(),
        current_version,
        servers: Box::default(),
        retry_after: None,
        outcome_unknown: false,
    })
}

fn unreachable_error() -> ClientError {
    ClientError::Unreachable {
        waited: Duration::from_secs(15),
        attempts: 3,
        answers: "nobody is there".to_owned(),
        outcome_unknown: true,
        retry_after: None,
    }
}

impl Inner {
    /// Returns the servers' newest keys, as in the response to a report.
    fn newest_keys(&self) -> Vec<v1::NewestKey> {
        let newest = self.escrowed.values().map(|(name, _)| name).max_by_key(|name| name.version);
        let entry = |volume: VolumeId| v1::NewestKey {
            volume_id: volume.to_string(),
            protector_id: newest.map(|name| name.id.to_string()).unwrap_or_default(),
            version: newest.map_or(0, |name| name.version.get()),
        };
        self.id.map(entry).into_iter().collect()
    }

    /// Restores the servers from a backup that has the current epoch and the keys up to a version.
    pub(in crate::decisions::reconciler::tests) fn restore_to(&mut self, version: u32) {
        self.current = KeyVersion::new(version);
        self.is_restored = true;
        self.escrowed.retain(|_, (name, _)| name.version.get() <= version);
    }

    /// Sets the newest version, as if another machine had escrowed up to it, or the servers had
    /// been restored to it from a backup that lacks the epoch of the current keys.
    pub(in crate::decisions::reconciler::tests) fn set_newest_version(&mut self, version: u32) {
        self.of_lost_epoch.extend(self.escrowed.keys().copied());
        self.current = KeyVersion::new(version);
        self.escrowed.retain(|_, (name, _)| name.version < self.current);

        if version > 0 {
            let id = ProtectorId::from_bytes([0xee; 16]);
            let name = KeyName { id, version: self.current };
            let receipt = receipt(&sealed(1, 1));
            self.escrowed.insert(id, (name, receipt));
        }
    }
}

impl Servers for World {
    fn policy(&self) -> Option<StatedPolicy> {
        Some(StatedPolicy { rules: self.0.lock().rules.clone(), grace_ends: Timestamp::default() })
    }

    fn other_keys(&self) -> crate::volume::other_keys::OtherKeys {
        self.0.lock().other_keys.clone()
    }

    async fn encrypt_key(
        &self,
        escrow: &NewEscrow,
        key: &RecoveryKey,
        package: Option<&Secret>,
    ) -> Result<SealedEscrow, ClientError> {
        let mut inner = self.0.lock();
        if !inner.servers_up {
            return Err(unreachable_error());
        }

        inner.of_lost_epoch.retain(|key| *key != escrow.protector);
        inner.sealed_package = package.map(|package| package.expose_secret().to_vec());
        inner.sealed.insert(escrow.protector, key.expose_secret().to_owned());

        let mut part = sealed_part(1, 87);
        part.encapsulated_key = Bytes::from([*escrow.protector.as_bytes(); 2].concat());
        let request = v1::EscrowRecoveryKeyRequest {
            request_id: holdfast_client::new_request_id(),
            device_id: DEVICE.to_string(),
            volume_id: escrow.volume.to_string(),
            protector_id: escrow.protector.to_string(),
            expected_version: escrow.expected_version.get(),
            sealed_key: Some(part),
            ..v1::EscrowRecoveryKeyRequest::default()
        };
        Ok(SealedEscrow::from_message(CLUSTER, request).unwrap())
    }

    async fn escrow(&self, sealed: &SealedEscrow) -> Result<Receipt, ClientError> {
        let mut inner = self.0.lock();
        if !inner.servers_up || inner.step().is_err() {
            return Err(unreachable_error());
        }
        if inner.forged {
            return Err(ClientError::Receipt("it is for another key id".to_owned()));
        }

        let name = KeyName { id: sealed.protector(), version: sealed.version() };
        if let Some((known, before)) = inner.escrowed.get(&name.id)
            && *known == name
        {
            return Ok(before.clone());
        }

        if inner.refuses_all || inner.of_lost_epoch.contains(&name.id) {
            return Err(refusal("UNKNOWN_EPOCH", None));
        }
        if name.version.is_foreign() {
            return Ok(receipt(sealed));
        }
        if let Some(claimed) = inner.claimed.take() {
            return Err(refusal("STALE_VERSION", Some(claimed)));
        }

        let may_skip = inner.is_restored && name.version > inner.current;
        if Some(name.version) != inner.current.next() && !may_skip {
            return Err(refusal("STALE_VERSION", Some(inner.current)));
        }

        let receipt = receipt(sealed);
        inner.current = name.version;
        inner.escrowed.insert(name.id, (name, receipt.clone()));
        // On a crash here, the key is stored but the response is lost.
        if inner.step().is_err() { Err(unreachable_error()) } else { Ok(receipt) }
    }

    async fn report(
        &self,
        _: &v1::ReportComplianceRequest,
    ) -> Result<v1::ReportComplianceResponse, ClientError> {
        let inner = self.0.lock();
        let due = inner.rotation_due.then(|| inner.id.unwrap().to_string());
        Ok(v1::ReportComplianceResponse {
            rotation_due_volume_ids: due.into_iter().collect(),
            newest_keys: inner.newest_keys(),
            ..Default::default()
        })
    }
}
