//! The services that a server currently runs because of the replicated settings.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_auth::directory::Directory;
use holdfast_auth::oidc::TokenVerifier;
use holdfast_core::domain::SettingGroup;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::backups::BackupScheduler;
use crate::config::backup::BackupConfig;
use crate::faults::FaultHistory;
use crate::forwarder::Forwarder;
use crate::mailer::Mailer;
use crate::network_unlock::UnlockEndpoint;
use crate::syslog::SyslogSender;

/// What the task that applies the settings shares with the API, the metrics and retention.
#[derive(Default)]
pub struct RunningServices {
    /// The forwarder of each destination of audit records.
    pub(crate) forwarders: Mutex<BTreeMap<SettingGroup, Arc<Forwarder>>>,
    /// The sender of checkpoints to the syslog server.
    pub(crate) syslog: Mutex<Option<Arc<SyslogSender>>>,
    pub(crate) backups: Mutex<Option<Arc<BackupScheduler>>>,
    /// The backup location, to which audit archives are written too.
    pub(crate) backup_location: watch::Sender<Option<BackupConfig>>,
    /// The verifier of the OIDC provider's tokens.
    pub(crate) tokens: watch::Sender<Option<Arc<TokenVerifier>>>,
    /// The client of Active Directory.
    pub(crate) directory: watch::Sender<Option<Arc<Directory>>>,
    /// The client of the mail server.
    pub(crate) mailer: Mutex<Option<Arc<Mailer>>>,
    /// The endpoint for network unlock, while its port is open.
    pub(crate) network_unlock: Mutex<Option<Arc<UnlockEndpoint>>>,
    /// How long this server has seen each fault.
    pub(crate) fault_history: Mutex<FaultHistory>,
    /// The latest checks of the addresses of the servers from before a restore.
    pub(crate) former_servers: Arc<crate::former_servers::Checks>,
    /// The reason for each group that this server cannot apply.
    pub(crate) problems: Mutex<BTreeMap<SettingGroup, String>>,
}
