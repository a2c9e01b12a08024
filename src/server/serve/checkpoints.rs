//! Starts the tasks that write signed checkpoints of the audit log.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use holdfast_client::evidence::Checkpoint;
use holdfast_core::bulkhead::Bulkhead;
use holdfast_core::faults::FaultKind;
use tokio::task::JoinSet;

use super::Server;
use crate::checkpoints::{CheckpointFile, CheckpointSink, CheckpointWriter, run_file_access};
use crate::tls_reload::TlsReloader;

/// Time for which the start waits for the checkpoint file.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between attempts to open the checkpoint file.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Server {
    /// Spawns the writer of `audit.checkpoint_file`, if that is configured. It is not a replicated
    /// setting, because the file is this server's evidence against a rewrite of the replicated
    /// state.
    ///
    /// A file that cannot be used is reported as a fault, but does not prevent the start: the file
    /// may be on a file system that all servers share, so no server could start. The file is
    /// compared with the audit log once it can be opened.
    pub(super) async fn spawn_checkpoint_file(
        &self,
        background: &mut JoinSet<()>,
        renewal: &TlsReloader,
    ) {
        let Some(path) = self.config.audit.checkpoint_file.clone() else { return };

        let cluster = self.config.cluster_id;
        let file = path.clone();
        let load_file = move || CheckpointFile::load(&file, cluster);
        let thread = Bulkhead::new("checkpoints", 1);
        let first_load = load_file.clone();
        let writer = self.checkpoint_writer(renewal);

        match thread.run(OPEN_TIMEOUT, move || Ok(first_load())).await {
            Ok(Ok((file, newest))) => {
                background.spawn(writer(Arc::new(file), newest).run());
            }
            Err(_) | Ok(Err(_)) => {
                let fault = self.node.faults().reporter(FaultKind::CheckpointFile);
                let open_with_retries = async move {
                    loop {
                        let outcome =
                            run_file_access(&thread, &fault, &path, load_file.clone()).await;
                        fault.report_or_clear(&outcome);
                        if let Ok((file, newest)) = outcome {
                            return writer(Arc::new(file), newest);
                        }
                        tokio::time::sleep(RETRY_INTERVAL).await;
                    }
                };
                background.spawn(open_with_retries.then(CheckpointWriter::run));
            }
        }
    }

    /// Returns a function that creates the writer for a sink and its newest checkpoint.
    pub(super) fn checkpoint_writer<S: CheckpointSink>(
        &self,
        renewal: &TlsReloader,
    ) -> impl FnOnce(Arc<S>, Option<Checkpoint>) -> CheckpointWriter<S> + Send + use<S> {
        let context = Arc::clone(&self.context);
        let signer = renewal.signer();
        let authorities = Arc::clone(&self.credentials.authorities);
        let records = self.config.audit.checkpoint_records;

        move |sink, newest| {
            CheckpointWriter::new(context, signer, authorities, sink, newest, records)
        }
    }
}
