//! From a running node to a serving process, and back down in order.

mod checkpoints;
mod enrolment;
mod people;
mod portal;
mod ports;
mod unsealing;

use std::collections::BTreeSet;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use holdfast_auth::oidc::Tokens;
use holdfast_core::clock::SharedClock;
use holdfast_core::domain::limits;
use holdfast_core::tls::ConnectionCounters;
use holdfast_proto::v1::escrow_service_server::SERVICE_NAME as ESCROW_SERVICE;
use holdfast_replication::raft::Node;
use prost_types::FileDescriptorSet;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tonic::service::Routes;
use tonic_health::server::HealthReporter;

use super::backups::Schedule;
use super::config::Config;
use super::credentials::Credentials;
use super::error::ServeError;
use super::readiness::Readiness;
use super::renewal::Renewal;
use super::{chores, expiry, health, http, metrics, renewal};
use crate::grpc::{RpcMetrics, TokenMetrics, method_names, public_descriptors};
use crate::portal::PortCounters;
use crate::service::{BackupService, Context, Deadlines, ReportService, Sealing};

pub(super) use checkpoints::Checkpoints;
pub use portal::{HttpLimits, serve_pages};

/// How often an idle connection is asked whether it is still there, and how long it may take to answer.
const KEEPALIVE: Duration = Duration::from_secs(20);
/// All headers of a request together, in bytes, where no access tokens come.
const HEADER_BYTES: u32 = 16 * 1024;
/// The same with room for an access token.
const TOKEN_HEADER_BYTES: u32 = 32 * 1024;
const _: () = assert!(TOKEN_HEADER_BYTES as usize == 2 * limits::ACCESS_TOKEN_BYTES);
/// How long refusals may take to be recorded at the end.
const LAST_REFUSALS: Duration = Duration::from_secs(2);
/// How long leadership may take to be handed on at the end.
const HAND_OVER: Duration = Duration::from_secs(2);

/// The ports, listening but not yet serving.
pub struct Listeners {
    /// For agents and operators.
    pub client: TcpListener,
    /// For the other nodes.
    pub peer: TcpListener,
    /// For monitoring.
    pub http: TcpListener,
    /// For devices that enrol, if they can.
    pub enrolment: Option<TcpListener>,
    /// For browsers, if there is a portal.
    pub portal: Option<TcpListener>,
    /// For users' browsers alone.
    pub self_service: Option<TcpListener>,
}

impl Listeners {
    /// Binds all of them, before anything is opened that would have to be closed again.
    ///
    /// # Errors
    /// Names the key of the address that can't be listened on.
    pub async fn bind(config: &Config) -> Result<Self, ServeError> {
        Ok(Self {
            client: listen("client_listen", config.client_listen).await?,
            peer: listen("peer_listen", config.peer_listen).await?,
            http: listen("http_listen", config.http_listen).await?,
            enrolment: listen_if("enrolment_listen", config.enrolment_listen).await?,
            portal: listen_if("portal_listen", config.portal_listen).await?,
            self_service: listen_if(
                "portal_self_service_listen",
                config.portal_self_service_listen,
            )
            .await?,
        })
    }
}

async fn listen_if(
    key: &'static str,
    address: Option<SocketAddr>,
) -> Result<Option<TcpListener>, ServeError> {
    match address {
        Some(address) => listen(key, address).await.map(Some),
        None => Ok(None),
    }
}

async fn listen(key: &'static str, address: SocketAddr) -> Result<TcpListener, ServeError> {
    TcpListener::bind(address).await.map_err(|source| {
        if source.kind() == std::io::ErrorKind::PermissionDenied
            && super::config::is_privileged(address)
        {
            ServeError::PrivilegedPort { key, address }
        } else {
            ServeError::Listen { key, address, source }
        }
    })
}

/// How a server ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// It was asked to stop, and everything is closed.
    Stopped,
    /// It can't go on, for this reason. Nothing was drained or closed: what is in memory can't be trusted.
    Failed(String),
}

/// A node with everything that serves around it.
pub struct Server {
    config: Config,
    node: Node,
    context: Arc<Context>,
    sealing: Arc<Sealing>,
    reports: Arc<ReportService>,
    credentials: Credentials,
    clock: SharedClock,
}

