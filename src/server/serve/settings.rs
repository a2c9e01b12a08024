//! Applies the replicated settings: starts the tasks of each group, and restarts them when
//! the group changes.
//!
//! A group that cannot be applied is switched off on this server, reported and retried. It never
//! affects another group, the API for certificates, or the start of the server.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use holdfast_client::evidence::Checkpoint;
use holdfast_core::bulkhead::Bulkhead;
use holdfast_core::domain::{NetworkUnlockScope, SettingEdit, SettingGroup, Settings};
use holdfast_core::faults::{FaultKind, FaultReporter};
use holdfast_core::settings::ConfigError;
use holdfast_portal::{PasswordLogin, Provider};
use holdfast_service::{BackupService, SettingSecrets};
use holdfast_state::{StateMeta, StoreError, query};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Server;
use super::portal::{PortalLogins, PortalPages};
use super::secrets::SecretStore;
use crate::background_tasks::StatePoller;
use crate::backups::BackupScheduler;
use crate::checkpoints::{CheckpointFileError, run_file_access};
use crate::config::backup::BackupConfig;
use crate::config::feeds::{RecordsFile, SyslogConfig, WebhookConfig};
use crate::config::mail::MailConfig;
use crate::config::{LoginConfig, PortalCertificate, PortalConfig, ReservedPaths, SettingsReader};
use crate::forwarder::{ForwardTransport, Forwarder};
use crate::mailer::Mailer;
use crate::network_unlock::{UnlockEndpoint, UnlockLimits, UnlockPort};
use crate::running::RunningServices;
use crate::syslog::{Spool, SpoolLock, SyslogClient, SyslogOrigin, SyslogSender};
use crate::tls_reload::TlsReloader;
use crate::webhook::Webhook;

/// Minimum interval between polls of the settings' revision.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between attempts to apply a group that has a problem.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a check of a file or a directory may delay the other groups.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the opening of the spool may delay the other groups. It continues afterwards.
const SPOOL_OPEN_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of threads that wait for the records file. The spool has a separate limit of the
/// same size. While a file system hangs, each change of the setting leaves up to two threads
/// blocked.
const MAX_FILE_THREADS: usize = 8;

/// An attempt to open the spool, which also returns its newest checkpoint.
type SpoolOpening = BoxFuture<'static, Result<(Spool, Option<Checkpoint>), CheckpointFileError>>;

/// Something on this host that a started group needs, and that may become available later.
#[derive(Clone)]
enum Prerequisite {
    WritableFile(RecordsFile),
    Spool(Arc<SyslogClient>, Arc<FaultReporter>),
    /// A problem that only a restart with another configuration file solves.
    Missing(&'static str),
}

/// The values with which a group's tasks are started.
#[derive(Default, PartialEq)]
struct UnitInput {
    settings: Vec<SettingEdit>,
    secrets: SettingSecrets,
}

/// One group's tasks, and the values with which they were started.
#[derive(Default)]
struct Unit {
    input: UnitInput,
    tasks: JoinSet<()>,
    /// The announcements of changes to the former destinations of the group.
    announcements: JoinSet<()>,
    /// The prerequisite that has not been met yet.
    unmet: Option<Prerequisite>,
    problem: Option<String>,
}

/// The open spool and the task that fills it.
struct OpenSpool {
    spool: Arc<Spool>,
    _lock: Option<SpoolLock>,
    tasks: JoinSet<()>,
}

/// The task that keeps this server's services in line with the replicated settings.
pub(super) struct SettingsApplier<'a> {
    server: &'a Server,
    renewal: Arc<TlsReloader>,
    running: Arc<RunningServices>,
    pages: PortalPages,
    logins: PortalLogins,
    portal: PortalConfig,
    secrets: SecretStore,
    settings: Settings,
    /// The revision of `settings`; `None` before they were first read.
    revision: Option<u64>,
    /// The sequence number of the newest audit record just before the settings were last read.
    audit_head: u64,
    units: BTreeMap<SettingGroup, Unit>,
    /// The spool and the task that fills it. Once opened, both stay when the syslog server is
    /// changed. A change could otherwise skip the comparison of the audit log with the spool's
    /// checkpoint.
    spool: Option<OpenSpool>,
    /// The attempt to open the spool that has not finished yet.
    spool_opening: Option<SpoolOpening>,
    spool_threads: Bulkhead,
    records_threads: Bulkhead,
    /// The port for network unlock. It stays open when the permitted groups or networks change, so
    /// that a change does not abort held requests.
    unlock_port: Option<UnlockPort>,
    retry_at: Instant,
}

