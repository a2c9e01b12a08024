//! Corrupts, truncates or deletes files of a stopped server, and checks that it then behaves as the
//! operations manual describes. The server must rebuild what it can and log that it did. Otherwise
//! it must refuse to start, and is replaced under a new node ID.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use super::{
    Fault, Injection, Step, TargetSelector, Targets, mark_at_risk, restart_stopped, select_targets,
};
use crate::env::{LogLine, RECOVERY_TIMEOUT, Server, World, files};

/// The kind of corruption.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Corruption {
    /// A flipped bit in the middle of the WAL.
    Log,
    /// A flipped bit in the vote.
    Vote,
    /// A flipped bit in the newest snapshot.
    Snapshot,
    /// A flipped bit in the state store.
    StateStore,
    /// The state store is deleted.
    NoStateStore,
    /// A partially written batch at the end of the WAL.
    TornTail,
}

/// Corrupts the files of a stopped server.
pub(crate) struct Damage(pub(crate) Corruption);

/// Size in bytes of the header of a WAL segment.
const SEGMENT_HEADER_BYTES: usize = 512;
/// Size in bytes of the header of a batch.
const BATCH_HEADER_BYTES: usize = 32;
const MAGIC: &[u8] = b"HFB1";
/// Record type of a vote.
const VOTE: u8 = 4;

/// The location of a batch in a WAL segment.
#[derive(Debug, Clone)]
struct Batch {
    segment: PathBuf,
    at: usize,
    length: usize,
    kind: u8,
}

fn parse_batches(segment: &Path, bytes: &[u8]) -> Vec<Batch> {
    let mut batches = Vec::new();
    let mut at = SEGMENT_HEADER_BYTES;

    // Read the batch header and one more byte, which is the type of the batch's first record. Bytes
    // 4 to 7 of the header hold the length of the payload. Batches are aligned to 8 bytes.
    while let Some(head) =
        bytes.get(at..at + BATCH_HEADER_BYTES + 1).filter(|head| head.starts_with(MAGIC))
    {
        let Some(field) = head.get(4..8).and_then(|field| field.try_into().ok()) else { break };
        let Ok(length) = usize::try_from(u32::from_le_bytes(field)) else { break };

        let Some(&kind) = head.last() else { break };
        let length = BATCH_HEADER_BYTES + length;
        batches.push(Batch { segment: segment.to_owned(), at, length, kind });
        at += length.next_multiple_of(8);
    }

    batches
}

/// Returns all batches of a WAL, in order.
fn read_batches(wal: &Path) -> anyhow::Result<Vec<Batch>> {
    let mut batches = Vec::new();
    for segment in files::entries(wal) {
        let bytes = std::fs::read(&segment).with_context(|| segment.display().to_string())?;
        batches.extend(parse_batches(&segment, &bytes));
    }
    Ok(batches)
}

/// Flips a bit in a file and reads it back. Returns a description of the old and new value.
fn flip_bit(path: &Path, offset: usize) -> anyhow::Result<String> {
    let mut bytes = std::fs::read(path).with_context(|| path.display().to_string())?;
    let byte = bytes.get_mut(offset).with_context(|| format!("{} is too short", path.display()))?;
    let before = *byte;
    *byte ^= 4;
    files::write(path, &bytes)?;

    let after = std::fs::read(path)?.get(offset).copied();
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    match after {
        Some(after) if after != before => {
            Ok(format!("byte {offset} of {name} was {before:#04x} and is {after:#04x}"))
        }
        _ => bail!("byte {offset} of {name} is as it was"),
    }
}

fn newest_snapshot(data: &Path) -> Option<PathBuf> {
    files::entries(&data.join("snapshots"))
        .into_iter()
        .rfind(|path| path.extension().is_some_and(|ending| ending == "snap"))
}

/// Returns true if the server has published a snapshot.
pub(super) fn has_snapshot(server: &Server) -> bool {
    newest_snapshot(&server.data_dir()).is_some()
}

