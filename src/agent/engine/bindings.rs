//! Executes the steps of [`crate::volume::binding`] at the end of a round, so that no key and no
//! report waits for clevis. The orders in the response to a report are used for one pass only.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use holdfast_client::{ClientError, with_causes};
use holdfast_core::backoff::Backoff;
use holdfast_core::crypto::tang::token::TokenUrls;
use holdfast_core::domain::{BindingId, BindingStatus, VolumeFailure, VolumeId, VolumeKind};
use holdfast_core::net;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::Agent;
use crate::reconciler::{ReconcileError, VolumeReport};
use crate::status::{BindingSummary, Component};
use crate::unlock_changes::Author;
use crate::volume::binding::{BindingGoal, BindingStep, ListedBinding, UnlockOrders, next_step};
use crate::volume::{
    Change, ProtectorType, UnlockSecret, Volume, VolumeProvider as _, VolumeState,
};
use crate::{VolumeError, platform};

/// Time after which a pass starts no further step that may run clevis, because prompts and control
/// requests wait for the round.
const PASS_TIME_LIMIT: Duration = Duration::from_secs(60);
/// Maximum number of steps for one volume in a pass. A replacement needs four.
const MAX_STEPS: usize = 16;
/// The backoff after a failed test, and that of the additional reports after a failed pass.
const RETRY_BACKOFF: Backoff =
    Backoff::new(Duration::from_secs(600), Duration::from_secs(6 * 3600));
/// Timeout for connecting to a server's port for network unlock.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The reason why a volume does not have the binding that it should have.
#[derive(Debug, thiserror::Error)]
enum BindingError {
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    Reconcile(#[from] ReconcileError),
    #[error("{}", with_causes(.0))]
    Call(#[from] ClientError),
    #[error("the binding has failed its test: {0}")]
    Test(String),
    #[error("the binding is not finished: a later round continues")]
    Postponed,
}

/// The state of network unlock between rounds. Its loss only changes when the next test runs.
#[derive(Default)]
pub(super) struct BindingMemory {
    /// The orders at the end of the last pass. No step relies on them.
    last_orders: Option<UnlockOrders>,
    /// The time of each binding's next test, and the backoff for its failures.
    tests: BTreeMap<BindingId, (Instant, Backoff)>,
    /// When a failed pass is repeated, and the backoff for further failures.
    retry: Option<(Instant, Backoff)>,
    /// True if the next pass tests every binding.
    pub(super) tests_all: bool,
    /// The secret that `protect` has supplied for the next round. Without an admin key, the agent
    /// may have no other.
    pub(super) supplied: Option<(PathBuf, UnlockSecret)>,
}

impl BindingMemory {
    pub(super) const fn has_failed(&self) -> bool {
        self.retry.is_some()
    }

    /// Returns true if the round must send a report, to get the orders for a retry.
    pub(super) fn needs_report(&self) -> bool {
        self.retry.as_ref().is_some_and(|(at, _)| *at <= Instant::now())
    }

    /// Makes the next pass repeat the failed tests.
    pub(super) fn end_backoff(&mut self) {
        self.tests.retain(|_, (_, backoff)| backoff.failures() == 0);
    }
}

/// The inputs of one pass over all volumes.
struct Pass {
    orders: UnlockOrders,
    supplied: Option<(PathBuf, UnlockSecret)>,
    stop_at: Instant,
}

impl Pass {
    fn check_time(&self) -> Result<(), BindingError> {
        if Instant::now() < self.stop_at { Ok(()) } else { Err(BindingError::Postponed) }
    }
}

/// Returns the addresses of each server, and adds the failed lookups to `problems`.
async fn resolve_servers(addresses: &[String], problems: &mut Vec<String>) -> Vec<Vec<SocketAddr>> {
    if addresses.is_empty() {
        problems.push("no server has published its address yet".to_owned());
    }
    let mut servers = Vec::new();
    for address in addresses {
        let resolve = async {
            let port = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
            let port = port.ok_or_else(|| "it has no port".to_owned())?;
            let found = net::resolve(net::host_of(address)).await.map_err(|it| it.to_string())?;
            Ok::<_, String>(found.iter().map(|one| SocketAddr::new(one.ip(), port)).collect())
        };
        servers.push(resolve.await.unwrap_or_else(|why| {
            problems.push(format!("{address:?} can't be resolved: {why}"));
            Vec::new()
        }));
    }
    servers
}

/// Describes the servers of a binding that accept no connection; empty if there are none. The test
/// with clevis passes as long as one server answers.
async fn unreachable_servers(volume: &Volume, id: BindingId) -> String {
    let urls =
        volume.bindings().into_iter().find(|one| one.id == id).and_then(|it| it.urls.clone());
    let mut failed = Vec::new();
    for server in urls.map(|urls| urls.servers).unwrap_or_default() {
        if !matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect(server)).await, Ok(Ok(_))) {
            failed.push(format!("the machine cannot reach {server}"));
        }
    }
    failed.join("; ")
}