impl<'a> SettingsApplier<'a> {
    pub(super) fn new(
        server: &'a Server,
        renewal: Arc<TlsReloader>,
        running: Arc<RunningServices>,
        pages: PortalPages,
    ) -> Self {
        let secrets =
            SecretStore::load(&server.context, &server.config.data_dir, renewal.identity());
        Self {
            server,
            renewal,
            running,
            pages,
            logins: PortalLogins::default(),
            portal: PortalConfig::default(),
            secrets,
            settings: Settings::default(),
            revision: None,
            audit_head: 0,
            units: BTreeMap::new(),
            spool: None,
            spool_opening: None,
            spool_threads: Bulkhead::new("syslog-spool", MAX_FILE_THREADS),
            records_threads: Bulkhead::new("records-file", MAX_FILE_THREADS),
            unlock_port: None,
            retry_at: Instant::now(),
        }
    }

    /// Applies each change of the settings. Never returns.
    pub(super) async fn run(&mut self) {
        let mut poller = StatePoller::new(&self.server.context, POLL_INTERVAL);
        loop {
            poller.next().await;
            self.apply().await;
        }
    }

    /// Applies the settings once. Gives up if `stop` completes while the work waits for a file
    /// system.
    pub(super) async fn apply_unless(&mut self, stop: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = self.apply() => {}
            () = stop => {}
        }
    }

    /// Applies the settings in the local state. A fault of the state store stops the server.
    async fn apply(&mut self) {
        let is_first = self.revision.is_none();
        let sequences = match self.read_settings() {
            Ok(sequences) => sequences,
            Err(fault) => return self.server.context.report_fault(&fault),
        };
        self.secrets.refresh(&self.settings, &self.server.sealing);

        let is_retry = Instant::now() >= self.retry_at;
        let mut are_pages_outdated = is_first;
        let mut is_announcing = false;
        for group in SettingGroup::ALL {
            let mut unit = self.units.remove(&group).unwrap_or_default();
            let input = UnitInput {
                settings: self.settings.group(group),
                secrets: self.secrets.of_group(&self.settings, group),
            };
            let is_changed = input != unit.input;

            if is_changed {
                unit.tasks.shutdown().await;

                // If a forwarding destination's settings have changed, announce the change to the
                // former destination.
                let old = self.running.forwarders.lock().remove(&group);
                if input.settings != unit.input.settings
                    && let Some(old) = old
                {
                    let tls = Arc::clone(&self.renewal);
                    old.announce(group, sequences.clone(), tls, &mut unit.announcements);
                }

                unit.input = input;
                (unit.unmet, unit.problem) = match self.start(group, &mut unit) {
                    Ok(prerequisite) => (prerequisite, None),
                    Err(error) => (None, Some(error.to_string())),
                };
                if matches!(group, SettingGroup::Login | SettingGroup::Portal) {
                    are_pages_outdated = true;
                }
            }

            if (is_changed || is_retry)
                && let Some(unmet) = unit.unmet.clone()
            {
                unit.problem = self.meet_prerequisite(unmet, &mut unit.tasks).await.err();
                if unit.problem.is_none() {
                    unit.unmet = None;
                }
            }

            if group == SettingGroup::NetworkUnlock
                && (is_changed || is_retry || self.unlock_port.is_some())
            {
                let outcome = self.apply_network_unlock().await;
                is_announcing = outcome == Ok(false);
                unit.problem = outcome.err();
            }

            self.report_problem(group, unit.problem.as_ref());
            self.units.insert(group, unit);
        }

        if are_pages_outdated {
            self.pages.publish(self.server, &self.portal, &self.logins);
        }
        if is_retry {
            self.retry_at = Instant::now() + RETRY_INTERVAL;
        }

        // Store the secrets before the revision is reported as applied, so that a reported revision
        // still works after a restart.
        self.secrets.store(&self.server.context, self.renewal.identity()).await;

        // Do not report the revision until the test write to the backup location has finished.
        // `settings set` shows the result of that write as soon as the revision is reported.
        if let Some(backups) = self.running.backups.lock().as_ref()
            && !backups.is_tested()
        {
            return;
        }
        // Do not report the revision while the address for network unlock is first being published.
        // An agent that binds right after `settings set` must get the addresses of all servers.
        if is_announcing {
            return;
        }

        let problems: Vec<_> = self.running.problems.lock().values().cloned().collect();
        let revision = self.revision.unwrap_or_default();
        self.server.node.set_settings_status(revision, problems.join("; "));
    }

    /// Stops all tasks, so that none reads the state store after it is closed.
    pub(super) async fn shutdown(mut self) {
        self.close_unlock_port().await;

        let spool = self.spool.iter_mut().map(|open| &mut open.tasks);
        let task_sets: Vec<_> = self
            .units
            .values_mut()
            .flat_map(|unit| [&mut unit.tasks, &mut unit.announcements])
            .chain(spool)
            .collect();
        for tasks in task_sets {
            tasks.shutdown().await;
        }
    }

    /// Reads the settings. Returns a range of audit sequence numbers that includes the records of
    /// all changes of the settings since the previous call.
    fn read_settings(&mut self) -> Result<RangeInclusive<u64>, StoreError> {
        let view = self.server.node.state_store();
        let read_audit_head = || StateMeta::load(view).map(|meta| meta.audit.sequence);
        let previous_head = std::mem::replace(&mut self.audit_head, read_audit_head()?);
        let first = previous_head.saturating_add(1);

        // Read the revision before the settings, so that the settings are at least as new as the
        // revision.
        let revision = Some(query::settings_revision(view)?);
        if revision != self.revision {
            self.settings = query::settings(view, &SettingGroup::ALL)?;
            self.revision = revision;
        }

        Ok(first..=read_audit_head()?)
    }

    /// Logs a group's problem and its end, and records it for the status and the metrics.
    fn report_problem(&self, group: SettingGroup, problem: Option<&String>) {
        let mut problems = self.running.problems.lock();
        match problem {
            Some(error) if problems.get(&group) != Some(error) => {
                tracing::error!(
                    group = group.as_str(),
                    error,
                    event = "settings.not_applied",
                    "this server can't apply a group of the cluster's settings; retrying"
                );
                problems.insert(group, error.clone());
            }
            Some(_) => {}
            None => {
                let had_problem = problems.remove(&group).is_some();
                if had_problem {
                    tracing::info!(group = group.as_str(), "a group of settings is applied again");
                }
            }
        }
    }

    /// Switches a group off, and starts it with its new values unless they are invalid or empty.
    fn start(
        &mut self,
        group: SettingGroup,
        unit: &mut Unit,
    ) -> Result<Option<Prerequisite>, ConfigError> {
        let settings = Settings::default().with(&unit.input.settings);
        let tasks = &mut unit.tasks;
        let reader = SettingsReader { settings: &settings, secrets: &unit.input.secrets };

        let (transport, prerequisite) = match group {
            // The state machine applies these groups.
            SettingGroup::Device | SettingGroup::Retention | SettingGroup::User => return Ok(None),
            SettingGroup::RecordsFile => {
                let file = RecordsFile::read(reader, &ReservedPaths::of(&self.server.config))?;
                let transport = file
                    .clone()
                    .map(|file| ForwardTransport::File(file, self.records_threads.clone()));
                (transport, file.map(Prerequisite::WritableFile))
            }
            SettingGroup::Syslog => {
                *self.running.syslog.lock() = None;
                self.spool_opening = None;
                let config = SyslogConfig::read(reader)?;
                let client =
                    config.map(|syslog| Arc::new(SyslogClient::new(syslog.target, syslog.ca)));
                let fault = Arc::new(self.server.node.faults().reporter(FaultKind::SyslogSpool));
                let transport = client
                    .clone()
                    .map(|client| ForwardTransport::Syslog(client, self.syslog_origin()));
                (transport, client.map(|client| Prerequisite::Spool(client, fault)))
            }
            SettingGroup::Webhook => {
                let webhook =
                    WebhookConfig::read(reader)?.as_ref().map(Webhook::new).transpose()?;
                (webhook.map(|webhook| ForwardTransport::Webhook(Arc::new(webhook))), None)
            }
            SettingGroup::Mail => {
                *self.running.mailer.lock() = None;
                let mailer = MailConfig::read(reader)?.as_ref().map(Mailer::new).transpose()?;
                let directory = self.running.directory.subscribe();
                let mailer = mailer.map(|mailer| Arc::new(mailer.with_directory(directory)));
                self.running.mailer.lock().clone_from(&mailer);
                (mailer.map(ForwardTransport::Mail), None)
            }
            SettingGroup::Backup => {
                self.start_backups(reader, tasks)?;
                return Ok(None);
            }
            SettingGroup::Login => {
                self.start_logins(reader, tasks)?;
                return Ok(None);
            }
            SettingGroup::Portal => return self.start_portal(reader),
            // `apply_network_unlock` applies this group without a restart.
            SettingGroup::NetworkUnlock => return Ok(None),
        };

        if let Some(transport) = transport {
            let forwarder = Arc::new(Forwarder::new(Arc::clone(&self.server.context), transport));
            tasks.spawn(Arc::clone(&forwarder).run(Arc::clone(&self.renewal)));
            self.running.forwarders.lock().insert(group, forwarder);
        }

        Ok(prerequisite)
    }

    fn syslog_origin(&self) -> SyslogOrigin {
        let host = holdfast_core::net::host_of(&self.server.config.client_address);
        SyslogOrigin { host: host.to_owned(), process: std::process::id() }
    }

    fn start_backups(
        &self,
        reader: SettingsReader<'_>,
        tasks: &mut JoinSet<()>,
    ) -> Result<(), ConfigError> {
        let Server { context, sealing, config, .. } = self.server;
        let config = BackupConfig::read(reader, &ReservedPaths::of(config));
        *self.running.backups.lock() = None;
        self.running.backup_location.send_replace(config.as_ref().ok().cloned().flatten());

        let config = match config {
            Ok(Some(config)) => config,
            Ok(None) => {
                BackupScheduler::clear_faults(context.consensus().faults());
                return Ok(());
            }
            Err(error) => {
                BackupScheduler::clear_faults(context.consensus().faults());
                return Err(error);
            }
        };

        let service = BackupService::new(Arc::clone(context), Arc::clone(sealing));
        let scheduler = Arc::new(BackupScheduler::new(Arc::clone(context), service, config));
        tasks.spawn(Arc::clone(&scheduler).run());
        *self.running.backups.lock() = Some(scheduler);
        Ok(())
    }

    /// Replaces the logins. If the new ones are invalid, only certificates are accepted.
    fn start_logins(
        &mut self,
        reader: SettingsReader<'_>,
        tasks: &mut JoinSet<()>,
    ) -> Result<(), ConfigError> {
        match LoginConfig::read(reader) {
            Ok(config) => {
                self.replace_logins(config, tasks);
                Ok(())
            }
            Err(error) => {
                self.replace_logins(LoginConfig::default(), tasks);
                Err(error)
            }
        }
    }

    fn replace_logins(&mut self, config: LoginConfig, tasks: &mut JoinSet<()>) {
        let tokens = config.tokens.map(Arc::new);
        let directory = config.directory.map(Arc::new);
        self.running.directory.send_replace(directory.clone());
        let directory = directory.map(|directory| Arc::new(PasswordLogin::new(directory)));

        let faults = self.server.node.faults();
        if let Some(tokens) = &tokens {
            tasks.spawn(Arc::clone(tokens).refresh_loop(faults.reporter(FaultKind::LoginProvider)));
        }
        if let Some(login) = &directory {
            tasks.spawn(Arc::clone(login).monitor(faults.reporter(FaultKind::Directory)));
        }

        self.running.tokens.send_replace(tokens.clone());
        self.logins = PortalLogins {
            provider: tokens.zip(config.client).map(|(tokens, client)| Provider { tokens, client }),
            directory,
        };
    }

    fn start_portal(
        &mut self,
        reader: SettingsReader<'_>,
    ) -> Result<Option<Prerequisite>, ConfigError> {
        self.portal = PortalConfig::default();

        // Check the certificate's error last. If the certificate is unusable, the portal then still
        // gets its URL, and presents the host's certificate.
        let certificate = PortalCertificate::read(reader);
        self.renewal.set_portal_certificate(certificate.as_ref().ok().cloned().flatten());
        self.portal = PortalConfig::read(reader)?;
        certificate?;

        let host = &self.server.config;
        let missing = if self.portal.url.is_some() && host.portal_listen.is_none() {
            "portal.url: this server's configuration file has no portal_listen"
        } else if self.portal.self_service_url.is_some()
            && host.portal_self_service_listen.is_none()
        {
            "portal.self_service_url: this server's configuration file has no \
             portal_self_service_listen"
        } else {
            return Ok(None);
        };
        Ok(Some(Prerequisite::Missing(missing)))
    }

    /// Opens, updates or closes the port for network unlock. Returns false during the first attempt
    /// to publish its address. The error is the problem, with the name of its key.
    async fn apply_network_unlock(&mut self) -> Result<bool, String> {
        let scope = NetworkUnlockScope::of(&self.settings);
        if !scope.is_enabled() {
            self.close_unlock_port().await;
            return Ok(true);
        }

        if let Some(port) = &self.unlock_port {
            *port.endpoint.scope.lock() = scope;
            return Ok(port.announcement().transpose()?.is_some());
        }

        let Server { context, sealing, config, .. } = self.server;
        let proxies = config.client_proxies.clone();
        let limits = UnlockLimits::default();
        let endpoint =
            UnlockEndpoint::new(context.clone(), sealing.clone(), scope, proxies, limits);
        let port = UnlockPort::open(config, endpoint).await.map_err(|error| {
            format!("network_unlock_listen: cannot listen on {}: {error}", config.unlock_listen())
        })?;

        *self.running.network_unlock.lock() = Some(Arc::clone(&port.endpoint));
        self.unlock_port = Some(port);
        Ok(false)
    }

    async fn close_unlock_port(&mut self) {
        let Some(port) = &self.unlock_port else { return };
        port.close().await;
        self.unlock_port = None;
        *self.running.network_unlock.lock() = None;
    }

    /// Checks or provides a prerequisite. The error is the problem, with the name of its setting.
    async fn meet_prerequisite(
        &mut self,
        unmet: Prerequisite,
        tasks: &mut JoinSet<()>,
    ) -> Result<(), String> {
        match unmet {
            Prerequisite::Missing(problem) => Err(problem.to_owned()),
            Prerequisite::Spool(client, fault) => {
                let spool = self
                    .open_spool(fault)
                    .await
                    .map_err(|reason| format!("audit.syslog: audit.syslog_spool: {reason}"))?;
                self.send_checkpoints(spool, client, tasks);
                Ok(())
            }
            Prerequisite::WritableFile(file) => {
                let path = file.path.clone();
                match self.records_threads.run(PROBE_TIMEOUT, move || Ok(file.prepare())).await {
                    Ok(Err(error)) => {
                        Err(format!("audit.records_file: {}: {error}", path.display()))
                    }
                    // A timeout counts as success, because each retry would block another thread.
                    // The leader reports a file that hangs.
                    Ok(Ok(())) | Err(_) => Ok(()),
                }
            }
        }
    }

    /// Opens the spool unless it is open, and starts the task that fills it.
    async fn open_spool(&mut self, fault: Arc<FaultReporter>) -> Result<Arc<Spool>, String> {
        if let Some(open) = &self.spool {
            return Ok(Arc::clone(&open.spool));
        }

        let config = &self.server.config;
        let dir = config.audit.syslog_spool.clone();
        let cluster = config.cluster_id;
        let timeout_problem = format!("{} has not responded yet", dir.display());

        // Only the first call waits. Later calls poll the unfinished attempt without delaying the
        // other groups again.
        let timeout =
            if self.spool_opening.is_some() { Duration::ZERO } else { SPOOL_OPEN_TIMEOUT };
        let threads = self.spool_threads.clone();

        let opening = self.spool_opening.get_or_insert_with(|| {
            Box::pin(async move {
                let spool_dir = dir.clone();
                let outcome = run_file_access(&threads, &fault, &dir, move || {
                    Spool::open(&spool_dir, cluster)
                })
                .await;
                fault.report_or_clear(&outcome);
                outcome
            })
        });

        let outcome = tokio::time::timeout(timeout, opening).await.map_err(|_| timeout_problem)?;
        self.spool_opening = None;
        let (spool, newest) = outcome.map_err(|error| error.to_string())?;

        let spool = Arc::new(spool);
        let mut tasks = JoinSet::new();
        let writer = self.server.checkpoint_writer(&self.renewal);
        tasks.spawn(writer(Arc::clone(&spool), newest).run());
        self.spool = Some(OpenSpool { spool: Arc::clone(&spool), _lock: spool.take_lock(), tasks });
        Ok(spool)
    }

    /// Starts sending the spool's checkpoints.
    fn send_checkpoints(
        &self,
        spool: Arc<Spool>,
        client: Arc<SyslogClient>,
        tasks: &mut JoinSet<()>,
    ) {
        let clock = Arc::clone(&self.server.clock);
        let threads = self.spool_threads.clone();
        let sender =
            Arc::new(SyslogSender::new(spool, client, self.syslog_origin(), clock, threads));
        let faults = self.server.node.faults().clone();
        tasks.spawn(Arc::clone(&sender).forward(Arc::clone(&self.renewal), faults));
        *self.running.syslog.lock() = Some(sender);
    }
}
