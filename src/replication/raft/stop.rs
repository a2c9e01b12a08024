//! Orderly shutdown of a node: it transfers leadership first, then writes the applied state to
//! disk.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::membership::Change;
use super::node::Node;

/// How long a stopping node waits for a new leader after it has stepped down.
const ELECTION_GRACE_DELAY: Duration = Duration::from_millis(300);

impl Node {
    /// Stops accepting proposals, and transfers leadership if this node is the leader.
    pub async fn drain(&self) {
        self.0.draining.store(true, Ordering::Relaxed);

        let leads = self.0.link.leader().is_some_and(|leader| leader.id == self.0.identity.id);
        if !leads {
            return;
        }

        tokio::select! {
            biased;
            handed = self.0.link.change_here(Change::Transfer(None)) => {
                if let Err(error) = handed {
                    tracing::warn!(
                        %error,
                        event = "raft.shutdown_transfer_failed",
                        "transferring leadership failed"
                    );
                }
            }
            () = self.wait_until_stepped_down() => {}
        }
    }

    /// Returns shortly after this node has stopped being the leader. By then another node is a
    /// candidate, and the election is up to the remaining nodes.
    async fn wait_until_stepped_down(&self) {
        let mut leadership = self.0.link.raft.watch_leadership();
        while leadership.current_and_mark_seen().state.is_leader() {
            if leadership.changed().await.is_err() {
                return;
            }
        }

        tokio::time::sleep(self.extend_for_distance(ELECTION_GRACE_DELAY)).await;
    }

    /// Stops Raft and flushes the applied state to disk, so that the next start is fast.
    pub async fn shutdown(&self) {
        self.thaw().await;
        super::guard::moved::persist_addresses(self).await;

        if let Err(error) = self.0.link.raft.shutdown().await {
            tracing::error!(
                %error,
                event = "raft.shutdown_failed",
                "the consensus did not shut down cleanly"
            );
        }

        let view = self.0.applied.state_store.clone();
        let wal = self.0.link.wal.clone();
        let closed = holdfast_core::runtime::blocking(move || {
            let closed = view.close_clean();
            wal.close();
            closed
        })
        .await;

        match closed {
            Ok(Ok(())) => {
                // A thread that waits for a hung mount can keep the process and its locks after the
                // exit, and the next server must still be able to start.
                self.0.data_dir.unlock();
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