/// Returns true if the header has been read, accepts changes, and has a slot besides its bindings
/// and the admin key, which may be stored on the volume itself.
fn is_changeable(volume: &Volume) -> bool {
    matches!(volume.state, VolumeState::Protected | VolumeState::Locked)
        && !volume.is_managed_by_snapd()
        && volume.protectors.iter().any(|one| {
            one.slot.is_some() && one.binding().is_none() && one.kind != ProtectorType::AdminKey
        })
}

impl Agent {
    /// Returns the volumes for a report, in which a binding counts as a foreign one unless marking
    /// this device as lost revokes it. Until the first orders arrive, the token's URLs decide.
    pub(super) fn with_foreign_bindings(&self, found: &[Volume]) -> Vec<Volume> {
        let (mut volumes, orders) = (found.to_vec(), self.bindings.last_orders.as_ref());
        for protector in volumes.iter_mut().flat_map(|volume| &mut volume.protectors) {
            if let Some(binding) = protector.binding()
                && let Some(urls) = &binding.urls
                && (urls.device != self.profile.device.id
                    || orders.is_some_and(|it| it.bindings.iter().all(|one| one.id != binding.id)))
            {
                protector.kind = ProtectorType::Network;
            }
        }
        volumes
    }

    /// Reconciles the bindings of all volumes, if this round has received orders.
    pub(super) async fn reconcile_bindings(
        &mut self,
        done: Option<&(Vec<VolumeReport>, Vec<Volume>)>,
    ) {
        let (orders, supplied) = (self.link.take_unlock_orders(), self.bindings.supplied.take());
        if !platform::Provider::HAS_NETWORK_UNLOCK {
            return;
        }
        let orders = orders.filter(|orders| orders.device == self.profile.device.id);
        let (Some(orders), Some((reports, found))) = (orders, done) else {
            if self.bindings.needs_report() {
                self.schedule_retry();
            }
            return;
        };
        let mut pass = Pass { orders, supplied, stop_at: Instant::now() + PASS_TIME_LIMIT };
        let problems = self.run_pass(&mut pass, reports, found).await;
        let problems = problems.unwrap_or_else(|error| vec![error.to_string()]);
        if problems.is_empty() {
            self.bindings.retry = None;
        } else {
            self.schedule_retry();
        }
        self.fault(Component::NetworkUnlock, (!problems.is_empty()).then(|| problems.join("; ")));
        let summary = |one: &ListedBinding| {
            let path = found.iter().find(|volume| volume.id == Some(one.volume))?.path.clone();
            let (binding_id, cause) =
                (one.id.to_string(), one.cause.replace(char::is_control, " "));
            Some(BindingSummary { path, binding_id, status: one.status, cause })
        };
        self.status.lock().network_unlock =
            pass.orders.bindings.iter().filter_map(summary).collect();
        self.bindings.tests.retain(|id, _| pass.orders.bindings.iter().any(|one| one.id == *id));
        (self.bindings.last_orders, self.bindings.tests_all) = (Some(pass.orders), false);
    }

