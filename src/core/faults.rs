//! The current faults of a server's components and external dependencies.
//!
//! Code that detects a fault reports it here, and nowhere else. The log, `holdfast cluster status`,
//! the console, the metric `holdfast_component_failing` and its alert are all derived from this
//! registry, so a fault cannot appear in one of them and be missing from another.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum length of a fault's description, in bytes. A description may quote a remote system.
const MAX_DETAIL_BYTES: usize = 1024;

/// The id of the next [`FaultReporter`]. The id 0 belongs to the methods of [`Faults`].
static NEXT_REPORTER: AtomicU64 = AtomicU64::new(1);

/// Defines [`Component`] and the list of its variants from one table.
macro_rules! components {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)+) => {
        crate::named_enum! {
            /// A part of a server, or an external dependency, that can fail while the server runs.
            #[derive(PartialOrd, Ord)]
            pub enum Component { $($(#[$doc])* $variant = $name),+ }
        }

        impl Component {
            /// All components.
            pub const ALL: &[Self] = &[$(Self::$variant),+];
        }
    };
}

components! {
    /// The backups and the audit archives that the cluster has stored at the backup location.
    BackupFiles = "backup_files",

    /// The share or the bucket that `backup.to` names.
    BackupLocation = "backup_location",

    /// The files with the server's certificates, private keys and CAs.
    CertificateFiles = "certificate_files",

    /// The file that `audit.checkpoint_file` names.
    CheckpointFile = "checkpoint_file",

    /// The server's wall clock.
    Clock = "clock",

    /// The LDAP directory that checks passwords.
    Directory = "directory",

    /// A server from before a restore, which must not run.
    FormerMemberServing = "former_member_serving",

    /// Servers that were started from disk copies and prevent an election.
    DiskCopiesWaiting = "disk_copies_waiting",

    /// The destination of the server's log.
    LogOutput = "log_output",

    /// The OpenID Connect provider.
    LoginProvider = "login_provider",

    /// The SMTP server.
    MailServer = "mail_server",

    /// The name servers.
    NameResolution = "name_resolution",

    /// A backup at the backup location with changes that the cluster lacks.
    NewerBackup = "newer_backup",

    /// The file that `audit.records_file` names.
    RecordsFile = "records_file",

    /// A rollback to disk copies that no administrator has confirmed.
    RollbackUnconfirmed = "rollback_unconfirmed",

    /// The file, the command or the token that provides the root key.
    RootKeySource = "root_key_source",

    /// The server's newest snapshot.
    Snapshot = "snapshot",

    /// The syslog server that receives the audit log.
    SyslogServer = "syslog_server",

    /// The directory that `audit.syslog_spool` names.
    SyslogSpool = "syslog_spool",

    /// The webhook that receives the audit log.
    Webhook = "webhook",
}

/// A fault in a server's status report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// The name of the [`Component`]. It is text, because a server with a newer version may report
    /// a component that this version does not know.
    pub component: String,
    /// What has failed, and the remedy.
    pub detail: String,
    /// How long the component has been failing, by the monotonic clock.
    pub duration: Duration,
}

/// The start and the description of each fault of a component, by the id of its reporter.
type Reports = BTreeMap<u64, (Instant, String)>;

/// The registry of one server's faults, with at most one for each component. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Faults {
    failing: Arc<Mutex<BTreeMap<Component, Reports>>>,
    reporter: u64,
}

impl Faults {
    /// Records that `component` is failing, and logs the fault if the component was working before.
    ///
    /// Every user who may read the cluster's status sees `detail`, so it must contain no secret. It
    /// is truncated to 1,024 bytes.
    pub fn report(&self, component: Component, detail: impl Display) {
        let mut detail = detail.to_string();
        detail.truncate(detail.floor_char_boundary(MAX_DETAIL_BYTES));
        let is_new = {
            let mut failing = self.failing.lock();
            let reports = failing.entry(component).or_default();
            let since = reports.values().map(|(since, _)| *since).min();
            reports.insert(self.reporter, (since.unwrap_or_else(Instant::now), detail.clone()));
            since.is_none()
        };
        if is_new {
            tracing::warn!(%component, detail, event = "component.failed", "a component has failed");
        }
    }

