//! A leader whose disk hangs hands over, as it does while a virtual machine's file systems are frozen for a snapshot.
//!
//! The others commit without it, and hear its heartbeats; but a leader answers nobody before it has applied an entry, and that waits for its own
//! disk (I2).

use std::time::Duration;

use tokio::time::Instant;

use crate::raft::node::Node;

/// How often a leader looks at its log within the longest election timeout. A disk hangs if it has written nothing at as many looks: the time
/// alone says nothing, since the whole process may have been paused.
const LOOKS: u32 = 3;
/// Who leads for less stays, whatever its disk does: where all disks are slow, leadership must not go round and round.
const TENURE: Duration = Duration::from_secs(5);

/// For how many looks nothing has got to the disk that the others have committed.
#[derive(Default)]
struct Standstill {
    looks: u32,
    durable: Option<u64>,
}

impl Standstill {
    fn hangs(&mut self, durable: Option<u64>, committed: Option<u64>) -> bool {
        let stands = durable < committed && durable == self.durable;
        *self = Self { looks: if stands { self.looks.saturating_add(1) } else { 0 }, durable };
        self.looks > LOOKS
    }
}

/// Watches the log's disk while this node leads; ends with the node.
pub(super) async fn watch(node: Node) {
    let mut news = node.0.link.raft.leadership();
    while !node.ending() {
        if news.newest().state.is_leader() {
            lead(&node).await;
        }
        if news.changed().await.is_err() {
            return;
        }
    }
}

async fn lead(node: &Node) {
    let (link, begun) = (&node.0.link, Instant::now());
    let mut standstill = Standstill::default();
    let (mut news, mut before) = (link.raft.news(), None);
    while news.newest().state.is_leader() && !node.ending() {
        let committed = link.raft.now().local_committed.map(|id| id.index);
        let durable = link.wal.durable_index();
        if standstill.hangs(durable, committed) && begun.elapsed() >= TENURE {
            give_way(node, durable).await;
            standstill = Standstill::default();
        }
        // An idle leader does not wake up for this.
        if std::mem::replace(&mut before, committed) != committed || durable < committed {
            tokio::time::sleep(node.0.options.times.election_max / (LOOKS + 1)).await;
        } else if news.changed().await.is_err() {
            return;
        }
    }
}

/// Hands over, and sends callers elsewhere until the disk has written more than `durable`. Who takes over is not waited for: the consensus
/// says nothing before it has the new leader's term on that disk.
async fn give_way(node: &Node, durable: Option<u64>) {
    let link = &node.0.link;
    let Ok(to) = link.transfer_target(None) else { return };
    tracing::error!(
        to = to.get(),
        "the log's disk does not answer; transferring leadership. Check it (dmesg) unless it is frozen for a snapshot"
    );
    if let Err(error) = link.raft.hand_over(to).await {
        tracing::warn!(%error, "transferring leadership failed");
        return;
    }
    let (begun, mut written) = (Instant::now(), link.wal.subscribe_durable());
    link.stands_still.send_replace(true);
    // If the log fails instead, the node ends.
    if written.wait_for(|now| *now != durable).await.is_ok() {
        tracing::info!(seconds = begun.elapsed().as_secs(), "the log's disk answers again");
    }
    link.stands_still.send_replace(false);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// At which looks a leader finds that its disk hangs, given what it sees: the end of what is durable, and of what is committed.
    fn hangs(looks: &[(u64, u64)]) -> Vec<usize> {
        let mut standstill = Standstill::default();
        let hangs = |(_, (durable, committed)): &(usize, &(u64, u64))| {
            standstill.hangs(Some(*durable), Some(*committed))
        };
        looks.iter().enumerate().filter(hangs).map(|(look, _)| look).collect()
    }

    #[test]
    fn a_disk_hangs_when_what_others_have_committed_does_not_get_there_at_four_looks() {
        assert_eq!(hangs(&[(7, 7), (7, 8), (7, 8), (7, 9), (7, 9), (9, 9)]), [4]);
        // Slow, idle, and slow like all others.
        assert_eq!(hangs(&[(7, 7), (7, 8), (7, 9), (7, 9), (8, 9), (8, 10), (9, 10)]), [0; 0]);
        assert_eq!(hangs(&[(7, 7); 9]), [0; 0]);
        assert_eq!(hangs(&[(7, 6); 9]), [0; 0]);
    }
}