/// Applies the corruption and describes it. Returns `None` if there is nothing to corrupt.
fn apply_corruption(
    corruption: Corruption,
    data: &Path,
    rng: &mut StdRng,
) -> anyhow::Result<Option<String>> {
    match corruption {
        Corruption::Log => {
            let wal_batches = read_batches(&data.join("wal"))?;
            // Skip the last 20 batches, because the server could mistake corruption there for a
            // torn tail.
            let Some(upper) = wal_batches.len().checked_sub(20).filter(|upper| *upper > 0) else {
                return Ok(None);
            };
            let Some(batch) = wal_batches.get(rng.random_range(0..upper)) else { return Ok(None) };
            let offset = batch.at + rng.random_range(BATCH_HEADER_BYTES..batch.length);
            flip_bit(&batch.segment, offset).map(Some)
        }
        Corruption::Vote => {
            let wal_batches = read_batches(&data.join("wal"))?;
            let Some(batch) = wal_batches.iter().rfind(|batch| batch.kind == VOTE) else {
                return Ok(None);
            };
            flip_bit(&batch.segment, batch.at + BATCH_HEADER_BYTES + 8).map(Some)
        }
        Corruption::Snapshot => {
            let Some(path) = newest_snapshot(data) else { return Ok(None) };
            let length = usize::try_from(std::fs::metadata(&path)?.len())?;
            flip_bit(&path, rng.random_range(64.min(length - 1)..length)).map(Some)
        }
        Corruption::StateStore => {
            let mut paths = files::all_below(&data.join("state"));
            paths.retain(|path| {
                path.ends_with("db") || path.parent().is_some_and(|dir| dir.ends_with("values"))
            });
            let Some(path) = paths.choose(rng) else { return Ok(None) };
            let length = usize::try_from(std::fs::metadata(path)?.len())?;
            flip_bit(path, rng.random_range(0..length)).map(Some)
        }
        Corruption::NoStateStore => {
            let state_dir = data.join("state");
            let count = files::all_below(&state_dir).len();
            std::fs::remove_dir_all(&state_dir).context("deleting the state store")?;
            Ok(Some(format!("{count} files of the state store were deleted")))
        }
        Corruption::TornTail => append_torn_batch(&data.join("wal"), rng),
    }
}

/// Appends the start of a batch with the next number, like a write interrupted by a power failure.
fn append_torn_batch(wal: &Path, rng: &mut StdRng) -> anyhow::Result<Option<String>> {
    let wal_batches = read_batches(wal)?;
    let Some(last) = wal_batches.last() else { return Ok(None) };
    let mut bytes = std::fs::read(&last.segment)?;
    let Some(mut torn) = bytes.get(last.at..last.at + last.length).map(<[u8]>::to_vec) else {
        return Ok(None);
    };

    // Bytes 8 to 15 of the header hold the batch number.
    let field = torn
        .get(8..16)
        .and_then(|field| field.try_into().ok())
        .context("a batch without a number")?;
    let number = u64::from_le_bytes(field) + 1;
    torn.splice(8..16, number.to_le_bytes());
    // Cut off the end of the batch. Its checksum is still that of the copied batch.
    torn.truncate(rng.random_range(9..torn.len()));

    let offset = last.at + last.length.next_multiple_of(8);
    if bytes.len() < offset + torn.len() {
        return Ok(None);
    }
    bytes.splice(offset..offset + torn.len(), torn.iter().copied());
    files::write(&last.segment, &bytes)?;
    Ok(Some(format!("{} bytes of batch {number} were written at offset {offset}", torn.len())))
}

impl Damage {
    /// Stops the server to suit the corruption: cleanly for bit flips, with SIGKILL for a torn
    /// tail.
    async fn stop(&self, server: &Server) -> anyhow::Result<()> {
        if self.0 == Corruption::TornTail { server.kill().await } else { server.stop().await }
    }

    /// Starts the server and compares its reaction with the documented one. Whatever the reaction,
    /// the host ends up as a healthy member if possible, so that this fault does not affect the
    /// evaluation of later ones.
    async fn observe_reaction(&self, world: &World, server: &Server) -> anyhow::Result<Reaction> {
        let log_offset = server.log_length();
        let pid = server.spawn().await?;
        world.registry().register_process(pid);

        let refuses = matches!(self.0, Corruption::Log | Corruption::Vote);
        let exit_status = if refuses {
            server.wait_ended(RECOVERY_TIMEOUT).await.ok().flatten()
        } else {
            self.wait_for_message(server, log_offset).await?
        };

        let lines = server.lines_since(log_offset);
        let process = match exit_status {
            Some(status) => ProcessState::Ended(status.code()),
            None => ProcessState::Running,
        };
        let reaction = judge_reaction(self.0, process, &lines);

        if refuses || exit_status.is_some() {
            let replacement = world.replace(server).await?;
            let replaced = format!("; node {} replaced node {}", replacement.new, replacement.old);
            return Ok(reaction
                .map(|logged| logged + &replaced)
                .map_err(|logged| logged + &replaced));
        }

        if let Err(error) = world.wait_healthy().await {
            return Ok(Err(format!(
                "the cluster did not become healthy: {error:#}; log: {}",
                reaction_text(&reaction)
            )));
        }

        // The cluster is healthy, but the server must not have crashed in the meantime.
        match server.ended().await? {
            Some(status) => Ok(Err(format!("it ended ({status}): {}", server.last_line()))),
            None => Ok(reaction),
        }
    }

