//! The final phase, which reads everything back from each server.
//!
//! All versions are searched by volume on every server. As many keys are disclosed as the
//! operators' quotas allow. Each server starts with different keys, so that together they cover as
//! many distinct keys as possible.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use holdfast_client::{Client, IdentityFiles};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use tokio::task::JoinSet;
use uuid::Uuid;

use super::Workload;
use super::auditor::{list, read_head};
use super::calls::CallRoute;
use super::connection::{ClientConnection, Endpoints, locked};
use super::help_desk::{Find, disclose, exact_version_request, find, read_device};
use super::request::DiscloseRequest;
use super::shared::Shared;
use crate::history::{Event, Outcome};

/// Number of workers per server.
const WORKERS: usize = 4;
/// Maximum number of disclosures per operator. The servers allow 200 per hour.
const MAX_DISCLOSURES_PER_OPERATOR: u32 = 195;
/// Time for which an operation with an unknown outcome is retried before its worker gives up.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(45);
/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(400);

/// Options of the final phase.
#[derive(Debug, Clone, Copy)]
pub struct FinalPass {
    /// Maximum number of keys to disclose per server.
    pub disclosures: usize,
}

impl Default for FinalPass {
    fn default() -> Self {
        Self { disclosures: 1000 }
    }
}

/// An operation to run on a server.
#[derive(Debug, Clone, Copy)]
enum Task {
    Find(Find),
    /// A read of a device, which may be served from a stale state.
    Read {
        device: Uuid,
        stale: bool,
    },
    /// A disclosure, with the index of the operator who requests it.
    Disclose {
        operator: usize,
        request: DiscloseRequest,
    },
}

impl Workload {
    /// Starts the "final" phase in the history and reads everything from each server in
    /// `endpoints`, which must be all current servers. Call this after the clients have stopped and
    /// the faults are healed.
    ///
    /// # Errors
    /// Fails if a server does not answer, but only after everything else has been read. The
    /// servers' responses, including errors, go to the history.
    pub async fn final_pass(
        &self,
        endpoints: &[(u64, String)],
        pass: FinalPass,
    ) -> anyhow::Result<()> {
        let shared = &self.shared;
        let recorder = shared.caller.recorder();
        recorder.record(&Event::Phase { at: recorder.now(), name: "final".to_owned() });

        let plans = plan_tasks(shared, endpoints.len(), pass);
        let servers: Vec<_> = endpoints
            .iter()
            .zip(plans)
            .map(|((node, address), plan)| Arc::new(Server::new(*node, address, plan)))
            .collect();

        let mut workers = JoinSet::new();
        for server in &servers {
            for _ in 0..WORKERS {
                workers.spawn(run_worker(Arc::clone(shared), Arc::clone(server)));
            }
        }

        let mut outcome = Ok(());
        while let Some(join_result) = workers.join_next().await {
            let worker_result = join_result.context("a worker of the final pass").flatten();
            outcome = outcome.and(worker_result);
        }

        // Read the audit log last, after all responses have arrived, so that it must contain every
        // record.
        for server in &servers {
            let read_result = read_audit_chain(shared, server).await;
            outcome = outcome.and(read_result);
        }
        outcome
    }
}

/// Returns the tasks for each server. The searches come first, because a server that cannot
/// disclose keys may still list them.
fn plan_tasks(shared: &Shared, servers: usize, pass: FinalPass) -> Vec<Vec<Task>> {
    let mut rng = StdRng::seed_from_u64(shared.options.seed ^ 0xf1a1);
    let mut keys = shared.registry.keys();
    keys.shuffle(&mut rng);

    // Each operator appears once for every disclosure that is left of the quota.
    let mut operators = Vec::new();
    for (operator, charges) in shared.registry.charges().into_iter().enumerate() {
        let remaining = MAX_DISCLOSURES_PER_OPERATOR.saturating_sub(charges);
        operators.extend(std::iter::repeat_n(operator, remaining as usize));
    }
    operators.shuffle(&mut rng);

    let per_server =
        operators.len().checked_div(servers).unwrap_or(0).min(pass.disclosures).min(keys.len());

    let mut plans = Vec::new();
    for server in 0..servers {
        let mut plan = Vec::new();
        for volume in shared.registry.volumes() {
            plan.push(Task::Find(Find::Volume(volume)));
        }
        for agent in &shared.options.agents {
            plan.push(Task::Read { device: agent.device, stale: false });
            plan.push(Task::Read { device: agent.device, stale: true });
        }

        // Each server continues where the previous one ended in the shuffled keys, and wraps
        // around.
        let from = server.saturating_mul(per_server);
        for offset in 0..per_server {
            let key = (from + offset).checked_rem(keys.len()).and_then(|index| keys.get(index));
            let operator = operators.pop();
            if let (Some(key), Some(operator)) = (key, operator) {
                let request = exact_version_request(*key, super::registry::new_uuid(&mut rng));
                plan.push(Task::Disclose { operator, request });
            }
        }

        plans.push(plan);
    }

    plans
}

