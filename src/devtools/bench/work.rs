//! The workloads: their preparation, and the requests that each client sends.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use holdfast_client::console::{CliError, Printer};
use holdfast_client::{Client, ClientError, EncodedEscrow, ErrorKind, Method, new_request_id};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::{DeviceId, ProtectorId, ProtectorKind, RecoveryKey, Role, limits};
use holdfast_proto::v1;
use prost::Message as _;
use rand::RngExt as _;
use uuid::Uuid;

use super::load::{Measurements, Step, Worker, run};
use super::pool::{Pool, VolumeKeys, fill};
use super::setup::{AgentClient, Identities};
use super::{BenchArgs, Workload};

/// Number of concurrent escrow requests while a benchmark's test keys are created.
const SETUP_IN_FLIGHT: usize = 32;

/// A prepared benchmark workload: its workers and the number of connections that they share.
pub(super) enum Work {
    Escrow(Vec<EscrowWorker>, usize),
    Call(Vec<CallWorker>, usize),
}

impl Work {
    /// Runs the workload for `time`.
    pub(super) async fn run(self, time: Duration) -> Result<Measurements, CliError> {
        let result = match self {
            Self::Escrow(workers, lanes) => run(workers, lanes, time).await,
            Self::Call(workers, lanes) => run(workers, lanes, time).await,
        };
        result.map_err(|error| CliError::failed(format!("creating a histogram: {error}")))
    }
}

fn to_usize(count: u64) -> usize {
    usize::try_from(count).unwrap_or(usize::MAX)
}

/// Prepares the certificates, grants, keys and connections of the workload.
pub(super) async fn prepare(
    printer: Printer,
    args: &BenchArgs,
    identities: &Identities<'_>,
) -> Result<Work, CliError> {
    let connections = to_usize(args.connections);
    match args.workload {
        Workload::Escrow | Workload::Gap => {
            let agents = identities.agents(connections)?;
            prepare_escrows(printer, args, agents).await
        }
        Workload::Compliance => {
            let agents = identities.agents(connections)?;
            let builders = agents
                .into_iter()
                .map(|agent| {
                    let message = compliance_report(agent.device);
                    (agent.client, RequestBuilder::Compliance(Box::new(message)))
                })
                .collect();
            Ok(prepare_calls(args, builders))
        }
        Workload::Find | Workload::Disclose => {
            let keys: Arc<[ProtectorId]> = prepare_keys(printer, args, identities).await?.into();
            let roles = [Role::AdvancedHelpDesk];
            let operators = identities.operators(connections, &roles).await?;
            let builders = operators
                .into_iter()
                .map(|client| {
                    let keys = Arc::clone(&keys);
                    let builder = match args.workload {
                        Workload::Disclose => RequestBuilder::Disclose(keys),
                        _ => RequestBuilder::Find(keys),
                    };
                    (client, builder)
                })
                .collect();
            Ok(prepare_calls(args, builders))
        }
        Workload::Portal => Err(CliError::usage("people have connections of their own")),
        #[cfg(target_os = "linux")]
        Workload::Fleet => Err(CliError::usage("a fleet has connections of its own")),
        Workload::Read => {
            let device = device_to_read(printer, args, identities).await?;
            let operators = identities.operators(connections, &[Role::ReportReader]).await?;
            let request = v1::GetDeviceRequest { device_id: device.to_string(), stale: false };
            let message = Bytes::from(request.encode_to_vec());
            let builders = operators
                .into_iter()
                .map(|client| (client, RequestBuilder::Read(message.clone(), device)))
                .collect();
            Ok(prepare_calls(args, builders))
        }
    }
}

