//! Orderly shutdown of a node: it transfers leadership first, then writes the applied state to
//! disk.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::api::RaftError;
use super::membership::Change;
use super::node::Node;

/// How long a stopping node waits for a new leader after it has stepped down.
const ELECTION_GRACE_DELAY: Duration = Duration::from_millis(300);

impl Node {
    /// Stops accepting proposals, and transfers leadership if this node is the leader.
    pub async fn drain(&self) {
        self.inner.draining.store(true, Ordering::Relaxed);

        let leads =
            self.inner.link.leader().is_some_and(|leader| leader.id == self.inner.identity.id);
        if !leads {
            return;
        }

        let transfer = tokio::select! {
            biased;
            transfer = self.inner.link.change_here(Change::Transfer(None)) => transfer.map(drop),
            stepped_down = self.wait_until_stepped_down() => stepped_down,
        };
        if let Err(error) = transfer {
            tracing::warn!(
                %error,
                event = "raft.shutdown_transfer_failed",
                "transferring leadership failed"
            );
        }
    }

    /// Returns shortly after this node has stopped being the leader. By then another node is a
    /// candidate, and the election is up to the remaining nodes. Fails if no node campaigns in
    /// time, as happens when all servers stop at once.
    async fn wait_until_stepped_down(&self) -> Result<(), RaftError> {
        let mut leadership = self.inner.link.raft.watch_leadership();
        let step_down = async {
            while leadership.current_and_mark_seen().state.is_leader() {
                leadership.changed().await?;
            }
            Ok::<_, RaftError>(())
        };
        tokio::time::timeout(self.inner.link.responsive_window(), step_down).await.map_err(
            |_| RaftError::Membership("no other server has started an election".into()),
        )??;

        tokio::time::sleep(self.extend_for_distance(ELECTION_GRACE_DELAY)).await;
        Ok(())
    }

    /// Stops Raft and flushes the applied state to disk, so that the next start is fast.
    pub async fn shutdown(&self) {
        self.thaw().await;
        super::guard::moved::persist_addresses(self).await;

        if let Err(error) = self.inner.link.raft.shutdown().await {
            tracing::error!(
                %error,
                event = "raft.shutdown_failed",
                "the consensus did not shut down cleanly"
            );
        }

        let view = self.inner.applied.state_store.clone();
        let wal = self.inner.link.wal.clone();
        let close_result = holdfast_core::runtime::blocking(move || {
            let close_result = view.close_clean();
            wal.close();
            close_result
        })
        .await;

        match close_result {
            Ok(Ok(())) => {
                // Unlock explicitly. A thread that is blocked on a hung mount can keep the process,
                // and therefore its locks, alive after the exit. The next server could then not
                // start.
                self.inner.data_dir.unlock();
                tracing::info!("the data directory was closed cleanly");
            }
            Ok(Err(error)) => {
                tracing::error!(
                    %error,
                    event = "raft.state_store_close_failed",
                    "the state store could not be closed; it will be checked at the next start"
                )
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    event = "raft.data_dir_close_failed",
                    "the data directory could not be closed"
                )
            }
        }
    }
}