    fn schedule_retry(&mut self) {
        let (at, backoff) = self.bindings.retry.get_or_insert((Instant::now(), RETRY_BACKOFF));
        *at = Instant::now() + backoff.next_delay();
    }

    /// Takes all possible steps, and returns the description of each problem.
    async fn run_pass(
        &mut self,
        pass: &mut Pass,
        reports: &[VolumeReport],
        found: &[Volume],
    ) -> Result<Vec<String>, VolumeError> {
        let (mut problems, mut servers) = (Vec::new(), None);
        if self.config.network_unlock && pass.orders.allowed {
            if self.finder.hosts_server().await? {
                problems.push("this host is a Holdfast server, which must boot without the cluster: remove network_unlock from the agent's configuration".to_owned());
            } else {
                servers = Some(resolve_servers(&pass.orders.addresses, &mut problems).await);
            }
        }
        for volume in found.iter().filter(|volume| is_changeable(volume)) {
            let Some(id) = volume.id else { continue };
            let report = reports.iter().find(|report| report.volume_id == Some(id));
            let is_built_in = volume.kind != VolumeKind::RemovableData;
            let goal = match &servers {
                None => BindingGoal::Unbound,
                Some(servers) if is_built_in && report.is_some_and(|it| it.protected) => {
                    BindingGoal::Bound(servers)
                }
                Some(_) => BindingGoal::Bound(&[]),
            };
            let present = volume.bindings();
            let mut urls = present.iter().filter_map(|one| one.urls.as_ref());
            let is_own = report.is_some()
                || pass.orders.of_volume(id).next().is_some()
                || urls.any(|it| it.device == pass.orders.device) && !volume.is_foreign;
            if is_own
                && next_step(id, &present, &pass.orders, goal).is_some()
                && let Err(error) = self.take_binding_steps(pass, (volume, id), goal).await
            {
                problems.push(format!("{}: {error}", volume.path.display()));
            }
        }
        Ok(problems)
    }

    async fn take_binding_steps(
        &mut self,
        pass: &mut Pass,
        (found, id): (&Volume, VolumeId),
        goal: BindingGoal<'_>,
    ) -> Result<(), BindingError> {
        let (path, mut is_assessed) = (&found.path, false);
        for _ in 0..MAX_STEPS {
            let volume = self.finder.inspect(path).await?;
            if volume.id != Some(id) || !is_changeable(&volume) {
                break;
            }
            if self.reconciler.other_owner(&volume).is_some() {
                return Ok(());
            }
            match next_step(id, &volume.bindings(), &pass.orders, goal) {
                Some(BindingStep::Revoke(binding)) => {
                    self.report_binding(pass, binding, BindingStatus::Removed, "").await?;
                }
                Some(BindingStep::Remove(binding)) => {
                    self.reconciler
                        .begin_unlock_change(&volume, Change::RemoveBinding, Author::Agent)
                        .await?;
                    let removed = self.finder.remove_binding(path, binding).await;
                    self.reconciler.finish_unlock_change(path).await;
                    removed?;
                    tracing::info!(path = %path.display(), %binding, "removed a binding for network unlock");
                }
                Some(BindingStep::Create(servers)) => {
                    self.create_binding(pass, (&volume, id), servers).await?;
                }
                Some(BindingStep::Assess(listed)) if !is_assessed => {
                    self.assess_binding(pass, &volume, &listed).await?;
                    is_assessed = true;
                }
                Some(BindingStep::Assess(_)) | None => return Ok(()),
            }
        }
        Err(BindingError::Postponed)
    }

