//! Tests of log compaction: old WAL segments are purged after a snapshot, and a node that was down
//! for too long receives a snapshot.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use holdfast_client::Client;
use holdfast_devtools::local_cluster::wait_for;

use crate::exit;
use crate::support::harness::{
    Harness, WAIT_TIMEOUT, advance_escrow, new_escrow, new_key, stable_leader_settings, write_file,
};
use crate::support::load::{AcknowledgedWrites, Load};

/// Size of a key package in bytes. It is close to the maximum, so that few writes fill the log.
const PACKAGE_BYTES: usize = 60 * 1024;
/// Number of writes that fill the active WAL segment and the preallocated one, and then reach the
/// snapshot threshold.
const BURST_WRITES: usize = 160;
/// How long to wait for the servers to purge segments after a burst.
const PURGE_TIMEOUT: Duration = Duration::from_secs(3);
const FIRST_SEGMENT: &str = "wal/0000000000000000.log";

/// Starts three servers that take a snapshot every few megabytes of log, and retain few entries
/// before it.
async fn with_short_logs() -> Harness {
    let storage = toml::toml! {
        [storage]
        snapshot_floor_bytes = 2097152
        wal_keep_entries = 8
        overlay_age_ms = 200
    };
    Harness::start_with(storage).await
}

/// Fills the logs until `nodes` have purged every segment that they have now, so that a node
/// without later entries cannot catch up from their logs. Most writes resend one key, so that the
/// state and its snapshots stay small. The writes come in bursts, because data written while a
/// snapshot is being taken does not trigger another snapshot.
async fn until_removed(harness: &Harness, agent: &Client, nodes: &[u64]) -> AcknowledgedWrites {
    let old: Vec<_> = nodes.iter().flat_map(|node| segments(&data(harness, *node))).collect();
    let load = Load::with_package(agent, harness.device, 4, PACKAGE_BYTES);
    load.wait_for_writes(8).await;
    let written = load.stop();
    let begun = Instant::now();
    loop {
        written.repeat(agent, BURST_WRITES).await;
        let removed = wait_for("old segments are removed", PURGE_TIMEOUT, || async {
            match old.iter().find(|path| path.exists()) {
                Some(path) => Err(format!("{} is there", path.display())),
                None => Ok(()),
            }
        });
        match removed.await {
            Ok(()) => return written,
            Err(error) => assert!(begun.elapsed() < WAIT_TIMEOUT, "{error}"),
        }
    }
}

fn data(harness: &Harness, node: u64) -> PathBuf {
    harness.cluster.node(node).unwrap().data_dir()
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> =
        std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().path()).collect();
    files.sort();
    files
}

fn segments(data: &Path) -> Vec<PathBuf> {
    files(&data.join("wal"))
}

/// Returns the snapshot files, oldest first.
fn snapshots(data: &Path) -> Vec<PathBuf> {
    let mut files = files(&data.join("snapshots"));
    files.retain(|file| file.extension().is_some_and(|extension| extension == "snap"));
    files
}

#[tokio::test(flavor = "multi_thread")]
async fn i5_log_is_purged_survives_restart_and_lagging_node_gets_a_snapshot() {
    let mut harness = with_short_logs().await;
    let agent = harness.client(&harness.agent);
    let first = until_removed(&harness, &agent, &[1, 2, 3]).await;
    for node in [1, 2, 3] {
        let data = data(&harness, node);
        assert!(!data.join(FIRST_SEGMENT).exists());
        // What remains is the log since the last snapshot, what was written while that snapshot was
        // taken, and the preallocated segment. The other segments are removed one at a time.
        wait_for("few segments are left", WAIT_TIMEOUT, || async {
            let left = segments(&data).len();
            if left <= 8 { Ok(()) } else { Err(format!("{left} segments")) }
        })
        .await
        .unwrap();
        assert!((1..=2).contains(&snapshots(&data).len()), "{:?}", snapshots(&data));
        harness.cluster.kill_node(node).await.unwrap();
    }
    harness.cluster.start().await.unwrap();
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();

    // One node is down for longer than the others retain their logs.
    let away = harness.cluster.leader().await.unwrap() % 3 + 1;
    let others: Vec<u64> = (1..=3).filter(|node| *node != away).collect();
    harness.cluster.stop_node(away).await.unwrap();
    let before = snapshots(&data(&harness, away));
    let second = until_removed(&harness, &agent, &others).await;
    harness.cluster.start_node(away).await.unwrap();
    harness.cluster.wait_caught_up(away, WAIT_TIMEOUT).await.unwrap();
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
    let received = snapshots(&data(&harness, away)).last().cloned().unwrap();
    assert!(!before.contains(&received), "it came from another node");
    for written in [first, second] {
        written.assert_all_stored(&harness.client_of_node(away, &harness.agent)).await;
    }
    harness.cluster.stop().await.unwrap();
}

