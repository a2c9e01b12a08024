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
use super::auditor::{head, list};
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
    Read(Uuid, bool),
    /// A disclosure, with the index of the operator who requests it.
    Disclose(usize, DiscloseRequest),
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

        let plans = plans(shared, endpoints.len(), pass);
        let servers = endpoints.iter().zip(plans);
        let servers: Vec<_> = servers
            .map(|((node, address), plan)| Arc::new(Server::new(*node, address, plan)))
            .collect();

        let mut workers = JoinSet::new();
        for server in &servers {
            for _ in 0..WORKERS {
                workers.spawn(work(Arc::clone(shared), Arc::clone(server)));
            }
        }

        let mut outcome = Ok(());
        while let Some(ended) = workers.join_next().await {
            outcome = outcome.and(ended.context("a worker of the final pass").flatten());
        }

        // Read the audit log last, after all responses have arrived, so that it must contain every
        // record.
        for server in &servers {
            outcome = outcome.and(chain(shared, server).await);
        }
        outcome
    }
}

/// Returns the tasks for each server. The searches come first, because a server that cannot
/// disclose keys may still list them.
fn plans(shared: &Shared, servers: usize, pass: FinalPass) -> Vec<Vec<Task>> {
    let mut rng = StdRng::seed_from_u64(shared.options.seed ^ 0xf1a1);
    let mut keys = shared.registry.keys();
    keys.shuffle(&mut rng);

    let charges = shared.registry.charges();
    let left = charges.iter().map(|used| MAX_DISCLOSURES_PER_OPERATOR.saturating_sub(*used));
    let mut operators: Vec<usize> = left
        .enumerate()
        .flat_map(|(operator, left)| {
            std::iter::repeat_n(operator, usize::try_from(left).unwrap_or(0))
        })
        .collect();
    operators.shuffle(&mut rng);

    let per_server = operators.len().checked_div(servers).unwrap_or(0);
    let per_server = per_server.min(pass.disclosures).min(keys.len());

    let mut plans = Vec::new();
    for server in 0..servers {
        let mut plan = Vec::new();
        for (device, volume) in shared.registry.volumes() {
            plan.push(Task::Find(Find::Volume(device, volume)));
        }
        for agent in &shared.options.agents {
            plan.push(Task::Read(agent.device, false));
            plan.push(Task::Read(agent.device, true));
        }

        let from = server.saturating_mul(per_server);
        for offset in 0..per_server {
            let key = (from + offset).checked_rem(keys.len()).and_then(|index| keys.get(index));
            if let (Some(key), Some(operator)) = (key, operators.pop()) {
                let request = exact_version_request(*key, super::registry::new_uuid(&mut rng));
                plan.push(Task::Disclose(operator, request));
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

    fn open(&self, shared: &Shared, files: &IdentityFiles) -> anyhow::Result<Client> {
        let mut connection =
            ClientConnection::new(shared.options.ca.clone(), files.clone(), Some(0), 0);
        Ok(connection.setup_client(&self.endpoints)?)
    }

    /// Returns an operator's client.
    fn client(&self, shared: &Shared, operator: usize) -> anyhow::Result<Client> {
        let mut clients = locked(&self.clients);
        if let Some(client) = clients.get(&operator) {
            return Ok(client.clone());
        }

        let operator_files =
            &shared.options.help_desk.get(operator).context("no such operator")?.files;
        let client = self.open(shared, operator_files)?;
        clients.insert(operator, client.clone());
        Ok(client)
    }
}

async fn work(shared: Arc<Shared>, server: Arc<Server>) -> anyhow::Result<()> {
    let route = CallRoute { client: shared.new_client(), node: Some(server.node) };
    while let Some(task) = server.plan.get(server.next.fetch_add(1, Ordering::Relaxed)) {
        let operator = match task {
            Task::Find(_) | Task::Read(..) => 0,
            Task::Disclose(operator, _) => *operator,
        };
        let client = server.client(&shared, operator)?;
        retry_until_definite(&server, || run_task(&shared, route, &client, *task)).await?;
    }

    Ok(())
}

async fn run_task(shared: &Shared, route: CallRoute, client: &Client, task: Task) -> Outcome {
    match task {
        Task::Find(query) => find(&shared.caller, route, client, Uuid::new_v4(), query).await,
        Task::Read(device, stale) => read_device(shared, route, client, device, stale).await,
        Task::Disclose(_, request) => disclose(&shared.caller, route, client, request).await,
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

async fn chain(shared: &Shared, server: &Server) -> anyhow::Result<()> {
    let route = CallRoute { client: shared.new_client(), node: Some(server.node) };
    let client = server.open(shared, &shared.options.auditor.files)?;
    retry_until_definite(server, || head(&shared.caller, route, &client)).await?;
    retry_until_definite(server, || list(&shared.caller, route, &client)).await
}
