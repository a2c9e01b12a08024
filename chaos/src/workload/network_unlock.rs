//! The network-unlock workload. Three devices, which no other client uses, create bindings. The
//! bindings of two devices are revoked in turns. The third device's binding is never revoked, so
//! that it is requested for longer than the period over which the servers coalesce audit records.
//!
//! Every server is asked to answer a binding when it is created, and the binding is revoked in a
//! later turn. A server that is cut off in between therefore already has a recent audit record for
//! the binding, and only its read barrier prevents it from answering.

mod requests;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use holdfast_client::{Client, ClientError, NewEscrow};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::crypto::PrivateKey;
use holdfast_core::crypto::tang::{ExchangeKey, ExchangeRequest, Point};
use holdfast_core::domain::{
    BindingStatus, CipherSuite, DeviceId, GroupName, KeyVersion, NetworkUnlockScope, ProtectorId,
    ProtectorKind, RecoveryKey, Text, VolumeId, VolumeKind,
};
use holdfast_devtools::local_cluster::wait_for;
use holdfast_proto::v1;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use uuid::Uuid;

use super::agent::report;
use super::calls::CallRoute;
use super::connection::{ClientConnection, Endpoints, SETUP_CALL_TIMEOUT};
use super::options::{Agent, WorkloadOptions};
use super::registry::new_uuid;
use super::shared::Shared;
use crate::history::{Call, Reply, Revocation, UnlockOperation};
use requests::{Binding, Requester};

/// Interval between revocations. Each new binding costs a debug server about 20 ms of CPU time.
const TURN_INTERVAL: Duration = Duration::from_secs(1);
const TURNS: [Revocation; 4] = [
    Revocation::OneBinding,
    Revocation::MarkLost,
    Revocation::Replacement,
    Revocation::AllBindings,
];
const GROUP: &str = "unattended";
const REASON: &str = "network-unlock workload";

/// A device with one volume, whose recovery key is escrowed and verified.
struct Machine {
    device: Uuid,
    volume: VolumeId,
    report: v1::ReportComplianceRequest,
    connection: ClientConnection,
    /// The secret scalar, which turns a binding's public key into the expected answer.
    blinding: ExchangeKey,
    /// The public point of `blinding`, which every request posts.
    point: Point,
    /// The current binding; `None` once a command has tried to revoke it.
    binding: Option<Binding>,
}

/// The devices of the workload.
pub(super) struct Machines {
    /// The device whose binding is never revoked.
    steady: Machine,
    /// The device that is marked as lost and found.
    lost: Machine,
    /// The device whose bindings are revoked by the other commands.
    rebound: Machine,
}