    /// Creates a binding, after checking everything that could keep it from being added.
    async fn create_binding(
        &mut self,
        pass: &mut Pass,
        (volume, id): (&Volume, VolumeId),
        servers: BTreeSet<SocketAddr>,
    ) -> Result<(), BindingError> {
        pass.check_time()?;
        let (path, device) = (&volume.path, pass.orders.device);
        self.finder.check_binding_capacity(path).await?;
        let supplied = pass.supplied.take_if(|(of, _)| of == path);
        let unlock = match (self.reconciler.unlock_secret(volume, id).await, supplied) {
            (Ok(secret), _) => secret,
            (Err(_), Some((_, secret))) => {
                self.finder.test_secret(path, &secret).await.map(|()| secret)?
            }
            (Err(error), None) => self.finder.find_local_secret(path).await?.ok_or(error)?,
        };
        let key = self.link.create_binding(device, id).await?;
        pass.orders.record_creation(id, key.thumbprint());
        // What another program has changed during the call must not be attributed to the agent.
        let current = self.finder.inspect(path).await?;
        self.reconciler.begin_unlock_change(&current, Change::AddBinding, Author::Agent).await?;
        let added =
            self.finder.add_binding(path, &unlock, &key, &TokenUrls { device, servers }).await;
        self.reconciler.finish_unlock_change(path).await;
        added?;
        tracing::info!(path = %path.display(), binding = %key.thumbprint(), "added a binding for network unlock");
        Ok(())
    }

    /// Tests a binding if that is due, examines the boot, and reports a changed result.
    async fn assess_binding(
        &mut self,
        pass: &mut Pass,
        volume: &Volume,
        listed: &ListedBinding,
    ) -> Result<(), BindingError> {
        let interval = Duration::from_secs(self.config.keys.verify_interval_s);
        let mut failure = (!listed.status.is_tested()).then(|| listed.cause.clone());
        // A start of the agent repeats no passed test, because each test causes an audit record.
        let first = Instant::now() + if failure.is_none() { interval } else { Duration::ZERO };
        let known = self.bindings.tests.get(&listed.id).cloned();
        // The servers have another result than the last one after a restore or a lost response.
        let known = known.filter(|(_, backoff)| (backoff.failures() > 0) == failure.is_some());
        let (mut due, mut backoff) = known.unwrap_or((first, RETRY_BACKOFF));
        let is_due = self.bindings.tests_all || due <= Instant::now();
        if is_due {
            pass.check_time()?;
            let tested = self.finder.test_binding(&volume.path, listed.id).await;
            failure = tested.err().map(|error| error.to_string());
            if failure.is_none() {
                backoff.reset();
            }
            due = Instant::now() + if failure.is_none() { interval } else { backoff.next_delay() };
        }
        let (status, cause) = match failure {
            Some(cause) => (BindingStatus::Untested, cause),
            None => match self.finder.boot_blocker(volume).await {
                Ok(None) if is_due || !listed.cause.is_empty() => {
                    (BindingStatus::Ready, unreachable_servers(volume, listed.id).await)
                }
                Ok(None) => (BindingStatus::Ready, String::new()),
                Ok(Some(cause)) => (BindingStatus::NotAtBoot, cause.to_owned()),
                Err(error) => {
                    (BindingStatus::NotAtBoot, format!("the boot can't be examined: {error}"))
                }
            },
        };
        // The servers store this form, and any other would differ from their orders in each round.
        let cause = VolumeFailure::lossy(0, &cause).text.to_string();
        if (status, &cause) != (listed.status, &listed.cause) {
            self.report_binding(pass, listed.id, status, &cause).await?;
        }
        self.bindings.tests.insert(listed.id, (due, backoff));
        if status.is_tested() { Ok(()) } else { Err(BindingError::Test(cause)) }
    }

    async fn report_binding(
        &self,
        pass: &mut Pass,
        binding: BindingId,
        status: BindingStatus,
        cause: &str,
    ) -> Result<(), ClientError> {
        self.link.report_binding(pass.orders.device, binding, status, cause).await?;
        pass.orders.record_status(binding, status, cause);
        tracing::info!(%binding, %status, cause, "reported the status of a binding for network unlock");
        Ok(())
    }
}
