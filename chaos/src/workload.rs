//! Seeded clients that imitate agents, the help desk, auditors and administrators, using only the
//! public API.
//!
//! A client's next operation is determined by the seed and by earlier responses; encryption uses
//! system randomness, as in production. A client runs one operation at a time. After an unknown
//! outcome it behaves like a real client: it usually repeats the request byte for byte, and
//! sometimes continues without learning the outcome.

mod agent;
mod auditor;
mod calls;
mod connection;
mod final_pass;
mod help_desk;
mod life_cycle;
mod network_unlock;
mod options;
mod portal;
mod probe;
mod registry;
mod request;
mod shared;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use holdfast_client::Client;
use holdfast_core::domain::{DisclosurePolicy, Role, limits};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;
use tokio::time::Instant;

pub use final_pass::FinalPass;
pub use options::{Agent, Operator, WorkloadOptions};
pub use portal::Portals;

use calls::Caller;
use connection::{ClientConnection, Endpoints};
use registry::Registry;
use shared::Shared;

/// A running workload.
#[derive(Debug)]
pub struct Workload {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
}

/// Grants the roles, fetches the escrow key and starts the clients.
pub async fn start(options: WorkloadOptions) -> anyhow::Result<Workload> {
    anyhow::ensure!(!options.agents.is_empty(), "a workload needs an agent");
    anyhow::ensure!(!options.help_desk.is_empty(), "a workload needs a help desk");
    anyhow::ensure!(!options.endpoints.is_empty(), "a workload needs a server");

    let endpoints = Endpoints::new(options.endpoints.clone());
    let files = options.administrator.files.clone();
    let admin =
        ClientConnection::new(options.ca.clone(), files, None, 0).setup_client(&endpoints)?;

    let machines = network_unlock::set_up(&admin, &options, &endpoints)
        .await
        .context("setting up network unlock")?;
    grant_roles(&admin, &options).await?;

    let files = options.second_administrator.files.clone();
    let second =
        ClientConnection::new(options.ca.clone(), files, None, 0).setup_client(&endpoints)?;
    enter_two_person_mode(&admin, &second).await.context("switching to two-person mode")?;

    let agent = options.agents.first().context("a workload needs an agent")?;
    let escrow_key = ClientConnection::new(options.ca.clone(), agent.files.clone(), None, 0)
        .setup_client(&endpoints)?
        .escrow_key()
        .await
        .context("the escrow key")?;

    let devices = options.agents.iter().chain(&options.life_cycle_agents).map(|agent| agent.device);
    let shared = Arc::new(Shared {
        caller: Caller::new(Arc::clone(&options.recorder)),
        endpoints,
        registry: Registry::new(devices, options.help_desk.len()),
        escrow_key,
        stop: AtomicBool::new(false),
        clients: AtomicU64::new(1),
        began: Instant::now(),
        options,
    });

    let mut tasks = JoinSet::new();
    for index in 0..usize::try_from(shared.options.clients.max(3))? {
        tasks.spawn(run_client(Arc::clone(&shared), index));
    }
    tasks.spawn(life_cycle::run(Arc::clone(&shared)));
    tasks.spawn(network_unlock::run(Arc::clone(&shared), machines));

    Ok(Workload { shared, tasks })
}

/// Switches the cluster to two-person mode, so that proposals and their approvals are exposed to
/// the faults.
async fn enter_two_person_mode(admin: &Client, second: &Client) -> anyhow::Result<()> {
    match admin.set_mode(holdfast_core::domain::Mode::TwoPerson).await {
        Err(error) if error.is_pending() => {
            let proposal = second.pending_changes().await?.pop().context("no proposal")?;
            second.approve_change(proposal.change_id).await?;
        }
        result => result?,
    }
    Ok(())
}

async fn grant_roles(admin: &Client, options: &WorkloadOptions) -> anyhow::Result<()> {
    for operator in &options.help_desk {
        let name = &operator.name;
        admin.grant(name, Role::HelpDesk).await.with_context(|| format!("granting {name}"))?;
    }

    // Raise the cluster's hourly disclosure limit to the maximum, because the operators together
    // disclose more keys than the default policy allows.
    let status = admin.disclosure_status().await.context("reading the disclosure policy")?;
    let mut parts = DisclosurePolicy::default().parts();
    parts.cluster_hour = limits::MAX_CLUSTER_PER_HOUR;
    let policy = DisclosurePolicy::new(parts)?;
    admin
        .set_disclosure_policy(status.revision, &policy)
        .await
        .context("setting the disclosure policy")?;

    let name = &options.second_administrator.name;
    admin.grant(name, Role::Administrator).await.with_context(|| format!("granting {name}"))?;
    let name = &options.auditor.name;
    admin.grant(name, Role::Auditor).await.with_context(|| format!("granting {name}"))?;
    Ok(())
}

impl Workload {
    /// Updates the clients' server addresses after a replacement.
    pub fn set_endpoints(&self, endpoints: Vec<(u64, String)>) {
        self.shared.endpoints.set(endpoints);
    }

    /// Stops the clients and waits for their current operations to complete.
    ///
    /// # Errors
    /// Fails if a client panicked, which leaves the history incomplete.
    pub async fn stop(&mut self) -> anyhow::Result<()> {
        self.shared.stop.store(true, Ordering::Relaxed);

        let mut outcome = Ok(());
        while let Some(client_result) = self.tasks.join_next().await {
            outcome = outcome.and(client_result);
        }
        outcome.context("a client of the workload")
    }
}

/// The role that a client plays.
enum ClientRole {
    Agent(Box<agent::AgentClient>),
    HelpDesk(Box<help_desk::HelpDeskClient>),
    Auditor(Box<auditor::AuditorClient>),
}

async fn run_client(shared: Arc<Shared>, index: usize) {
    let seed = shared.options.seed;
    let mut rng =
        StdRng::seed_from_u64(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(index as u64));
    let id = shared.new_client();

    // Every second client is pinned to one server.
    let bound = index.is_multiple_of(2).then_some(index / 2);

    // A third of the clients are help desks, client 2 is the only auditor, and the others are
    // agents.
    let mut role = match index % 6 {
        1 | 4 => ClientRole::HelpDesk(Box::new(help_desk::HelpDeskClient::new(
            &shared, id, index, bound,
        ))),
        2 if index == 2 => {
            ClientRole::Auditor(Box::new(auditor::AuditorClient::new(&shared, id, bound)))
        }
        _ => ClientRole::Agent(Box::new(agent::AgentClient::new(&shared, id, index, bound))),
    };

    let clients = f64::from(shared.options.clients.max(3));
    let pause = clients / f64::from(shared.options.rate.max(1));
    let mut next = Instant::now();

    while !shared.stopped() {
        tokio::time::sleep_until(next).await;
        let is_known = match &mut role {
            ClientRole::Agent(agent) => agent.step(&shared, &mut rng).await,
            ClientRole::HelpDesk(help_desk) => help_desk.step(&shared, &mut rng).await,
            ClientRole::Auditor(auditor) => auditor.step(&shared, &mut rng).await,
        };

        let jitter = rng.random_range(0.5..1.5);
        // After an unknown outcome, back off briefly, as real users and machines do.
        let backoff = if is_known { 0.0 } else { rng.random_range(0.05..0.25) };
        let earliest = Instant::now() + Duration::from_secs_f64(backoff);
        next = earliest.max(next + Duration::from_secs_f64(pause * jitter));
        // Never schedule an operation in the past, so that a delayed client does not catch up in a
        // burst.
        next = next.max(Instant::now());
    }
}
