//! The uploader: sends spooled entries to the servers and handles their responses.
//!
//! An entry is resent byte for byte until a receipt for exactly these bytes is durable, or until a
//! server rejects them permanently. Errors that are unrelated to the bytes (no server, no
//! certificate, a receipt that fails verification) leave the entry in the spool.

#[cfg(test)]
mod tests;

use std::future::Future;
use std::time::Duration;

use holdfast_client::{
    Client, ClientError, ErrorKind, ErrorReason, NewEscrow, Receipt, SealedEscrow, with_causes,
};
use holdfast_core::crypto::Secret;
use holdfast_core::domain::{
    ClusterId, FieldError, KeyVersion, ProtectorId, RecoveryKey, Rules, Timestamp, VolumeId,
};
use holdfast_proto::v1;

use crate::state::spool::{Spool, SpoolError, SpooledEscrow};
use crate::volume::KeyName;
use crate::volume::deferrals::Deferrals;
use crate::volume::exemptions::Exemptions;
use crate::volume::other_keys::OtherKeys;

/// Server error reasons that reject an escrow request permanently: resending the same bytes cannot
/// succeed.
const PERMANENT_REASONS: [ErrorReason; 4] = [
    ErrorReason::StaleVersion,
    ErrorReason::UnknownEpoch,
    ErrorReason::ForeignVolume,
    ErrorReason::RequestIdReused,
];

/// Error reasons for which a cluster rejects every request.
const CLUSTER_WIDE_REASONS: [ErrorReason; 2] =
    [ErrorReason::ClusterNotInitialised, ErrorReason::NotBootstrapped];

/// The policy that the servers have stated for this device.
#[derive(Debug, Default)]
pub struct StatedPolicy {
    pub rules: Rules,
    /// The end of the device's grace period.
    pub grace_ends: Timestamp,
}

/// The server operations that the uploader needs.
pub trait Servers {
    /// Encrypts a recovery key, and the BitLocker key package if there is one, to the cluster's
    /// escrow key, whose chain to the pinned CA is verified. Only that public key is requested from
    /// the servers.
    fn encrypt_key(
        &self,
        escrow: &NewEscrow,
        key: &RecoveryKey,
        package: Option<&Secret>,
    ) -> impl Future<Output = Result<SealedEscrow, ClientError>> + Send;

    /// Sends an encrypted key and verifies the receipt.
    fn escrow(
        &self,
        sealed: &SealedEscrow,
    ) -> impl Future<Output = Result<Receipt, ClientError>> + Send;

    /// Sends a compliance report.
    fn report(
        &self,
        request: &v1::ReportComplianceRequest,
    ) -> impl Future<Output = Result<v1::ReportComplianceResponse, ClientError>> + Send;

    /// Returns true if the servers belong to this cluster.
    fn is_cluster(&self, _: ClusterId) -> bool {
        true
    }

    /// Fails if it is known without a call that no server would accept a key now.
    fn check_available(&self) -> Result<(), ClientError> {
        Ok(())
    }

    /// Returns the device's rules and the end of its grace period, as the response to the last
    /// report stated them; `None` if there has never been one.
    fn policy(&self) -> Option<StatedPolicy> {
        Some(StatedPolicy::default())
    }

    /// Returns the exemptions in the response to the last report.
    fn exemptions(&self) -> Exemptions {
        Exemptions::default()
    }

    /// Returns the deferred rotations in the response to the last report.
    fn deferrals(&self) -> Deferrals {
        Deferrals::default()
    }

    /// Returns the classification of other systems' keys in the response to the last report.
    fn other_keys(&self) -> OtherKeys {
        OtherKeys::default()
    }
}

impl Servers for Client {
    async fn encrypt_key(
        &self,
        escrow: &NewEscrow,
        key: &RecoveryKey,
        package: Option<&Secret>,
    ) -> Result<SealedEscrow, ClientError> {
        Self::seal(self, escrow, key, package.map(Secret::expose_secret)).await
    }

    async fn escrow(&self, sealed: &SealedEscrow) -> Result<Receipt, ClientError> {
        self.send(sealed).await
    }

    async fn report(
        &self,
        request: &v1::ReportComplianceRequest,
    ) -> Result<v1::ReportComplianceResponse, ClientError> {
        self.report_compliance(request.clone()).await
    }
}

/// The newest key that the servers have for a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewestKey {
    pub volume: VolumeId,
    /// `None` if the servers have no key for the volume.
    pub key: Option<KeyName>,
}