async fn prepare_escrows(
    printer: Printer,
    args: &BenchArgs,
    agents: Vec<AgentClient>,
) -> Result<Work, CliError> {
    let max_clients = agents.len().saturating_mul(limits::MAX_DEVICE_VOLUMES);
    if to_usize(args.clients) > max_clients {
        let problem =
            format!("a device has at most 64 volumes: {max_clients} clients for these connections");
        return Err(CliError::usage(problem));
    }

    let first = agents.first().ok_or_else(|| CliError::usage("--connections must be 1 or more"))?;
    let key = first.client.escrow_key().await?;
    // Establish every connection before the measurement starts.
    for agent in &agents {
        agent.client.escrow_key().await?;
    }

    let lanes: Vec<_> = agents.iter().cycle().take(to_usize(args.clients)).collect();
    let devices: Vec<_> = lanes.iter().map(|agent| agent.device).collect();
    let start_time = Instant::now();
    let key_count = args.rate.saturating_mul(args.seconds);
    let pools = fill(&key, &devices, key_count).await?;
    printer.progress(format!("keys sealed in {:.1} s", start_time.elapsed().as_secs_f64()));

    let workers = lanes
        .into_iter()
        .zip(pools)
        .map(|(agent, pool)| EscrowWorker {
            client: agent.client.clone(),
            pool,
            retry: None,
            count: 0,
            verify_interval: args.verify.interval(),
        })
        .collect();
    Ok(Work::Escrow(workers, agents.len()))
}

/// Returns the key ids to search for: those given with `--key-id`, or newly escrowed ones.
pub(super) async fn prepare_keys(
    printer: Printer,
    args: &BenchArgs,
    identities: &Identities<'_>,
) -> Result<Vec<ProtectorId>, CliError> {
    if !args.key_ids.is_empty() {
        return Ok(args.key_ids.clone());
    }
    if !identities.can_issue() {
        return Err(CliError::usage("give --key-id, or --pki, or --local"));
    }

    let start_time = Instant::now();
    let key_count = to_usize(args.keys);

    // The keys are spread over at most 16 devices. If their volumes are fewer than the keys, each
    // volume gets several keys.
    let agents = identities.agents(key_count.div_ceil(limits::MAX_DEVICE_VOLUMES).min(16))?;
    let volumes = agents.len().saturating_mul(limits::MAX_DEVICE_VOLUMES).min(key_count);
    let per_volume = key_count.div_ceil(volumes.max(1));
    let jobs = agents
        .iter()
        .cycle()
        .take(volumes)
        .map(|agent| escrow_volume_keys(agent.clone(), per_volume));
    let ids_by_volume: Vec<Vec<ProtectorId>> =
        stream::iter(jobs).buffer_unordered(SETUP_IN_FLIGHT).try_collect().await?;

    let seconds = start_time.elapsed().as_secs_f64();
    let mut ids: Vec<_> = ids_by_volume.into_iter().flatten().collect();
    ids.truncate(key_count);
    printer.progress(format!("{} keys escrowed in {seconds:.1} s", ids.len()));
    Ok(ids)
}

/// Escrows `count` consecutive keys for one new volume.
async fn escrow_volume_keys(
    agent: AgentClient,
    count: usize,
) -> Result<Vec<ProtectorId>, CliError> {
    let mut keys = VolumeKeys::new(agent.client.escrow_key().await?, agent.device)?;
    let mut ids = Vec::with_capacity(count);
    for _ in 0..count {
        let (id, sealed) = keys.seal()?;
        agent.client.send(&sealed).await?;
        ids.push(id);
    }
    Ok(ids)
}

async fn device_to_read(
    printer: Printer,
    args: &BenchArgs,
    identities: &Identities<'_>,
) -> Result<DeviceId, CliError> {
    if let Some(device) = args.device {
        return Ok(device);
    }
    if !identities.can_issue() {
        return Err(CliError::usage("give --device, or --pki, or --local"));
    }

    let agents = identities.agents(1)?;
    let agent = agents.into_iter().next().ok_or_else(|| CliError::failed("no agent"))?;
    let device = agent.device;
    escrow_volume_keys(agent, 1).await?;

    printer.progress(format!("device {device} is there to be read"));
    Ok(device)
}