impl Server {
    /// Wires a node up.
    pub fn new(config: Config, node: Node, credentials: Credentials, clock: SharedClock) -> Self {
        let deadlines = Deadlines {
            propose: Duration::from_millis(config.raft.propose_ms),
            ..Deadlines::default()
        };
        let (cluster, id) = (config.cluster_id, config.node_id);
        let own = Arc::clone(&clock);
        let context = Context::new(node.clone(), own, cluster, id, deadlines)
            .with_records_per_device(config.limits.records_per_device)
            .with_help_desk_only(
                config.self_service.as_ref().map(|own| own.without.clone()).unwrap_or_default(),
            );
        let context = Arc::new(context);
        let key_file = config.auto_unseal_key_file.clone();
        let sealing = Sealing::new(cluster, key_file, config.data_dir.clone());
        let sealing = Arc::new(sealing.asking_peers(config.peer_unseal));
        let reports = Arc::new(ReportService::new(Arc::clone(&context)));
        Self { config, node, context, sealing, reports, credentials, clock }
    }

    /// Serves until `stop` is done or the node fails.
    ///
    /// # Errors
    /// If serving can't begin.
    pub async fn serve(
        self,
        listeners: Listeners,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<Outcome, ServeError> {
        let (stopping, stopped) = watch::channel(false);
        let (drained, drain) = watch::channel(false);
        let descriptors =
            public_descriptors().map_err(|error| ServeError::Descriptors(error.to_string()))?;
        let reporter = HealthReporter::new();
        let rpc = RpcMetrics::new(method_names(&descriptors));
        let [client_port, peer_port, enrolment_port] = <[Arc<ConnectionCounters>; 3]>::default();
        let [portal_port, self_service_port] = <[Arc<PortCounters>; 2]>::default();
        let readiness = Readiness {
            context: Arc::clone(&self.context),
            sealing: Arc::clone(&self.sealing),
            stopping: stopped,
        };

        let mut background = JoinSet::new();
        background.spawn(health::keep(
            reporter.clone(),
            readiness.clone(),
            service_names(&descriptors),
            drain.clone(),
        ));
        self.begin_chores(&mut background);
        let renewal = Arc::new(Renewal::new(&self.config, &self.credentials)?);
        background.spawn(self.renewals(&renewal));
        background.spawn(self.agent_cas(&renewal));
        background.spawn(expiry::watch(Arc::clone(&self.context), Arc::clone(&renewal)));
        let checkpoints = self.keep_checkpoints(&mut background, &renewal)?;
        let (tokens, token_metrics) = self.keep_tokens(&mut background)?;
        let sources = metrics::Sources {
            context: Arc::clone(&self.context),
            sealing: Arc::clone(&self.sealing),
            client_port: Arc::clone(&client_port),
            peer_port: Arc::clone(&peer_port),
            enrolment_port: Arc::clone(&enrolment_port),
            portal_ports: [Arc::clone(&portal_port), Arc::clone(&self_service_port)],
            renewal: Arc::clone(&renewal),
            checkpoints,
            backups: self.schedule_backups(&mut background, &renewal),
            tokens: tokens.clone(),
        };
        let registry = metrics::registry(sources, &rpc, &token_metrics);
        background.spawn(http::serve(listeners.http, http::Pages { registry, readiness }));
        let peer = self.peer_routes(&mut background);
        let peer = self.peer_server((listeners.peer, peer), peer_port, &renewal);
        background.spawn_on(peer, self.node.runtime());
        if let Some(listener) = listeners.enrolment {
            let port = self.enrolment_server(listener, enrolment_port, &renewal, rpc.clone());
            background.spawn(port);
        }
        let api = self.api(reporter, descriptors, &renewal)?;
        let callers = (rpc, tokens, token_metrics);
        let pages = [(listeners.portal, portal_port), (listeners.self_service, self_service_port)];
        let ports = (listeners.client, pages);
        let clients = self.callers(ports, (&renewal, client_port), callers, api, drain)?;
        self.announce();

        let mut failed = Box::pin(first_of(self.node.failed(), self.context.faulted()).fuse());
        tokio::select! {
            why = &mut failed => return Ok(Outcome::Failed(why)),
            () = stop => {}
        }
        let closing = self.close(stopping, drained, clients);
        tokio::select! {
            why = &mut failed => return Ok(Outcome::Failed(why)),
            () = closing => {}
        }
        // Whatever looks at the store now and then ends before the store does: it would take that for a fault.
        background.shutdown().await;
        self.node.shutdown().await;
        tracing::info!("stopped");
        Ok(Outcome::Stopped)
    }

    /// Begins to serve clients and browsers.
    fn callers(
        &self,
        (clients, browsers): (TcpListener, portal::Browsers),
        (renewal, counters): (&Renewal, Arc<ConnectionCounters>),
        (rpc, tokens, token_metrics): (RpcMetrics, Option<Arc<Tokens>>, TokenMetrics),
        api: Routes,
        drain: watch::Receiver<bool>,
    ) -> Result<JoinHandle<()>, ServeError> {
        let bearer = self.bearer(tokens.clone(), token_metrics);
        let (shared, known) = ((api.clone(), rpc.clone()), (bearer.clone(), tokens));
        let portal = self.portal_server(browsers, renewal, shared, known, drain.clone())?;
        let layers = (rpc, bearer);
        let clients = self.client_server((clients, renewal), counters, layers, api, drain);
        Ok(tokio::spawn(async move {
            tokio::join!(clients, portal);
        }))
    }

    /// Begins what is done now and then, whoever calls.
    fn begin_chores(&self, background: &mut JoinSet<()>) {
        let (context, sealing) = (&self.context, &self.sealing);
        background.spawn(chores::keep_unsealed(Arc::clone(context), Arc::clone(sealing)));
        background.spawn(chores::heed_seals(Arc::clone(context), Arc::clone(sealing)));
        background.spawn(chores::test_keys(Arc::clone(context), Arc::clone(sealing)));
        background.spawn(chores::record_refusals(Arc::clone(context)));
        background.spawn(chores::apply_due_changes(Arc::clone(context)));
        let reports = Arc::clone(&self.reports);
        background.spawn(chores::keep_reports(Arc::clone(context), reports));
        let authorities = Arc::clone(&self.credentials.authorities);
        background.spawn(chores::watch_denials(Arc::clone(context), authorities));
    }

    /// Begins to make backups, if they are configured.
    fn schedule_backups(
        &self,
        background: &mut JoinSet<()>,
        renewal: &Renewal,
    ) -> Option<Arc<Schedule>> {
        let config = self.config.backup.clone()?;
        let service = BackupService::new(Arc::clone(&self.context), renewal.signer());
        let schedule = Arc::new(Schedule::new(Arc::clone(&self.context), service, config));
        background.spawn(Arc::clone(&schedule).run());
        Some(schedule)
    }

    fn announce(&self) {
        tracing::info!(
            node_id = self.config.node_id.get(),
            cluster_id = %self.config.cluster_id,
            client = %self.config.client_listen,
            peer = %self.config.peer_listen,
            http = %self.config.http_listen,
            "serving"
        );
    }

    /// Down again: no new work, and nothing lost of what was begun. The files are closed after that.
    async fn close(
        &self,
        stopping: watch::Sender<bool>,
        drained: watch::Sender<bool>,
        mut clients: JoinHandle<()>,
    ) {
        tracing::info!("stopping: no new requests are accepted");
        stopping.send_replace(true);
        match tokio::time::timeout(LAST_REFUSALS, self.context.flush_refusals()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "recording the last refusals failed"),
            Err(_) => tracing::warn!("recording the last refusals timed out"),
        }
        if tokio::time::timeout(HAND_OVER, self.node.drain()).await.is_err() {
            tracing::warn!("transferring leadership timed out");
        }
        drained.send_replace(true);
        let drain = Duration::from_millis(self.config.limits.drain_ms);
        if tokio::time::timeout(drain, &mut clients).await.is_err() {
            tracing::warn!("aborting calls that are still running");
            clients.abort();
        }
    }