/// Waits until a server has a snapshot that is not in `damaged`. If nothing was written in between,
/// the new snapshot has the same name as a damaged one, so the contents are compared too.
async fn until_fresh(harness: &Harness, node: u64, damaged: &[(PathBuf, Vec<u8>)]) {
    wait_for("there is a new snapshot", WAIT_TIMEOUT, || async {
        let now = snapshots(&data(harness, node));
        let fresh = |file: &PathBuf| match std::fs::read(file) {
            Ok(bytes) => !damaged.contains(&(file.clone(), bytes)),
            Err(_) => false,
        };
        if now.iter().any(fresh) { Ok(()) } else { Err(format!("{now:?}")) }
    })
    .await
    .unwrap();
}

/// Deletes the snapshots of a stopped server, and returns their paths.
fn delete_snapshots(data: &Path) -> Vec<PathBuf> {
    let files = snapshots(data);
    files.iter().for_each(|file| std::fs::remove_file(file).unwrap());
    files
}

#[tokio::test(flavor = "multi_thread")]
async fn i5_write_does_not_wait_for_a_snapshot_in_progress() {
    let mut harness = with_short_logs().await;
    let agent = harness.client(&harness.agent);
    let leader = harness.cluster.leader().await.unwrap();
    let dir = data(&harness, leader).join("snapshots");
    let under_way = || {
        files(&dir).into_iter().find(|file| file.extension().is_some_and(|end| end == "partial"))
    };
    let load = Load::with_package(&agent, harness.device, 2, PACKAGE_BYTES);
    load.wait_for_writes(BURST_WRITES).await;
    let begun = Instant::now();
    let mut next = new_escrow(harness.device);
    loop {
        let before = under_way();
        let receipt = agent.escrow(&next, &new_key(), None).await.unwrap();
        advance_escrow(&mut next, &receipt);
        if before.is_some() && before == under_way() {
            break;
        }
        assert!(begun.elapsed() < WAIT_TIMEOUT, "no write came through while a snapshot was taken");
    }
    drop(load);
    harness.cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn i5_a_damaged_snapshot_is_not_served_and_a_new_one_is_taken() {
    let mut harness = with_short_logs().await;
    let agent = harness.client(&harness.agent);
    let away = harness.cluster.leader().await.unwrap() % 3 + 1;
    let others: Vec<u64> = (1..=3).filter(|node| *node != away).collect();
    harness.cluster.stop_node(away).await.unwrap();
    until_removed(&harness, &agent, &others).await;

    // Corrupt a stopped server's snapshots: damage the header of one and truncate the other. The
    // server takes a new snapshot at startup.
    let victim = others[0];
    harness.cluster.stop_node(victim).await.unwrap();
    let mut damaged = Vec::new();
    for (number, file) in snapshots(&data(&harness, victim)).iter().enumerate() {
        let mut bytes = std::fs::read(file).unwrap();
        if number == 0 {
            bytes[20] ^= 1
        } else {
            bytes.truncate(bytes.len() / 2)
        }
        write_file(file, &bytes);
        damaged.push((file.clone(), bytes));
    }
    assert!(!damaged.is_empty());
    harness.cluster.start_node(victim).await.unwrap();
    harness.wait_for_log(victim, "skipping a damaged snapshot").await;
    harness.cluster.wait_caught_up(victim, WAIT_TIMEOUT).await.unwrap();
    until_fresh(&harness, victim, &damaged).await;

    // A flipped bit in the middle of a stopped server's snapshots is detected soon after startup,
    // before any node needs them.
    harness.cluster.stop_node(victim).await.unwrap();
    let mut corrupted = Vec::new();
    for file in snapshots(&data(&harness, victim)) {
        let mut bytes = std::fs::read(&file).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        write_file(&file, &bytes);
        corrupted.push((file, bytes));
    }
    harness.cluster.start_node(victim).await.unwrap();
    harness.wait_for_log(victim, "a published snapshot is damaged").await;
    until_fresh(&harness, victim, &corrupted).await;
    harness.cluster.wait_caught_up(victim, WAIT_TIMEOUT).await.unwrap();

    // Deleted snapshots are replaced, because the state store has everything that they contained.
    harness.cluster.stop_node(victim).await.unwrap();
    let deleted = delete_snapshots(&data(&harness, victim));
    assert!(!deleted.is_empty());
    harness.cluster.start_node(victim).await.unwrap();
    until_fresh(&harness, victim, &[]).await;
    harness.cluster.wait_caught_up(victim, WAIT_TIMEOUT).await.unwrap();

    // A bit that flips in the running leader's snapshots is detected when another node needs them,
    // unless a new snapshot was due anyway.
    let leader = harness.cluster.leader().await.unwrap();
    let mut corrupted = Vec::new();
    for file in snapshots(&data(&harness, leader)) {
        let mut bytes = std::fs::read(&file).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        // Modify the file in place, because the server has it open.
        let open = std::fs::File::options().write(true).open(&file).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&open, &bytes[middle..=middle], middle as u64)
            .unwrap();
        corrupted.push((file, bytes));
    }
    harness.cluster.start_node(away).await.unwrap();
    until_fresh(&harness, leader, &corrupted).await;
    harness.cluster.wait_caught_up(away, WAIT_TIMEOUT).await.unwrap();
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();

    // If the state store is lost too, the state from the purged entries cannot be recovered.
    harness.cluster.stop_node(victim).await.unwrap();
    delete_snapshots(&data(&harness, victim));
    std::fs::remove_dir_all(data(&harness, victim).join("state")).unwrap();
    harness.cluster.spawn_node(victim).unwrap();
    let (code, last) = harness.wait_for_exit(victim).await;
    assert_eq!(code, Some(exit::START_FAILED), "{last}");
    assert!(last.contains("the state can't be rebuilt"), "{last}");
    assert!(last.contains("under a new id"), "{last}");
    harness.cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn new_server_gets_a_snapshot_instead_of_a_long_log_although_none_is_due() {
    // A log counts as long from a sixteenth of this size, which is 4 MiB.
    let mut settings = toml::toml! {
        [storage]
        snapshot_floor_bytes = 67108864
    };
    settings.extend(stable_leader_settings());
    let mut harness = Harness::start_with(settings).await;
    let agent = harness.client(&harness.agent);
    let load = Load::with_package(&agent, harness.device, 4, PACKAGE_BYTES);
    load.wait_for_writes(80).await;
    let written = load.stop();
    harness.cluster.add_node(4).unwrap();
    harness.cluster.start_node(4).await.unwrap();
    let dead = harness.cluster.leader().await.unwrap() % 3 + 1;
    assert!(snapshots(&data(&harness, dead)).is_empty(), "no snapshot is due");
    harness.cluster.kill_node(dead).await.unwrap();
    let spec = harness.cluster.spec(4).unwrap();
    let new = format!("4={},{}", spec.client_address, spec.peer_address);
    let replace = ["cluster", "replace", &dead.to_string(), &new];
    harness.run(&harness.administrator, &replace).await.assert_code(exit::OK);
    harness.wait_for_log(4, "snapshot installed").await;
    written.assert_all_stored(&harness.client_of_node(4, &harness.agent)).await;
}