/// Creates the devices, enables network unlock for them, and waits until every server listens.
pub(super) async fn set_up(
    admin: &Client,
    options: &WorkloadOptions,
    endpoints: &Endpoints,
) -> anyhow::Result<Machines> {
    let mut rng = StdRng::seed_from_u64(options.seed ^ 0x7461_6e67);
    let [steady, lost, rebound] = &options.unlock_agents;
    let mut steady = Machine::create(steady, options, endpoints, &mut rng).await?;
    let lost = Machine::create(lost, options, endpoints, &mut rng).await?;
    let rebound = Machine::create(rebound, options, endpoints, &mut rng).await?;

    let group: GroupName = GROUP.parse()?;
    admin.create_group(&group).await?;
    for agent in &options.unlock_agents {
        admin.add_to_group(DeviceId::new(agent.device), &group).await?;
    }

    let dry_run = false;
    let scope = [(NetworkUnlockScope::GROUPS, GROUP), (NetworkUnlockScope::NETWORKS, "0.0.0.0/0")];
    admin
        .set_settings(&scope.map(|(key, value)| (key.to_owned(), value.to_owned())), dry_run)
        .await?;

    let agent = steady.connection.setup_client(endpoints)?;
    wait_for("every server has published its address", SETUP_CALL_TIMEOUT, || async {
        match steady.send_report(&agent, Uuid::new_v4()).await {
            Ok(servers) if servers.len() == options.endpoints.len() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await?;

    Ok(Machines { steady, lost, rebound })
}

impl Machine {
    async fn create(
        agent: &Agent,
        options: &WorkloadOptions,
        endpoints: &Endpoints,
        rng: &mut StdRng,
    ) -> anyhow::Result<Self> {
        let mut connection =
            ClientConnection::new(options.ca.clone(), agent.files.clone(), None, 0);
        let client = connection.setup_client(endpoints)?;

        let device = agent.device;
        let volume = new_uuid(rng);
        let escrow = NewEscrow {
            device: DeviceId::new(device),
            volume: VolumeId::new(volume),
            volume_kind: VolumeKind::OperatingSystem,
            protector: ProtectorId::new(new_uuid(rng)),
            expected_version: KeyVersion::new(0),
            host_name: Text::name("host_name", "chaos")?,
            users: Vec::new(),
        };
        let key = RecoveryKey::generate(ProtectorKind::Luks2RecoveryKey, rng);
        let receipt = client.escrow(&escrow, &key, None).await?;

        let mut report = report(new_uuid(rng), device, &[volume]);
        report.volumes.first_mut().context("no volume")?.verified_key = Some(v1::VerifiedKey {
            protector_id: escrow.protector.to_string(),
            version: receipt.fields.version.get(),
            verified_at_ms: SystemClock.now().as_millis(),
        });
        client.report_compliance(report.clone()).await?;

        let secret = PrivateKey::generate(CipherSuite::X25519, rng);
        let blinding = ExchangeKey::derive(&secret, escrow.device, escrow.volume, &[0; 16])?;
        let point = blinding.public_key();
        Ok(Self {
            device,
            volume: escrow.volume,
            report,
            connection,
            blinding,
            point,
            binding: None,
        })
    }

    /// Repeats the compliance report, and returns the addresses that the servers have published.
    async fn send_report(
        &self,
        client: &Client,
        request: Uuid,
    ) -> Result<Vec<String>, ClientError> {
        let request_id = request.to_string();
        let report = v1::ReportComplianceRequest { request_id, ..self.report.clone() };
        let orders = client.report_compliance(report).await?.network_unlock;
        Ok(orders.unwrap_or_default().server_addresses)
    }
}

/// Revokes bindings and sends requests until the workload stops.
pub(super) async fn run(shared: Arc<Shared>, mut machines: Machines) {
    let requester = Requester::new(Arc::clone(&shared));
    let mut client = UnlockClient {
        shared: &shared,
        requester: &requester,
        route: CallRoute { client: shared.new_client(), node: None },
        administrator: shared.connection(&shared.options.administrator.files, None, 2),
    };

    let turns = async {
        for revocation in TURNS.into_iter().cycle() {
            if shared.stopped() {
                break;
            }
            client.take_turn(&mut machines, revocation).await;
        }

        // Take one more turn now that the faults are healed, so that even the shortest run has an
        // answer and a revocation.
        client.take_turn(&mut machines, Revocation::OneBinding).await;
    };

    tokio::join!(turns, requester.repeat());
    requester.finish().await;
}

/// The client that plays the agents and an administrator. A step that fails is recorded and not
/// repeated. If the step leaves a binding behind, a later revocation removes that binding.
struct UnlockClient<'a> {
    shared: &'a Shared,
    requester: &'a Requester,
    route: CallRoute,
    administrator: ClientConnection,
}

impl UnlockClient<'_> {
    /// Creates the missing bindings, waits, and then revokes one binding.
    async fn take_turn(&mut self, machines: &mut Machines, revocation: Revocation) {
        if revocation == Revocation::OneBinding {
            self.refresh_servers(&mut machines.steady).await;
        }

        for machine in [&mut machines.rebound, &mut machines.steady, &mut machines.lost] {
            if machine.binding.is_none() {
                self.bind(machine).await;
            }
        }
        self.requester.set_steady(machines.steady.binding);
        if machines.lost.binding.is_none() {
            self.mark_found(machines.lost.device).await;
        }

        tokio::time::sleep(TURN_INTERVAL).await;
        let is_lost = revocation == Revocation::MarkLost;
        let machine = if is_lost { &mut machines.lost } else { &mut machines.rebound };
        self.revoke(machine, revocation).await;
    }

    async fn refresh_servers(&self, machine: &mut Machine) {
        let request = Uuid::new_v4();
        let device = machine.device;
        let answer = async {
            let agent = machine.connection.client(&self.shared.endpoints)?.client;
            let servers = machine.send_report(&agent, request).await?;
            self.requester.add_servers(servers);
            Ok(Reply::Report)
        };
        self.shared.caller.call(self.route, Call::Report { request, device }, answer).await;
    }

    async fn bind(&self, machine: &mut Machine) {
        let operation = UnlockOperation::Bind(machine.device);
        let answer = async {
            let agent = machine.connection.client(&self.shared.endpoints)?.client;
            let device = DeviceId::new(machine.device);
            let point = machine.point;
            let public_key = agent.create_binding(device, machine.volume).await?;

            let request = ExchangeRequest { device, binding: public_key.thumbprint(), point };
            let binding = Binding { request, expected: machine.blinding.exchange(&public_key) };
            machine.binding = Some(binding);
            self.requester.ask_all(binding);
            Ok(Reply::UnlockCommand)
        };
        self.shared.caller.call(self.route, Call::Unlock { operation }, answer).await;
    }

    /// Proposes to remove the lost mark. The life-cycle client approves all pending changes.
    async fn mark_found(&mut self, device: Uuid) {
        let answer = async {
            let admin = self.administrator.client(&self.shared.endpoints)?.client;
            match admin.mark_device_found(DeviceId::new(device), REASON).await {
                Err(error) if !error.is_pending() => Err(error),
                _ => Ok(Reply::UnlockCommand),
            }
        };
        let operation = UnlockOperation::MarkFound(device);
        self.shared.caller.call(self.route, Call::Unlock { operation }, answer).await;
    }

    async fn revoke(&mut self, machine: &mut Machine, revocation: Revocation) {
        let Some(old) = machine.binding.take() else { return };
        let ExchangeRequest { device, binding, .. } = old.request;

        // To replace a binding, the agent creates a new binding and reports it as ready. All other
        // revocations are commands of the administrator.
        let (named_binding, connection) = if revocation == Revocation::Replacement {
            self.bind(machine).await;
            let Some(new) = machine.binding else { return };
            (new.request.binding, &mut machine.connection)
        } else {
            (binding, &mut self.administrator)
        };

        let answer = async {
            let client = connection.client(&self.shared.endpoints)?.client;
            match revocation {
                Revocation::OneBinding => {
                    client.revoke_binding(device, Some(named_binding)).await?;
                }
                Revocation::AllBindings => {
                    client.revoke_binding(device, None).await?;
                }
                Revocation::MarkLost => {
                    client.mark_device_lost(device, REASON).await?;
                }
                Revocation::Replacement => {
                    client.report_binding(device, named_binding, BindingStatus::Ready, "").await?;
                }
            }
            Ok(Reply::UnlockCommand)
        };

        let operation = UnlockOperation::Revoke { binding: binding.to_string(), by: revocation };
        self.shared.caller.call(self.route, Call::Unlock { operation }, answer).await;
        self.requester.add_revoked(old);
    }
}