    /// Waits until the server logs the expected message, exits, or the timeout expires. Returns the
    /// exit status if it exited.
    async fn wait_for_message(
        &self,
        server: &Server,
        log_offset: u64,
    ) -> anyhow::Result<Option<std::process::ExitStatus>> {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        loop {
            if let Some(status) = server.ended().await? {
                return Ok(Some(status));
            }

            let logged =
                judge_reaction(self.0, ProcessState::Running, &server.lines_since(log_offset))
                    .is_ok();
            if logged || Instant::now() >= deadline {
                return Ok(None);
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

fn reaction_text(reaction: &Reaction) -> &str {
    match reaction {
        Ok(logged) | Err(logged) => logged,
    }
}

/// A description of a server's reaction to corruption: `Ok` if it is the documented one.
type Reaction = Result<String, String>;

/// The exit code of a server that refuses to start.
const EXIT_START_FAILED: i32 = 1;
/// The last log message of a server that refuses to start.
const REFUSAL_MESSAGE: &str = "the server can't start";

/// Returns the log messages that show the documented reaction; one of them must appear verbatim. If
/// the server must refuse to start, returns instead how the `error` field of its
/// [`REFUSAL_MESSAGE`] line must begin.
const fn expected_messages(harm: Corruption) -> &'static [&'static str] {
    match harm {
        Corruption::Log | Corruption::Vote => &["the log is damaged"],
        Corruption::Snapshot => &["skipping a damaged snapshot", "a published snapshot is damaged"],
        // The flipped bit may lie outside every record. The server then finds nothing to rebuild,
        // and only logs that it checks all records.
        Corruption::StateStore => &[
            "the state store is discarded and rebuilt",
            "the state store was not closed cleanly: checking all its records",
        ],
        Corruption::NoStateStore => &[
            "the state store is discarded and rebuilt",
            "the state store is empty; replaying the log from its beginning",
        ],
        Corruption::TornTail => &["a torn tail of the log is dropped"],
    }
}

/// The state of a server's process after its start with corrupted files.
#[derive(Debug, Clone, Copy)]
enum ProcessState {
    Running,
    /// The process has ended with this exit code, or without one if a signal terminated it.
    Ended(Option<i32>),
}

/// Compares a server's reaction with the expected one.
fn judge_reaction(harm: Corruption, process: ProcessState, lines: &[LogLine]) -> Reaction {
    let last = lines.last().map_or_else(|| "nothing".to_owned(), ToString::to_string);
    match (harm, process) {
        (Corruption::Log | Corruption::Vote, ProcessState::Ended(Some(EXIT_START_FAILED))) => {
            let error = lines
                .last()
                .filter(|line| line.message == REFUSAL_MESSAGE)
                .map(|line| line.field("error"))
                .unwrap_or_default();
            let names_cause =
                expected_messages(harm).iter().any(|prefix| error.starts_with(prefix));
            if names_cause {
                Ok(format!("it refused to start: {error}"))
            } else {
                Err(format!("it refused with: {last}"))
            }
        }
        (Corruption::Log | Corruption::Vote, ProcessState::Running) => {
            Err(format!("it should refuse to start, and runs; log: {last}"))
        }
        (_, ProcessState::Ended(code)) => Err(format!("it ended with {code:?}: {last}")),
        (_, ProcessState::Running) => lines
            .iter()
            .find(|line| expected_messages(harm).contains(&line.message.as_str()))
            .map(|line| format!("it started: {line}"))
            .ok_or_else(|| format!("it started without logging the corruption; log: {last}")),
    }
}

impl Fault for Damage {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let selector = if self.0 == Corruption::Snapshot {
                TargetSelector::WithSnapshot
            } else {
                TargetSelector::Any
            };
            let Targets { servers, name: target } = select_targets(world, selector, rng).await?;
            let server = *servers.first().context("no target server")?;

            mark_at_risk(&servers);
            self.stop(server).await?;
            let Some(damage) = apply_corruption(self.0, &server.data_dir(), rng)? else {
                return Ok(Injection::skipped(&servers, target, "there is nothing yet to damage"));
            };

            let injection = Injection::observed(&servers, target, "");
            let reaction =
                self.observe_reaction(world, server).await.with_context(|| damage.clone())?;

            let seen = format!("{damage}; {}", reaction_text(&reaction));
            let description = format!("{:?} at {}: {seen}", self.0, injection.target);
            world.record_finding("damage", reaction.is_err(), description);
            Ok(Injection { effect: crate::history::Effect::Installed { seen }, ..injection })
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(restart_stopped(world))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng as _;

    fn segment(path: &Path, batches: u64) {
        let mut bytes = vec![0; SEGMENT_HEADER_BYTES];
        for number in 1..=batches {
            let mut batch = [MAGIC, &40_u32.to_le_bytes(), &number.to_le_bytes()].concat();
            batch.resize(BATCH_HEADER_BYTES + 40, 1);
            batch[BATCH_HEADER_BYTES] = if number == 2 { VOTE } else { 2 };
            bytes.extend(batch);
        }

        bytes.resize(bytes.len() + 4096, 0);
        files::write(path, &bytes).unwrap();
    }

    #[test]
    fn torn_batch_is_appended_after_the_last_batch() {
        let dir = tempfile::tempdir().unwrap();
        let wal = dir.path().join("wal");
        std::fs::create_dir(&wal).unwrap();
        let path = wal.join("0000000000000000.log");
        segment(&path, 30);
        assert_eq!(read_batches(&wal).unwrap().len(), 30);

        let mut rng = StdRng::seed_from_u64(1);
        let before = std::fs::read(&path).unwrap();
        let torn = apply_corruption(Corruption::TornTail, dir.path(), &mut rng).unwrap().unwrap();
        assert!(torn.contains("batch 31"), "{torn}");

        let after = std::fs::read(&path).unwrap();
        let end = SEGMENT_HEADER_BYTES + 30 * (BATCH_HEADER_BYTES + 40);
        assert!(after[..end] == before[..end] && after.len() == before.len());
        assert!(after[end..].starts_with(MAGIC));
    }

    #[test]
    fn corruption_changes_one_byte_of_its_target() {
        let dir = tempfile::tempdir().unwrap();
        let wal = dir.path().join("wal");
        std::fs::create_dir(&wal).unwrap();
        let path = wal.join("0000000000000000.log");
        segment(&path, 30);
        let before = std::fs::read(&path).unwrap();

        let mut rng = StdRng::seed_from_u64(1);
        apply_corruption(Corruption::Vote, dir.path(), &mut rng).unwrap().unwrap();
        let after = std::fs::read(&path).unwrap();

        let changed: Vec<_> = (0..before.len()).filter(|at| before[*at] != after[*at]).collect();
        assert_eq!(
            changed,
            [SEGMENT_HEADER_BYTES + (BATCH_HEADER_BYTES + 40) + BATCH_HEADER_BYTES + 8],
            "the vote is in the second batch"
        );
        assert_eq!(
            apply_corruption(Corruption::Snapshot, dir.path(), &mut rng).unwrap(),
            None,
            "there is none"
        );
    }

    /// The exit code of a running server that has met a fatal error.
    const EXIT_FATAL: i32 = 70;

    fn logged(message: &str, error: &str) -> LogLine {
        let line = serde_json::json!({
            "timestamp": "", "level": "ERROR", "message": message, "error": error,
        });
        LogLine::parse(&line.to_string()).unwrap()
    }

    #[test]
    fn corrupt_wal_must_be_refused_with_the_reason() {
        let right = [
            logged("x", ""),
            logged(REFUSAL_MESSAGE, "the log is damaged: batch 3 (file a, offset 9)"),
        ];
        assert!(
            judge_reaction(Corruption::Log, ProcessState::Ended(Some(EXIT_START_FAILED)), &right)
                .is_ok()
        );

        let wrong = [logged(REFUSAL_MESSAGE, "IDENTITY is damaged")];
        assert!(
            judge_reaction(Corruption::Log, ProcessState::Ended(Some(EXIT_START_FAILED)), &wrong)
                .is_err()
        );
        assert!(
            judge_reaction(Corruption::Vote, ProcessState::Running, &right)
                .unwrap_err()
                .contains("should refuse")
        );
        assert!(
            judge_reaction(Corruption::Vote, ProcessState::Ended(None), &right).is_err(),
            "a panic is no answer"
        );
        assert!(
            judge_reaction(Corruption::Vote, ProcessState::Ended(Some(EXIT_FATAL)), &right)
                .is_err()
        );
    }

    #[test]
    fn recoverable_corruption_must_be_repaired_and_logged() {
        for harm in [
            Corruption::Snapshot,
            Corruption::StateStore,
            Corruption::NoStateStore,
            Corruption::TornTail,
        ] {
            for message in expected_messages(harm) {
                assert!(
                    judge_reaction(
                        harm,
                        ProcessState::Running,
                        &[logged(message, ""), logged("x", "")]
                    )
                    .is_ok()
                );
            }
            assert!(
                judge_reaction(harm, ProcessState::Running, &[logged("ready to serve", "")])
                    .is_err(),
                "{harm:?}"
            );
            assert!(
                judge_reaction(
                    harm,
                    ProcessState::Ended(Some(EXIT_START_FAILED)),
                    &[logged(REFUSAL_MESSAGE, "")]
                )
                .is_err(),
                "{harm:?}"
            );
        }
    }
}
