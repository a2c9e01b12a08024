//! Where the audit chain goes, records and checkpoints, and who takes them there.

use std::sync::Arc;

use holdfast_client::evidence::Checkpoint;
use tokio::task::JoinSet;

use super::Server;
use crate::checkpoints::{CheckpointFile, Keeper, Sink, open_or_make};
use crate::error::ServeError;
use crate::forwarder::{Forwarder, Way};
use crate::mailer::Mailer;
use crate::renewal::Renewal;
use crate::syslog::{Collector, Origin, Spool, Syslog};
use crate::webhook::Webhook;

/// The places that are configured.
#[derive(Default)]
pub(crate) struct Checkpoints {
    /// The file.
    pub file: Option<Arc<CheckpointFile>>,
    /// The collector of logs.
    pub(crate) syslog: Option<Arc<Syslog>>,
    /// Where audit records go.
    pub(crate) forwarders: Vec<Arc<Forwarder>>,
}

impl Server {
    /// Begins to keep checkpoints in all places that are configured.
    pub(super) fn keep_checkpoints(
        &self,
        background: &mut JoinSet<()>,
        renewal: &Arc<Renewal>,
    ) -> Result<Checkpoints, ServeError> {
        let (audit, cluster) = (&self.config.audit, self.config.cluster_id);
        let mut places = Checkpoints::default();
        if let Some(path) = &audit.checkpoint_file {
            let (file, newest) =
                CheckpointFile::find(path, cluster).map_err(ServeError::Checkpoints)?;
            let file = Arc::new(file);
            background.spawn(self.keeper(renewal, Arc::clone(&file), newest).run());
            places.file = Some(file);
        }
        if let (Some(target), Some(dir)) = (&audit.syslog, &audit.syslog_spool) {
            let (spool, newest) = Spool::find(dir, cluster).map_err(ServeError::Spool)?;
            let spool = Arc::new(spool);
            background.spawn(self.keeper(renewal, Arc::clone(&spool), newest).run());
            let address = &self.config.client_address;
            let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
            let origin = Origin { host: host.to_owned(), process: std::process::id() };
            let clock = Arc::clone(&self.clock);
            let collector = Arc::new(Collector::new(target.clone(), audit.syslog_ca.clone()));
            let way = Way::Syslog(Arc::clone(&collector), origin.clone());
            places.forwarders.push(self.forwarder(background, renewal, way));
            let syslog = Arc::new(Syslog::new(spool, collector, origin, clock));
            background.spawn(Arc::clone(&syslog).forward(Arc::clone(renewal)));
            places.syslog = Some(syslog);
        }
        if let Some(path) = &audit.records_file {
            // Said now, and not only once this server leads. It serves all the same.
            if let Err(error) = open_or_make(path) {
                let path = path.display();
                tracing::error!(%error, %path, "audit.records_file can't be written: while this server leads, no record gets there");
            }
            let way = Way::File(path.clone());
            places.forwarders.push(self.forwarder(background, renewal, way));
        }
        if let Some(config) = &audit.webhook {
            let way = Way::Webhook(Box::new(Webhook::new(config)?));
            places.forwarders.push(self.forwarder(background, renewal, way));
        }
        if let Some(config) = &self.config.mail {
            let way = Way::Mail(Arc::new(Mailer::new(config)?));
            places.forwarders.push(self.forwarder(background, renewal, way));
        }
        Ok(places)
    }

    /// Begins to forward audit records.
    fn forwarder(
        &self,
        background: &mut JoinSet<()>,
        renewal: &Arc<Renewal>,
        way: Way,
    ) -> Arc<Forwarder> {
        let forwarder = Arc::new(Forwarder::new(Arc::clone(&self.context), way));
        background.spawn(Arc::clone(&forwarder).run(Arc::clone(renewal)));
        forwarder
    }

    fn keeper<S: Sink>(
        &self,
        renewal: &Renewal,
        sink: Arc<S>,
        newest: Option<Checkpoint>,
    ) -> Keeper<S> {
        let authorities = Arc::clone(&self.credentials.authorities);
        let records = self.config.audit.checkpoint_records;
        let context = Arc::clone(&self.context);
        Keeper::new(context, renewal.signer(), authorities, (sink, newest), records)
    }
}