    /// Records that `component` works, and logs the recovery if it was failing.
    pub fn clear(&self, component: Component) {
        if let Some(since) = self.withdraw(component) {
            let failed_for_s = since.elapsed().as_secs();
            tracing::info!(%component, failed_for_s, "a component works again");
        }
    }

    /// Removes this reporter's fault. Returns its start if the component has no other fault.
    fn withdraw(&self, component: Component) -> Option<Instant> {
        let mut failing = self.failing.lock();
        let reports = failing.get_mut(&component)?;
        let (since, _) = reports.remove(&self.reporter)?;
        if !reports.is_empty() {
            return None;
        }
        failing.remove(&component);
        Some(since)
    }

    /// Returns a reporter for a task that shares `component` with other tasks, or that may end.
    pub fn reporter(&self, component: Component) -> FaultReporter {
        let reporter = NEXT_REPORTER.fetch_add(1, Ordering::Relaxed);
        FaultReporter { faults: Self { failing: Arc::clone(&self.failing), reporter }, component }
    }

    /// Reports the error of `result`, or clears the component's fault if `result` is a success.
    pub fn record<T, E: Display>(&self, component: Component, result: &Result<T, E>) {
        match result {
            Ok(_) => self.clear(component),
            Err(error) => self.report(component, error),
        }
    }

    /// Returns whether `component` is failing.
    pub fn is_failing(&self, component: Component) -> bool {
        self.failing.lock().contains_key(&component)
    }

    /// Returns the current faults, ordered by component.
    pub fn current(&self) -> Vec<Fault> {
        let failing = self.failing.lock();
        let faults = failing.iter().filter_map(|(component, reports)| {
            let (since, detail) = reports.values().next()?;
            let (component, detail) = (component.to_string(), detail.clone());
            Some(Fault { component, detail, duration: since.elapsed() })
        });
        faults.collect()
    }
}

/// One task's report on one component, which fails as long as any of its reporters has a fault.
///
/// Dropping the reporter withdraws its fault, so that a removed setting leaves no fault behind.
#[derive(Debug)]
pub struct FaultReporter {
    faults: Faults,
    component: Component,
}

impl FaultReporter {
    /// Records a fault, like [`Faults::report`].
    pub fn report(&self, detail: impl Display) {
        self.faults.report(self.component, detail);
    }

    /// Ends this reporter's fault, like [`Faults::clear`].
    pub fn clear(&self) {
        self.faults.clear(self.component);
    }

    /// Reports the error of `result`, or ends this reporter's fault if `result` is a success.
    pub fn record<T, E: Display>(&self, result: &Result<T, E>) {
        self.faults.record(self.component, result);
    }
}

impl Drop for FaultReporter {
    fn drop(&mut self) {
        self.faults.withdraw(self.component);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_repeated_fault_keeps_its_start_and_shows_the_newest_description() {
        let faults = Faults::default();
        faults.report(Component::Webhook, "connection refused");
        tokio::time::advance(Duration::from_secs(5)).await;
        faults.report(Component::Webhook, "timeout");
        let (component, detail) = ("webhook".to_owned(), "timeout".to_owned());
        assert_eq!(
            faults.current(),
            [Fault { component, detail, duration: Duration::from_secs(5) }]
        );
        faults.record(Component::Webhook, &Ok::<(), String>(()));
        assert_eq!(faults.current(), []);
    }

    #[tokio::test]
    async fn a_component_fails_until_each_reporter_has_recovered_or_ended() {
        let faults = Faults::default();
        let [first, second] = [(); 2].map(|()| faults.reporter(Component::SyslogServer));
        first.report("first");
        second.report("second");
        assert_eq!(faults.current().len(), 1);
        first.clear();
        faults.clear(Component::SyslogServer);
        assert_eq!(faults.current()[0].detail, "second");
        drop(second);
        assert!(!faults.is_failing(Component::SyslogServer));
    }

    #[tokio::test]
    async fn a_long_description_is_truncated_at_a_character_boundary() {
        let faults = Faults::default();
        faults.report(Component::Webhook, "€".repeat(MAX_DETAIL_BYTES));
        assert_eq!(faults.current()[0].detail.len(), MAX_DETAIL_BYTES - 1);
    }
}
