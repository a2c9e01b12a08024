//! Benchmarks appends to the write-ahead log on real files: one write and one fdatasync per batch,
//! including the callback.
//!
//! The files are in the temporary directory. Set `TMPDIR` to measure another disk. The baseline is
//! the disk's own fdatasync latency.

#![forbid(unsafe_code)]

mod timing;

use std::sync::mpsc;

use bytes::Bytes;
use holdfast_core::fs::StdFs;
use holdfast_replication::storage::wal::{LogEntry, Payload, Wal, WalOptions};
use holdfast_state::Position;

/// Size of an entry in bytes, about that of an escrow.
const ENTRY_BYTES: usize = 600;
/// Number of entries after which the start of the log is purged, so that the disk does not fill up.
const PURGE_AFTER_ENTRIES: u64 = 200_000;

fn main() -> anyhow::Result<()> {
    for entries_per_batch in [1_u32, 16, 128] {
        let batch = u64::from(entries_per_batch);
        let dir = tempfile::tempdir()?;
        let wal = Wal::open(StdFs, &dir.path().join("wal"), WalOptions::default())?;
        let payload = Payload::Command(Bytes::from(vec![7; ENTRY_BYTES]));
        let mut next = 0_u64;
        let name = format!("append an entry in a batch of {batch}");
        timing::measure_calls(&name, entries_per_batch, || {
            let entries = (next..next + batch)
                .map(|index| LogEntry { id: Position { term: 1, index }, payload: payload.clone() })
                .collect();
            next += batch;
            let durable = write(|done| wal.append(entries, done));
            assert!(durable, "the disk failed");
            if next % PURGE_AFTER_ENTRIES < batch {
                let upto = Position { term: 1, index: next - 1 };
                assert!(write(|done| wal.purge(upto, done)), "the disk failed");
            }
        });
        wal.close();
    }
    Ok(())
}

/// Submits a WAL operation and waits until it is durable.
fn write<E>(
    submit: impl FnOnce(holdfast_replication::storage::wal::DurableCallback) -> Result<(), E>,
) -> bool {
    let (sender, receiver) = mpsc::channel();
    let submitted = submit(Box::new(move |result| sender.send(result.is_ok()).unwrap_or_default()));
    submitted.is_ok() && receiver.recv() == Ok(true)
}
