//! Linearizable reads on any node. Concurrent readers share one ReadIndex round.
//!
//! A reader is served by a round that starts after its request, so the round's index covers every
//! write that was acknowledged before the request. Leases are never used, because they rely on
//! clocks (and restart at zero after a reboot).

use std::future::Future;
use std::sync::Arc;

use holdfast_state::Position;
use tokio::sync::{mpsc, oneshot};

use crate::raft::api::RaftError;

/// Maximum number of linearizable reads that can be queued for a ReadIndex round.
const MAX_WAITING_READERS: usize = 4096;

type Waiter = oneshot::Sender<Result<Position, RaftError>>;

/// Batches readers into ReadIndex rounds.
#[derive(Clone)]
pub(crate) struct ReadBarrier {
    queue: mpsc::Sender<Waiter>,
}

impl ReadBarrier {
    /// Starts the batching task. `round` asks the leader, locally or over the network, for an index
    /// that covers all acknowledged writes.
    pub(crate) fn start<R, Fut>(round: R) -> Self
    where
        R: Fn() -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Position, RaftError>> + Send,
    {
        let (queue, mut receiver) = mpsc::channel::<Waiter>(MAX_WAITING_READERS);
        let round = Arc::new(round);

        tokio::spawn(async move {
            let mut waiters = Vec::new();
            while receiver.recv_many(&mut waiters, MAX_WAITING_READERS).await > 0 {
                let result = round().await;
                for waiter in waiters.drain(..) {
                    // Sending fails only if the reader has stopped waiting.
                    drop(waiter.send(result.clone()));
                }
            }
        });

        Self { queue }
    }

    /// Returns a log position that covers every write acknowledged before this call.
    pub(crate) async fn read_index(&self) -> Result<Position, RaftError> {
        let (sender, receiver) = oneshot::channel();
        let stopped_error = || RaftError::Stopped("the read index task has stopped".into());
        self.queue.send(sender).await.map_err(|_| stopped_error())?;
        receiver.await.map_err(|_| stopped_error())?
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[tokio::test]
    async fn concurrent_readers_share_a_round_that_starts_after_their_requests() {
        let rounds = Arc::new(AtomicU64::new(0));
        let (gate, opened) = tokio::sync::watch::channel(false);
        let counted = rounds.clone();
        let barrier = ReadBarrier::start(move || {
            let counted = counted.clone();
            let mut opened = opened.clone();
            async move {
                let index = counted.fetch_add(1, Ordering::SeqCst) + 1;
                opened.wait_for(|open| *open).await.map_err(|_| RaftError::NoLeader)?;
                Ok(Position { term: 1, index })
            }
        });

        let first = tokio::spawn({
            let barrier = barrier.clone();
            async move { barrier.read_index().await }
        });
        while rounds.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }

        // These readers arrive while the first round is in progress, so it must not serve them.
        let mut later = Vec::new();
        for _ in 0..10 {
            let barrier = barrier.clone();
            later.push(tokio::spawn(async move { barrier.read_index().await }));
        }
        while barrier.queue.capacity() > MAX_WAITING_READERS - 10 {
            tokio::task::yield_now().await;
        }

        gate.send_replace(true);
        assert_eq!(first.await.unwrap().unwrap().index, 1);
        for reader in later {
            assert_eq!(reader.await.unwrap().unwrap().index, 2);
        }
        assert_eq!(rounds.load(Ordering::SeqCst), 2);
    }
}