fn compliance_report(device: DeviceId) -> v1::ReportComplianceRequest {
    v1::ReportComplianceRequest {
        request_id: String::new(),
        device_id: device.to_string(),
        host_name: "bench-host-0042".to_owned(),
        operating_system: "Windows 11 Enterprise 24H2".to_owned(),
        manufacturer: "Contoso".to_owned(),
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        model: "Book 3".to_owned(),
        users: vec![v1::User { domain: "CORP".to_owned(), name: "alice".to_owned() }],
        volumes: vec![
            encrypted_volume(v1::VolumeKind::OperatingSystem, "C:"),
            encrypted_volume(v1::VolumeKind::FixedData, "D:"),
        ],
        ..Default::default()
    }
}

/// Returns the report of a new volume that is encrypted and protected.
fn encrypted_volume(kind: v1::VolumeKind, mount: &str) -> v1::VolumeCompliance {
    v1::VolumeCompliance {
        volume_id: Uuid::new_v4().to_string(),
        volume_kind: kind.into(),
        mount_point: mount.to_owned(),
        encryption_state: v1::EncryptionState::Encrypted.into(),
        protection_on: true,
        cipher: "XTS-AES 256".to_owned(),
        cipher_strength: v1::CipherStrength::XtsAes256.into(),
        unlock_methods: [v1::UnlockMethod::TpmPin, v1::UnlockMethod::RecoveryKey]
            .map(Into::into)
            .to_vec(),
        ..Default::default()
    }
}

fn prepare_calls(args: &BenchArgs, builders: Vec<(Client, RequestBuilder)>) -> Work {
    let lanes = builders.len();
    let workers = builders
        .iter()
        .cycle()
        .take(to_usize(args.clients))
        .map(|(client, builder)| CallWorker {
            client: client.clone(),
            builder: builder.clone(),
            count: 0,
            verify_interval: args.verify.interval(),
        })
        .collect();
    Work::Call(workers, lanes)
}

/// A benchmark client that repeatedly escrows keys for one volume.
pub(super) struct EscrowWorker {
    client: Client,
    pool: Pool,
    /// An escrow whose outcome is unknown. It is resent byte for byte.
    retry: Option<EncodedEscrow>,
    count: u64,
    verify_interval: u64,
}

impl Worker for EscrowWorker {
    async fn step(&mut self) -> Step {
        let escrow = match self.retry.take() {
            Some(escrow) => escrow,
            None => match self.pool.next() {
                Ok(escrow) => escrow,
                Err(error) => return Step::Finished(error),
            },
        };

        self.count = self.count.wrapping_add(1);
        match self.client.exchange(Method::EscrowRecoveryKey, escrow.bytes()).await {
            Ok(answer) if self.count.is_multiple_of(self.verify_interval) => {
                match escrow.check(answer, self.pool.key(), SystemClock.now()) {
                    Ok(_) => Step::Done,
                    Err(error) => Step::Failed(error),
                }
            }
            Ok(_) => Step::Done,
            Err(error) => match error.kind() {
                ErrorKind::Unavailable | ErrorKind::Exhausted => {
                    self.retry = Some(escrow);
                    Step::Failed(error)
                }
                // The escrow was rejected for good. Key versions must be consecutive, so every
                // later escrow for this volume would be rejected as well.
                ErrorKind::NotFound
                | ErrorKind::Denied
                | ErrorKind::Conflict
                | ErrorKind::Invalid
                | ErrorKind::Integrity
                | ErrorKind::Internal => Step::Finished(error),
            },
        }
    }
}

/// Builds the requests of a find, disclose, compliance or read benchmark, and checks the responses.
#[derive(Clone)]
enum RequestBuilder {
    Find(Arc<[ProtectorId]>),
    Disclose(Arc<[ProtectorId]>),
    Compliance(Box<v1::ReportComplianceRequest>),
    Read(Bytes, DeviceId),
}

/// A benchmark client that repeats one kind of call: find, disclose, compliance report or device
/// read.
pub(super) struct CallWorker {
    client: Client,
    builder: RequestBuilder,
    count: u64,
    verify_interval: u64,
}

