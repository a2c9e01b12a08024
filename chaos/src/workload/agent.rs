//! The agent's workload: escrow, rotate, retry and report.

use bytes::Bytes;
use holdfast_client::{
    Client, ClientError, EncodedEscrow, EscrowKey, Method, NewEscrow, SealedEscrow,
};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::{
    DeviceId, KeyVersion, ProtectorId, ProtectorKind, RecoveryKey, Sealed, Text, User, VolumeId,
    VolumeKind, limits, sealed_digest,
};
use holdfast_proto::v1;
use prost::Message as _;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use uuid::Uuid;

use super::calls::{CallRoute, is_definite};
use super::connection::ClientConnection;
use super::options::Agent;
use super::registry::{KnownKey, KnownVolume, new_uuid};
use super::shared::Shared;
use crate::history::{Call, Outcome, Position, Reply};

/// Number of earlier escrows kept for repetition.
const MAX_REMEMBERED_ESCROWS: usize = 16;
/// Probability that a check-in follows a report.
const CHECK_IN_PROBABILITY: f64 = 0.5;

/// A client that acts as an agent.
pub(super) struct AgentClient {
    id: u64,
    device: Uuid,
    connection: ClientConnection,
    /// The escrow whose outcome is unknown.
    pending: Option<Escrow>,
    earlier: Vec<Escrow>,
    /// Whether the help-desk clients and the final phase may ask to disclose this agent's keys.
    shares_keys: bool,
    /// The key that was acknowledged last.
    newest_key: Option<KnownKey>,
}

/// An encoded escrow request. Every attempt sends the same bytes.
#[derive(Clone)]
struct Escrow {
    call: Call,
    bytes: Bytes,
    encoded: EncodedEscrow,
    volume: Uuid,
    key: KnownKey,
}

impl AgentClient {
    pub(super) fn new(shared: &Shared, id: u64, index: usize, bound: Option<usize>) -> Self {
        let agents = &shared.options.agents;
        let agent = index.checked_rem(agents.len()).and_then(|index| agents.get(index));
        let (device, files) = agent.map_or_else(
            || (Uuid::nil(), shared.options.administrator.files.clone()),
            |agent| (agent.device, agent.files.clone()),
        );

        let connection = shared.connection(&files, bound, index);
        let pending = None;
        let earlier = Vec::new();
        Self { id, device, connection, pending, earlier, shares_keys: true, newest_key: None }
    }

    /// Creates an agent whose keys no other client asks to disclose.
    pub(super) fn private(shared: &Shared, id: u64, agent: &Agent) -> Self {
        let device = agent.device;
        let connection = shared.connection(&agent.files, None, 0);
        let pending = None;
        let earlier = Vec::new();
        Self { id, device, connection, pending, earlier, shares_keys: false, newest_key: None }
    }

    /// Returns the key that was acknowledged last.
    pub(super) const fn newest_key(&self) -> Option<KnownKey> {
        self.newest_key
    }

    /// Repeats the escrow whose outcome is unknown, or sends a new one. Returns whether the outcome
    /// is known.
    pub(super) async fn escrow_once(&mut self, shared: &Shared, rng: &mut StdRng) -> bool {
        let Ok(open) = self.connection.client(&shared.endpoints) else { return false };
        let escrow = self.pending.take().or_else(|| self.prepare_escrow(shared, rng));
        let Some(escrow) = escrow else { return true };
        self.send_escrow(
            shared,
            CallRoute { client: self.id, node: open.node },
            &open.client,
            escrow,
        )
        .await
    }

    /// Sends a report. Returns whether its outcome is known.
    pub(super) async fn report_once(&mut self, shared: &Shared, rng: &mut StdRng) -> bool {
        let Ok(open) = self.connection.client(&shared.endpoints) else { return false };
        self.report(shared, CallRoute { client: self.id, node: open.node }, &open.client, rng).await
    }