    /// Has the files of certificates read again when they change.
    fn renewals(&self, renewal: &Arc<Renewal>) -> impl Future<Output = ()> + Send + use<> {
        renewal::watch(
            Arc::clone(renewal),
            self.config.clone(),
            Arc::clone(&self.credentials.authorities),
            self.node.clone(),
        )
    }

    /// Has devices believed by the CAs that the cluster has made.
    fn agent_cas(&self, renewal: &Arc<Renewal>) -> impl Future<Output = ()> + Send + use<> {
        chores::watch_agent_cas(
            Arc::clone(&self.context),
            Arc::clone(renewal),
            self.config.clone(),
            Arc::clone(&self.credentials.authorities),
        )
    }
}

async fn first_of(
    one: impl Future<Output = String>,
    other: impl Future<Output = String>,
) -> String {
    tokio::select! {
        why = one => why,
        why = other => why,
    }
}

/// Names of the services of the API.
fn service_names(descriptors: &FileDescriptorSet) -> BTreeSet<String> {
    let methods = method_names(descriptors);
    let mut names: BTreeSet<String> = methods
        .iter()
        .filter_map(|method| method.split_once('/').map(|(service, _)| service.to_owned()))
        .collect();
    names.insert(ESCROW_SERVICE.to_owned());
    names
}