impl Worker for CallWorker {
    async fn step(&mut self) -> Step {
        let Request { method, message, protector } = self.builder.next();
        self.count = self.count.wrapping_add(1);
        match self.client.exchange(method, message).await {
            Ok(answer) if self.count.is_multiple_of(self.verify_interval) => {
                match self.builder.check_response(answer, protector) {
                    Ok(()) => Step::Done,
                    Err(error) => Step::Failed(error),
                }
            }
            Ok(_) => Step::Done,
            // The operator has used up their quota, which is not replenished during the
            // measurement, so this client stops.
            Err(error) if error.kind() == ErrorKind::Exhausted && method == Method::DiscloseKey => {
                Step::Finished(error)
            }
            Err(error) => Step::Failed(error),
        }
    }
}

/// Returns a random key id from `keys`, or the all-zero id if there are none.
pub(super) fn pick(keys: &[ProtectorId]) -> ProtectorId {
    let index = rand::rng().random_range(0..keys.len().max(1));
    keys.get(index).copied().unwrap_or(ProtectorId::from_bytes([0; 16]))
}

/// A request that is ready to be sent.
struct Request {
    method: Method,
    /// The encoded message.
    message: Bytes,
    /// The id of the key that the request refers to, if any.
    protector: Option<ProtectorId>,
}

impl Request {
    fn new(method: Method, message: Bytes, protector: Option<ProtectorId>) -> Self {
        Self { method, message, protector }
    }
}

impl RequestBuilder {
    /// Returns the next request.
    fn next(&mut self) -> Request {
        match self {
            Self::Find(keys) => {
                let id = pick(keys);
                let query = v1::find_keys_request::Query::KeyIdPrefix(id.prefix().to_string());
                let message =
                    v1::FindKeysRequest { request_id: new_request_id(), query: Some(query) };
                Request::new(Method::FindKeys, message.encode_to_vec().into(), Some(id))
            }
            Self::Disclose(keys) => {
                let id = pick(keys);
                let reason = v1::Reason { code: "LOST_PIN".to_owned(), text: String::new() };
                let message = v1::DiscloseKeyRequest {
                    request_id: new_request_id(),
                    protector_id: id.to_string(),
                    version: 0,
                    reason: Some(reason),
                    user: None,
                    ticket: "BENCH-1".to_owned(),
                    include_key_package: false,
                    approval_id: 0,
                };
                Request::new(Method::DiscloseKey, message.encode_to_vec().into(), Some(id))
            }
            Self::Compliance(message) => {
                message.request_id = new_request_id();
                Request::new(Method::ReportCompliance, message.encode_to_vec().into(), None)
            }
            Self::Read(message, _) => Request::new(Method::GetDevice, message.clone(), None),
        }
    }

    fn check_response(
        &self,
        answer: Bytes,
        protector: Option<ProtectorId>,
    ) -> Result<(), ClientError> {
        let decode_error = |error: prost::DecodeError| ClientError::BadResponse(error.to_string());
        let is_expected = match self {
            Self::Find(_) => {
                let response = v1::FindKeysResponse::decode(answer).map_err(decode_error)?;
                let key_id = protector.map(|id| id.to_string()).unwrap_or_default();
                response.keys.iter().any(|key| key.protector_id == key_id)
            }
            Self::Disclose(_) => {
                let response = v1::DiscloseKeyResponse::decode(answer).map_err(decode_error)?;
                let kind = ProtectorKind::BitLockerRecoveryPassword;
                !response.malformed && RecoveryKey::parse(kind, &response.recovery_key).is_ok()
            }
            Self::Compliance(_) => {
                let response =
                    v1::ReportComplianceResponse::decode(answer).map_err(decode_error)?;
                response.position.is_some()
            }
            Self::Read(_, device) => {
                let response = v1::GetDeviceResponse::decode(answer).map_err(decode_error)?;
                response.device.is_some_and(|record| record.device_id == device.to_string())
            }
        };

        if is_expected {
            Ok(())
        } else {
            Err(ClientError::BadResponse("it is about something else".to_owned()))
        }
    }
}