    /// Runs the next operation. Returns whether its outcome is known.
    pub(super) async fn step(&mut self, shared: &Shared, rng: &mut StdRng) -> bool {
        let Ok(open) = self.connection.client(&shared.endpoints) else { return false };
        let route = CallRoute { client: self.id, node: open.node };
        let client = open.client;

        // Usually retry an escrow whose outcome is unknown. Otherwise abandon it without learning
        // the outcome.
        if let Some(escrow) = self.pending.take()
            && rng.random_bool(0.8)
        {
            return self.send_escrow(shared, route, &client, escrow).await;
        }

        // Occasionally repeat an escrow that was already answered, which tests idempotency.
        if rng.random_bool(0.06)
            && let Some(escrow) = self.earlier.choose(rng).cloned()
        {
            return self.send_escrow(shared, route, &client, escrow).await;
        }

        if rng.random_bool(0.15) {
            return self.report(shared, route, &client, rng).await;
        }

        match self.prepare_escrow(shared, rng) {
            Some(escrow) => self.send_escrow(shared, route, &client, escrow).await,
            None => self.report(shared, route, &client, rng).await,
        }
    }

    /// Creates a new escrow. Returns `None` if the device is full or the key cannot be encrypted.
    fn prepare_escrow(&self, shared: &Shared, rng: &mut StdRng) -> Option<Escrow> {
        let volume = shared.registry.choose(self.device, rng)?;
        Escrow::new(&shared.escrow_key, self.device, volume, rng).ok()
    }

    async fn send_escrow(
        &mut self,
        shared: &Shared,
        route: CallRoute,
        client: &Client,
        escrow: Escrow,
    ) -> bool {
        let key = &shared.escrow_key;
        if self.shares_keys {
            shared.registry.record_sent(escrow.key);
        }

        let answer = escrow.exchange(client, key);
        let outcome = shared.caller.call(route, escrow.call.clone(), answer).await;

        if let Outcome::Ok { reply: Reply::Escrow { version, .. } } = &outcome {
            let KnownKey { protector, .. } = escrow.key;
            shared.registry.learn(self.device, escrow.volume, *version, protector);
            let acknowledged_key = KnownKey { protector, version: *version };
            self.newest_key = Some(acknowledged_key);
            if self.shares_keys {
                shared.registry.record_acknowledged(acknowledged_key);
            }
        }

        let is_known = is_definite(&outcome);
        if is_known {
            if self.earlier.len() >= MAX_REMEMBERED_ESCROWS {
                self.earlier.remove(0);
            }
            self.earlier.push(escrow);
        } else {
            self.pending = Some(escrow);
        }

        is_known
    }

    async fn report(
        &self,
        shared: &Shared,
        route: CallRoute,
        client: &Client,
        rng: &mut StdRng,
    ) -> bool {
        let request = new_uuid(rng);
        let volumes = shared.registry.some_volumes(self.device, 3);
        let message = report(request, self.device, &volumes).encode_to_vec();
        let call = Call::Report { request, device: self.device };

        let mut digest = 0;
        let answer = async {
            let answer = client.exchange(Method::ReportCompliance, message.into()).await?;
            let answer = v1::ReportComplianceResponse::decode(answer).map_err(unreadable)?;
            answer
                .position
                .ok_or_else(|| ClientError::BadResponse("position is missing".to_owned()))?;
            digest = answer.digest;
            Ok(Reply::Report)
        };
        let outcome = shared.caller.call(route, call, answer).await;

        let has_digest = digest != 0;
        if has_digest && rng.random_bool(CHECK_IN_PROBABILITY) {
            // The server delays check-ins to batch them, so awaiting this one would slow the
            // workload. It therefore runs concurrently with this agent's next calls and is not
            // recorded in the history. Its effect is still checked, because the servers' state
            // digests are compared.
            let client = client.clone();
            let device = self.device.to_string();
            tokio::spawn(async move { drop(client.check_in(&device, digest).await) });
        }

        is_definite(&outcome)
    }
}

pub(super) fn unreadable(error: prost::DecodeError) -> ClientError {
    ClientError::BadResponse(error.to_string())
}

pub(super) fn missing(field: &str) -> ClientError {
    ClientError::BadResponse(format!("{field} is missing"))
}