/// The outcome of uploading a spool entry.
#[derive(Debug, Clone, PartialEq)]
pub enum UploadEvent {
    /// A quorum of servers has stored the key, and its receipt is on the local disk.
    Escrowed {
        /// The number of the spool entry whose key was escrowed.
        number: u64,
        /// The servers' verified receipt for the escrowed key.
        receipt: Box<Receipt>,
    },
    /// The servers rejected a spooled key permanently. The volume needs a new key.
    Refused {
        /// The number of the spool entry whose key was rejected.
        number: u64,
        /// The volume that needs a new key.
        volume: VolumeId,
        /// The server's error reason, in UPPER_SNAKE case.
        reason: String,
        /// The servers' current version of the volume's key, if a version conflict was the reason.
        current: Option<KeyVersion>,
    },
    /// The servers accepted the compliance report, and responded with the state of the device's
    /// keys.
    Reported {
        /// Volumes whose key must be rotated.
        rotation_due: Vec<VolumeId>,
        /// The newest key that the servers have for each volume.
        newest: Vec<NewestKey>,
        /// Disclosed recovery passwords that the agent did not create. They must be removed.
        exposed: Vec<ProtectorId>,
    },
    /// The response to the report orders new TPM enrolments for the volumes with these digests.
    TpmOrders(Vec<u64>),
    /// The servers rejected the report permanently, with this message for the user.
    ReportRefused(String),
}

/// The reason why spool entries could not be delivered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeliveryError {
    /// The category of the delivery error, such as unavailable or denied.
    pub kind: ErrorKind,
    /// A description of the delivery error for the user.
    pub message: String,
    /// The delay after which a retry may succeed, if a server specified one.
    pub retry_after: Option<Duration>,
    /// True if only the individual keys or the report named in `message` are affected, and
    /// everything else was delivered.
    pub partial: bool,
}

impl DeliveryError {
    /// Creates the error for a failed attempt to send the entry `name`.
    pub(crate) fn of(name: &str, error: &ClientError) -> Self {
        if is_entry_specific(error) {
            Self::for_entry(name, error)
        } else {
            Self::for_all_entries(error)
        }
    }

    fn for_all_entries(error: &ClientError) -> Self {
        let kind = error.kind();
        let message = with_causes(error);
        Self { kind, message, retry_after: error.retry_after(), partial: false }
    }

    fn for_entry(name: &str, error: &ClientError) -> Self {
        let message = format!("{name}: {}", with_causes(error));
        Self { message, partial: true, ..Self::for_all_entries(error) }
    }

    fn for_unsaved_response(name: &str, error: &SpoolError) -> Self {
        let message = format!("{name}: the servers' response can't be saved: {error}");
        Self { kind: ErrorKind::Internal, message, retry_after: None, partial: true }
    }

    /// Merges the error of another entry into this one.
    fn join(&mut self, other: Self) {
        self.message = format!("{}; {}", self.message, other.message);
        self.retry_after = self.retry_after.max(other.retry_after);
    }
}

/// The result of one upload round.
#[derive(Debug, Default)]
pub struct UploadRound {
    /// The outcomes of the spool entries that the servers accepted or rejected, in order.
    pub events: Vec<UploadEvent>,
    /// The reason why spool entries are still undelivered; `None` if nothing is pending any more.
    pub delivery_error: Option<DeliveryError>,
}

impl UploadRound {
    /// Records a delivery error. An error that affects everything replaces one that affects only
    /// some entries.
    fn record_error(&mut self, error: DeliveryError) {
        match &mut self.delivery_error {
            Some(earlier_error) if earlier_error.partial && error.partial => {
                earlier_error.join(error)
            }
            earlier_error => *earlier_error = Some(error),
        }
    }
}

/// Delivers pending entries until none is left or no server accepts anything. The keys of a volume
/// are delivered in order: a failing key blocks that volume's later keys, but neither other volumes
/// nor the report. A key also fails if the spool cannot save its outcome, and is then sent again.
pub async fn deliver(spool: &mut Spool, servers: &(impl Servers + Sync)) -> UploadRound {
    let mut round = UploadRound::default();
    let mut skipped_volumes = Vec::new();
    while let Some(entry) = next_entry(spool, &skipped_volumes) {
        let number = entry.number;
        let version = entry.sealed.version();
        let volume = entry.sealed.volume();
        let key = format!("version {version} of the key of volume {volume}");
        let unsaved_response_error =
            |error: SpoolError| DeliveryError::for_unsaved_response(&key, &error);

        let outcome = match servers.escrow(&entry.sealed).await {
            Ok(receipt) => match spool.delivered(number, &receipt) {
                Ok(()) => Ok(UploadEvent::Escrowed { number, receipt: Box::new(receipt) }),
                Err(error) => Err(unsaved_response_error(error)),
            },
            Err(refusal) if is_permanent(&refusal) => match spool.set_aside(number) {
                Ok(()) => Ok(log_refusal(&entry, &refusal)),
                Err(error) => Err(unsaved_response_error(error)),
            },
            Err(error) if is_entry_specific(&error) => Err(DeliveryError::for_entry(&key, &error)),
            Err(error) => {
                round.record_error(DeliveryError::for_all_entries(&error));
                return round;
            }
        };

        match outcome {
            Ok(event) => round.events.push(event),
            Err(error) => {
                round.record_error(error);
                skipped_volumes.push(volume);
            }
        }
    }

    deliver_report(spool, servers, &mut round).await;
    round
}

