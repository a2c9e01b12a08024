//! Group commit: commands that arrive while earlier commands are in flight are held back briefly,
//! and are then sent together. Processing one more batch costs each server far more than processing
//! one more command in a batch.

use std::time::Duration;

use tokio::sync::mpsc::Receiver;
use tokio::time::Instant;

/// Maximum number of commands that are forwarded to the leader, or appended to its log, in one
/// batch.
pub(in crate::raft) const MAX_BATCH_COMMANDS: usize = 512;
/// With fewer commands than this in flight, a batch is sent without delay, so that a lightly loaded
/// cluster responds as quickly as possible.
const BUSY_THRESHOLD: usize = 4;
/// Maximum time for which a batch of commands waits for earlier batches. With distant servers or
/// slow disks, several batches must be in flight at once.
const LINGER_DELAY: Duration = Duration::from_millis(20);

/// Collects queued commands into batches for group commit, delaying a batch while many commands are
/// in flight.
#[derive(Debug, Default)]
pub(in crate::raft) struct BatchCollector {
    /// The latest time until which the next batch is delayed; `None` before the first batch.
    until: Option<Instant>,
}

impl BatchCollector {
    /// Returns the next batch, or `None` once the queue is closed. `in_flight` is the number of
    /// commands in flight. Cancel-safe: when that number changes, the caller should cancel the call
    /// and call again.
    pub(in crate::raft) async fn next<T>(
        &mut self,
        queue: &mut Receiver<T>,
        in_flight: usize,
    ) -> Option<Vec<T>> {
        if in_flight >= BUSY_THRESHOLD
            && let Some(until) = self.until
        {
            tokio::time::sleep_until(until).await;
        }

        let mut batch = Vec::new();
        queue.recv_many(&mut batch, MAX_BATCH_COMMANDS).await;
        self.until = Some(Instant::now() + LINGER_DELAY);

        if batch.is_empty() { None } else { Some(batch) }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn batch_is_delayed_only_under_load_and_only_briefly() {
        let (sender, mut queue) = tokio::sync::mpsc::channel(2 * MAX_BATCH_COMMANDS);
        let mut collector = BatchCollector::default();
        let send = |count| (0..count).for_each(|n| sender.try_send(n).unwrap());

        for in_flight in 0..BUSY_THRESHOLD {
            send(1);
            assert_eq!(collector.next(&mut queue, in_flight).now_or_never(), Some(Some(vec![0])));
        }

        send(2);
        assert_eq!(collector.next(&mut queue, BUSY_THRESHOLD).now_or_never(), None);
        assert_eq!(collector.next(&mut queue, 0).now_or_never(), Some(Some(vec![0, 1])));

        send(MAX_BATCH_COMMANDS + 1);
        let begun = Instant::now();
        assert_eq!(
            collector.next(&mut queue, BUSY_THRESHOLD).await.unwrap().len(),
            MAX_BATCH_COMMANDS
        );
        assert_eq!(begun.elapsed(), LINGER_DELAY);

        drop(sender);
        assert_eq!(collector.next(&mut queue, 0).await, Some(vec![MAX_BATCH_COMMANDS]));
        assert_eq!(collector.next(&mut queue, 0).await, None);
    }
}
