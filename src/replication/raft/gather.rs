//! Group commit: commands that come while others are under way wait for those, and then go together. A batch costs each server far more than one more
//! command in it.

use std::time::Duration;

use tokio::sync::mpsc::Receiver;
use tokio::time::Instant;

/// Most commands that go to the leader, or into its log, together.
pub(super) const BATCH: usize = 512;
/// Nobody waits while fewer are under way: a cluster with little to do answers as soon as it can.
const BUSY: usize = 4;
/// Longest wait. Where servers are far apart or disks are slow, several batches have to be under way.
const LINGER: Duration = Duration::from_millis(20);

/// Takes batches out of a queue.
#[derive(Debug, Default)]
pub(super) struct Gather {
    /// Until when the batch after the last one waits at most.
    until: Option<Instant>,
}

impl Gather {
    /// The next batch, given how many commands are under way; `None` once the queue is closed. Loses nothing if it is given up, as it is to be when
    /// that number changes.
    pub(super) async fn next<T>(
        &mut self,
        queue: &mut Receiver<T>,
        under_way: usize,
    ) -> Option<Vec<T>> {
        if let Some(until) = self.until.filter(|_| under_way >= BUSY) {
            tokio::time::sleep_until(until).await;
        }
        let mut batch = Vec::new();
        queue.recv_many(&mut batch, BATCH).await;
        self.until = Some(Instant::now() + LINGER);
        (!batch.is_empty()).then_some(batch)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn commands_wait_only_while_many_are_under_way_and_not_for_long() {
        let ((sender, mut queue), mut gather) =
            (tokio::sync::mpsc::channel(2 * BATCH), Gather::default());
        let send = |count| (0..count).for_each(|n| sender.try_send(n).unwrap());
        for under_way in 0..BUSY {
            send(1);
            assert_eq!(gather.next(&mut queue, under_way).now_or_never(), Some(Some(vec![0])));
        }
        send(2);
        assert_eq!(gather.next(&mut queue, BUSY).now_or_never(), None);
        assert_eq!(gather.next(&mut queue, 0).now_or_never(), Some(Some(vec![0, 1])));
        send(BATCH + 1);
        let begun = Instant::now();
        assert_eq!(gather.next(&mut queue, BUSY).await.unwrap().len(), BATCH);
        assert_eq!(begun.elapsed(), LINGER);
        drop(sender);
        assert_eq!(gather.next(&mut queue, 0).await, Some(vec![BATCH]));
        assert_eq!(gather.next(&mut queue, 0).await, None);
    }
}