fn next_entry(spool: &Spool, skipped_volumes: &[VolumeId]) -> Option<SpooledEscrow> {
    spool.next_escrows().find(|entry| !skipped_volumes.contains(&entry.sealed.volume())).cloned()
}

async fn deliver_report(
    spool: &mut Spool,
    servers: &(impl Servers + Sync),
    round: &mut UploadRound,
) {
    let Some(report) = spool.report().cloned() else { return };

    match servers.report(&report.request).await {
        Ok(response) => {
            spool.report_delivered(report.number);

            round.events.push(parse_key_states(&response));
            if !response.tpm_orders.is_empty() {
                round.events.push(UploadEvent::TpmOrders(response.tpm_orders));
            }
        }
        // An invalid report is dropped. Nothing is lost, because the next report contains the
        // complete state.
        Err(error) if error.kind() == ErrorKind::Invalid => {
            spool.report_delivered(report.number);
            round.events.push(UploadEvent::ReportRefused(with_causes(&error)));
        }
        Err(error) => round.record_error(DeliveryError::of("the compliance report", &error)),
    }
}

/// Returns the state of the device's keys in the response to a report. Invalid ids are logged and
/// left out.
fn parse_key_states(response: &v1::ReportComplianceResponse) -> UploadEvent {
    let mut rotation_due = Vec::new();
    for id in &response.rotation_due_volume_ids {
        match id.parse::<VolumeId>() {
            Ok(volume) => rotation_due.push(volume),
            Err(error) => tracing::warn!(
                %error,
                event = "agent.invalid_rotation_volume_id",
                "a server requested a key rotation for an invalid volume id"
            ),
        }
    }

    let mut newest = Vec::new();
    for message in &response.newest_keys {
        match parse_newest_key(message) {
            Ok(key) => newest.push(key),
            Err(error) => tracing::warn!(
                %error,
                event = "agent.invalid_newest_key_id",
                "a server returned an invalid key id"
            ),
        }
    }

    let mut exposed = Vec::new();
    for id in &response.exposed_key_ids {
        match id.parse::<ProtectorId>() {
            Ok(key) => exposed.push(key),
            Err(error) => tracing::warn!(
                %error,
                event = "agent.invalid_disclosed_key_id",
                "a server returned an invalid id of a disclosed recovery password"
            ),
        }
    }

    UploadEvent::Reported { rotation_due, newest, exposed }
}

fn parse_newest_key(newest: &v1::NewestKey) -> Result<NewestKey, FieldError> {
    let volume = newest.volume_id.parse()?;
    let has_no_key = newest.version == 0;
    if has_no_key {
        return Ok(NewestKey { volume, key: None });
    }

    let name =
        KeyName { id: newest.protector_id.parse()?, version: KeyVersion::new(newest.version) };
    Ok(NewestKey { volume, key: Some(name) })
}

fn is_permanent(error: &ClientError) -> bool {
    // `Invalid` is permanent, because resending the same bytes cannot fix a malformed field. Only a
    // rejection by a server counts, not a validation error in this client.
    let is_from_server = matches!(error, ClientError::Refused(_));
    is_from_server
        && (error.kind() == ErrorKind::Invalid
            || ErrorReason::is_among(error.reason(), &PERMANENT_REASONS))
}

/// Returns true if the error concerns only the key or report that was sent, so that other entries
/// may still be accepted. Returns false for errors of the servers, the network or this device.
fn is_entry_specific(error: &ClientError) -> bool {
    match error {
        ClientError::Refused(refusal) => match refusal.kind {
            ErrorKind::Unavailable | ErrorKind::Denied => false,
            ErrorKind::Conflict => !ErrorReason::is_among(&refusal.reason, &CLUSTER_WIDE_REASONS),
            ErrorKind::NotFound
            | ErrorKind::Invalid
            | ErrorKind::Exhausted
            | ErrorKind::Integrity
            | ErrorKind::Internal => true,
        },
        ClientError::Unreachable { .. }
        | ClientError::IdentityRefused { .. }
        | ClientError::ServerNotTrusted { .. }
        | ClientError::Deferred(_)
        | ClientError::File { .. } => false,
        ClientError::Field(_)
        | ClientError::Format(_)
        | ClientError::Encryption(_)
        | ClientError::EscrowKey(_)
        | ClientError::Receipt(_)
        | ClientError::AuditChain(_)
        | ClientError::BadResponse(_) => true,
    }
}

/// Logs the permanent rejection of a key, and returns its event.
fn log_refusal(entry: &SpooledEscrow, error: &ClientError) -> UploadEvent {
    let volume = entry.sealed.volume();
    tracing::warn!(
        %volume,
        version = %entry.sealed.version(),
        %error,
        event = "agent.key_rejected",
        "the servers refused a recovery key permanently"
    );

    let current = match error {
        ClientError::Refused(refusal) => refusal.current_version,
        _ => None,
    };
    UploadEvent::Refused {
        number: entry.number,
        volume,
        reason: error.reason().to_owned(),
        current,
    }
}
