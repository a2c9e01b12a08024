//! The current faults of a server's components and external dependencies.
//!
//! Code that detects a fault reports it here, and nowhere else. The log, `holdfast cluster status`,
//! the console, the metric `holdfast_component_failing` and its alert are all derived from this
//! registry, so a fault cannot appear in one of them and be missing from another.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum length of a fault's description, in bytes. A description may quote a remote system.
const MAX_DETAIL_BYTES: usize = 1024;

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
    /// The share or the bucket that `backup.to` names.
    BackupLocation = "backup_location",

    /// The files with the server's certificates, private keys and CAs.
    CertificateFiles = "certificate_files",

    /// The server's wall clock.
    Clock = "clock",

    /// The LDAP directory that checks passwords.
    Directory = "directory",

    /// The destination of the server's log.
    LogOutput = "log_output",

    /// The OpenID Connect provider.
    LoginProvider = "login_provider",

    /// The SMTP server.
    MailServer = "mail_server",

    /// The name servers.
    NameResolution = "name_resolution",

    /// The file, the command or the token that provides the root key.
    RootKeySource = "root_key_source",

    /// The server's newest snapshot.
    Snapshot = "snapshot",

    /// The syslog server that receives the audit log.
    SyslogServer = "syslog_server",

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

/// The registry of one server's faults, with at most one for each component. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Faults(Arc<Mutex<BTreeMap<Component, (Instant, String)>>>);

impl Faults {
    /// Records that `component` is failing, and logs the fault if the component was working before.
    ///
    /// Every user who may read the cluster's status sees `detail`, so it must contain no secret. It
    /// is truncated to 1,024 bytes.
    pub fn report(&self, component: Component, detail: impl Display) {
        let mut detail = detail.to_string();
        detail.truncate(detail.floor_char_boundary(MAX_DETAIL_BYTES));
        let is_new = {
            let mut faults = self.0.lock();
            let since = faults.get(&component).map(|(since, _)| *since);
            faults.insert(component, (since.unwrap_or_else(Instant::now), detail.clone()));
            since.is_none()
        };
        if is_new {
            tracing::warn!(%component, detail, event = "component.failed", "a component has failed");
        }
    }

    /// Records that `component` works, and logs the recovery if it was failing.
    pub fn clear(&self, component: Component) {
        let removed = self.0.lock().remove(&component);
        if let Some((since, _)) = removed {
            let failed_for_s = since.elapsed().as_secs();
            tracing::info!(%component, failed_for_s, "a component works again");
        }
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
        self.0.lock().contains_key(&component)
    }

    /// Returns the current faults, ordered by component.
    pub fn current(&self) -> Vec<Fault> {
        let faults = self.0.lock();
        let faults = faults.iter().map(|(component, (since, detail))| Fault {
            component: component.to_string(),
            detail: detail.clone(),
            duration: since.elapsed(),
        });
        faults.collect()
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
    async fn a_long_description_is_truncated_at_a_character_boundary() {
        let faults = Faults::default();
        faults.report(Component::Webhook, "€".repeat(MAX_DETAIL_BYTES));
        assert_eq!(faults.current()[0].detail.len(), MAX_DETAIL_BYTES - 1);
    }
}