impl Escrow {
    fn new(
        escrow_key: &EscrowKey,
        device: Uuid,
        volume: KnownVolume,
        rng: &mut StdRng,
    ) -> Result<Self, ClientError> {
        let kind = if rng.random_bool(0.25) {
            ProtectorKind::Luks2RecoveryKey
        } else {
            ProtectorKind::BitLockerRecoveryPassword
        };
        let key = RecoveryKey::generate(kind, rng);

        // Sometimes keep the key ID, and sometimes act as an agent that was asleep and knows only
        // an old version.
        let has_key = volume.version > 0;
        let keeps_key_id = has_key && rng.random_bool(0.15);
        let protector = if keeps_key_id { volume.protector } else { new_uuid(rng) };
        let asleep = has_key && rng.random_bool(0.05);
        let expected = volume.version.saturating_sub(u32::from(asleep));

        let new = NewEscrow {
            device: DeviceId::new(device),
            volume: VolumeId::new(volume.id),
            volume_kind: VolumeKind::OperatingSystem,
            protector: ProtectorId::new(protector),
            expected_version: KeyVersion::new(expected),
            host_name: Text::name("host_name", "chaos")?,
            users: vec![User::new("CHAOS", "alice")?],
        };
        let sealed = SealedEscrow::seal(escrow_key, &new, &key, None)?;

        let request = new_uuid(rng);
        let mut message = sealed.message().clone();
        message.request_id = request.to_string();
        let digest = expected_digest(&message)?;

        Ok(Self {
            call: Call::Escrow {
                request,
                device,
                volume: volume.id,
                protector,
                expected,
                key: key.expose_secret().to_owned(),
                sealed_digest: hex::encode(digest),
            },
            bytes: message.encode_to_vec().into(),
            encoded: EncodedEscrow::new(&sealed),
            volume: volume.id,
            key: KnownKey { protector, version: expected.saturating_add(1) },
        })
    }

    async fn exchange(&self, client: &Client, key: &EscrowKey) -> Result<Reply, ClientError> {
        let answer = client.exchange(Method::EscrowRecoveryKey, self.bytes.clone()).await?;
        let receipt = self.encoded.check(answer, key, SystemClock.now())?;
        let fields = receipt.fields;
        Ok(Reply::Escrow {
            version: fields.version.get(),
            position: Position { term: fields.term, index: fields.index },
            audit: fields.audit_sequence,
            sealed_digest: hex::encode(fields.sealed_digest),
        })
    }
}

/// Returns the digest that the receipt must contain.
fn expected_digest(message: &v1::EscrowRecoveryKeyRequest) -> Result<[u8; 32], ClientError> {
    let sealed = message.sealed_key.as_ref().ok_or_else(|| missing("sealed_key"))?;
    let sealed = Sealed::new(
        "sealed_key",
        holdfast_core::domain::Epoch::new(sealed.epoch),
        sealed.encapsulated_key.clone(),
        sealed.ciphertext.clone(),
        limits::MAX_SEALED_KEY_BYTES,
    )?;
    Ok(sealed_digest(&sealed, None))
}

pub(super) fn report(request: Uuid, device: Uuid, volumes: &[Uuid]) -> v1::ReportComplianceRequest {
    v1::ReportComplianceRequest {
        request_id: request.to_string(),
        device_id: device.to_string(),
        host_name: "chaos".to_owned(),
        operating_system: "Windows 11".to_owned(),
        volumes: volumes.iter().map(encrypted_volume).collect(),
        ..v1::ReportComplianceRequest::default()
    }
}

/// Describes a volume as encrypted and protected by the TPM.
fn encrypted_volume(volume: &Uuid) -> v1::VolumeCompliance {
    v1::VolumeCompliance {
        volume_id: volume.to_string(),
        volume_kind: v1::VolumeKind::OperatingSystem.into(),
        mount_point: "C:".to_owned(),
        encryption_state: v1::EncryptionState::Encrypted.into(),
        protection_on: true,
        cipher: "XTS-AES 256".to_owned(),
        unlock_methods: vec![v1::UnlockMethod::Tpm.into()],
        ..v1::VolumeCompliance::default()
    }
}