/// One server's connections and tasks in the final phase.
struct Server {
    node: u64,
    endpoints: Endpoints,
    /// One client per operator. All workers share its connection.
    clients: Mutex<BTreeMap<usize, Client>>,
    plan: Vec<Task>,
    next: AtomicUsize,
}

impl Server {
    fn new(node: u64, address: &str, plan: Vec<Task>) -> Self {
        Self {
            node,
            endpoints: Endpoints::new(vec![(node, address.to_owned())]),
            clients: Mutex::new(BTreeMap::new()),
            plan,
            next: AtomicUsize::new(0),
        }
    }

    fn open_client(&self, shared: &Shared, files: &IdentityFiles) -> anyhow::Result<Client> {
        let client = ClientConnection::new(shared.options.ca.clone(), files.clone(), Some(0), 0)
            .setup_client(&self.endpoints)?;
        Ok(client)
    }

    /// Takes the next task that no worker has started.
    fn take_task(&self) -> Option<&Task> {
        let index = self.next.fetch_add(1, Ordering::Relaxed);
        self.plan.get(index)
    }

    /// Returns an operator's client.
    fn client(&self, shared: &Shared, operator: usize) -> anyhow::Result<Client> {
        let mut clients = locked(&self.clients);
        if let Some(client) = clients.get(&operator) {
            return Ok(client.clone());
        }

        let operator_files =
            &shared.options.help_desk.get(operator).context("no such operator")?.files;
        let client = self.open_client(shared, operator_files)?;
        clients.insert(operator, client.clone());
        Ok(client)
    }
}

async fn run_worker(shared: Arc<Shared>, server: Arc<Server>) -> anyhow::Result<()> {
    let route = CallRoute { client: shared.new_client(), node: Some(server.node) };
    while let Some(task) = server.take_task() {
        let operator = match task {
            Task::Find(_) | Task::Read { .. } => 0,
            Task::Disclose { operator, .. } => *operator,
        };
        let client = server.client(&shared, operator)?;
        retry_until_definite(&server, || run_task(&shared, route, &client, *task)).await?;
    }

    Ok(())
}

async fn run_task(shared: &Shared, route: CallRoute, client: &Client, task: Task) -> Outcome {
    match task {
        Task::Find(query) => find(&shared.caller, route, client, Uuid::new_v4(), query).await,
        Task::Read { device, stale } => read_device(shared, route, client, device, stale).await,
        Task::Disclose { request, .. } => disclose(&shared.caller, route, client, request).await,
    }
}

/// Retries an operation until its outcome is known.
async fn retry_until_definite<F: Future<Output = Outcome>>(
    server: &Server,
    mut call: impl FnMut() -> F,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    loop {
        let Outcome::Unknown { message, .. } = call().await else { return Ok(()) };
        anyhow::ensure!(
            Instant::now() < deadline,
            "the final pass could not read node {}: {message}",
            server.node
        );
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn read_audit_chain(shared: &Shared, server: &Server) -> anyhow::Result<()> {
    let route = CallRoute { client: shared.new_client(), node: Some(server.node) };
    let client = server.open_client(shared, &shared.options.auditor.files)?;
    retry_until_definite(server, || read_head(&shared.caller, route, &client)).await?;
    retry_until_definite(server, || list(&shared.caller, route, &client)).await
}
