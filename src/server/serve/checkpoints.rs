//! Starts the tasks that export audit records and checkpoints to their destinations.

use std::sync::Arc;

use holdfast_client::evidence::Checkpoint;
use tokio::task::JoinSet;

use super::Server;
use crate::checkpoints::{CheckpointFile, CheckpointSink, CheckpointWriter, open_or_create};
use crate::error::ServeError;
use crate::forwarder::{ForwardTransport, Forwarder};
use crate::mailer::Mailer;
use crate::syslog::{Spool, SyslogClient, SyslogOrigin, SyslogSender};
use crate::tls_reload::TlsReloader;
use crate::webhook::Webhook;

/// The configured destinations of checkpoints and audit records.
#[derive(Default)]
pub(crate) struct AuditExports {
    /// The file to which signed audit checkpoints are appended; `None` if none is configured.
    pub(crate) file: Option<Arc<CheckpointFile>>,
    /// The sender of checkpoints to the syslog server; `None` if syslog is not configured.
    pub(crate) syslog: Option<Arc<SyslogSender>>,
    /// One forwarder for each destination of audit records.
    pub(crate) forwarders: Vec<Arc<Forwarder>>,
}

impl Server {
    /// Spawns the checkpoint writers and audit record forwarders for all configured destinations.
    pub(super) fn spawn_audit_exports(
        &self,
        background: &mut JoinSet<()>,
        renewal: &Arc<TlsReloader>,
    ) -> Result<AuditExports, ServeError> {
        let (audit, cluster) = (&self.config.audit, self.config.cluster_id);
        let mut exports = AuditExports::default();
        if let Some(path) = &audit.checkpoint_file {
            let (file, newest) =
                CheckpointFile::load(path, cluster).map_err(ServeError::Checkpoints)?;
            let file = Arc::new(file);
            background.spawn(self.checkpoint_writer(renewal, Arc::clone(&file), newest).run());
            exports.file = Some(file);
        }
        if let (Some(target), Some(dir)) = (&audit.syslog, &audit.syslog_spool) {
            let (spool, newest) = Spool::open(dir, cluster).map_err(ServeError::Spool)?;
            let spool = Arc::new(spool);
            background.spawn(self.checkpoint_writer(renewal, Arc::clone(&spool), newest).run());
            let address = &self.config.client_address;
            let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
            let origin = SyslogOrigin { host: host.to_owned(), process: std::process::id() };
            let clock = Arc::clone(&self.clock);
            let collector = Arc::new(SyslogClient::new(target.clone(), audit.syslog_ca.clone()));
            let transport = ForwardTransport::Syslog(Arc::clone(&collector), origin.clone());
            exports.forwarders.push(self.spawn_forwarder(background, renewal, transport));
            let syslog = Arc::new(SyslogSender::new(spool, collector, origin, clock));
            background.spawn(Arc::clone(&syslog).forward(Arc::clone(renewal)));
            exports.syslog = Some(syslog);
        }
        if let Some(path) = &audit.records_file {
            // Report an unwritable file now rather than when this server becomes the leader. The
            // server starts anyway.
            if let Err(error) = open_or_create(path) {
                let path = path.display();
                tracing::error!(%error, %path, event = "audit.records_file_unwritable", "audit.records_file can't be written: no records are written to it while this server is the leader");
            }
            let transport = ForwardTransport::File(path.clone());
            exports.forwarders.push(self.spawn_forwarder(background, renewal, transport));
        }
        if let Some(config) = &audit.webhook {
            let transport = ForwardTransport::Webhook(Box::new(Webhook::new(config)?));
            exports.forwarders.push(self.spawn_forwarder(background, renewal, transport));
        }
        if let Some(config) = &self.config.mail {
            let transport = ForwardTransport::Mail(Arc::new(Mailer::new(config)?));
            exports.forwarders.push(self.spawn_forwarder(background, renewal, transport));
        }
        // Erasures wait for the destinations, so they must not continue before all are registered.
        background.spawn(crate::background_tasks::continue_erasures(Arc::clone(&self.context)));
        Ok(exports)
    }

    /// Spawns a forwarder of audit records.
    fn spawn_forwarder(
        &self,
        background: &mut JoinSet<()>,
        renewal: &Arc<TlsReloader>,
        transport: ForwardTransport,
    ) -> Arc<Forwarder> {
        let forwarder = Arc::new(Forwarder::new(Arc::clone(&self.context), transport));
        self.context.add_feed(forwarder.destination());
        background.spawn(Arc::clone(&forwarder).run(Arc::clone(renewal)));
        forwarder
    }

    fn checkpoint_writer<S: CheckpointSink>(
        &self,
        renewal: &TlsReloader,
        sink: Arc<S>,
        newest: Option<Checkpoint>,
    ) -> CheckpointWriter<S> {
        let authorities = Arc::clone(&self.credentials.authorities);
        let records = self.config.audit.checkpoint_records;
        let context = Arc::clone(&self.context);
        CheckpointWriter::new(context, renewal.signer(), authorities, (sink, newest), records)
    }
}
