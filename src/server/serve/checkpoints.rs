//! Starts the tasks that write signed checkpoints of the audit log.

use std::sync::Arc;

use holdfast_client::evidence::Checkpoint;
use tokio::task::JoinSet;

use super::Server;
use crate::checkpoints::{CheckpointFile, CheckpointSink, CheckpointWriter};
use crate::error::ServeError;
use crate::tls_reload::TlsReloader;

impl Server {
    /// Spawns the writer of `audit.checkpoint_file`, if that is configured. It is not a replicated
    /// setting, because the file is this server's evidence against a rewrite of the replicated state.
    pub(super) fn spawn_checkpoint_file(
        &self,
        background: &mut JoinSet<()>,
        renewal: &TlsReloader,
    ) -> Result<Option<Arc<CheckpointFile>>, ServeError> {
        let Some(path) = &self.config.audit.checkpoint_file else { return Ok(None) };
        let (file, newest) =
            CheckpointFile::load(path, self.config.cluster_id).map_err(ServeError::Checkpoints)?;
        let file = Arc::new(file);
        background.spawn(self.checkpoint_writer(renewal, Arc::clone(&file), newest).run());
        Ok(Some(file))
    }

    pub(super) fn checkpoint_writer<S: CheckpointSink>(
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
