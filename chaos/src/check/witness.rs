//! Checks linearizability with the Raft log as a witness: every acknowledged entry reports its log
//! position, and every linearizable read reports its read index.
//!
//! The check is linear in the length of the history, so it scales to runs of any length. It
//! verifies that positions follow real time, that each index has one entry, and that a read sees
//! every write that was acknowledged before the read began or that precedes its read index.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::index::{Ack, History, Record, Success};
use super::verdict::CheckResult;
use crate::history::{Call, Micros, OpId, Position, Reply};

/// An acknowledged log entry.
struct Entry {
    op: OpId,
    /// Time of the first invocation.
    from: Micros,
    /// Time of the first acknowledgement.
    to: Micros,
    position: Position,
}

pub(crate) fn check(history: &History<'_>) -> CheckResult {
    let claim = "log positions follow real time, and reads see every entry before their index";
    let mut result = CheckResult::new("witness", claim, "log positions");

    let entries = acknowledged_entries(history);
    check_unique_positions(&entries, &mut result);
    let reads = linearizable_reads(history);
    check_real_time_order(&entries, &reads, &mut result);
    check_read_contents(history, &mut result);

    if result.checked == 0 {
        result.not_checked("nothing was acknowledged".to_owned());
    }
    result
}

/// Returns every acknowledged write, search and disclosure. Searches and disclosures are log
/// entries too.
fn acknowledged_entries(history: &History<'_>) -> Vec<Entry> {
    let writes = history.writes.iter().filter_map(|write| {
        let ack = write.ack?;
        Some(Entry { op: ack.op, from: write.first, to: ack.at, position: ack.position })
    });
    let others = history.calls.iter().filter_map(|call| match call.ok() {
        Some(Success {
            at,
            reply: Reply::Find { position, .. } | Reply::Disclose { position, .. },
        }) => Some(Entry { op: call.op, from: call.at, to: at, position: *position }),
        Some(_) | None => None,
    });
    writes.chain(others).collect()
}

fn check_unique_positions(entries: &[Entry], result: &mut CheckResult) {
    let mut by_index: BTreeMap<u64, &Entry> = BTreeMap::new();
    for entry in entries {
        let index = entry.position.index;
        let other = by_index.insert(index, entry);
        result.count();
        if let Some(other) = other {
            result.violate([other.op, entry.op], format!("two entries lie at log index {index}"));
        }
    }

    let mut last: Option<&Entry> = None;
    for entry in by_index.values() {
        if let Some(last) = last.filter(|last| last.position.term > entry.position.term) {
            let index = entry.position.index;
            let term = entry.position.term;
            let problem = format!(
                "log index {index} is of term {term}, but an earlier one is of term {}",
                last.position.term
            );
            result.violate([last.op, entry.op], problem);
        }
        last = Some(entry);
    }
}

/// A linearizable read with its invocation time and read index.
struct Read {
    op: OpId,
    from: Micros,
    index: u64,
}

fn linearizable_reads(history: &History<'_>) -> Vec<Read> {
    let mut reads = Vec::new();
    for call in &history.calls {
        let index = match (call.call, call.reply()) {
            (Call::ReadDevice { .. }, Some(Reply::Device { index, .. }))
            | (_, Some(Reply::AuditHead { index, .. })) => *index,
            _ => continue,
        };

        // The response for an unknown device carries no read index, which is recorded as 0.
        let has_read_index = index > 0;
        if has_read_index {
            reads.push(Read { op: call.op, from: call.at, index });
        }
    }

    reads
}

enum Moment<'m> {
    Invoked(OpId, u64),
    Acknowledged(&'m Entry),
}

/// Checks that each operation has a higher log index than every entry that was acknowledged before
/// the operation was invoked.
fn check_real_time_order(entries: &[Entry], reads: &[Read], result: &mut CheckResult) {
    let mut moments = Vec::new();
    for entry in entries {
        moments.push((entry.from, Moment::Invoked(entry.op, entry.position.index)));
        moments.push((entry.to, Moment::Acknowledged(entry)));
    }
    for read in reads {
        // A read sees the entry at its read index, so it is ordered like an entry at the next
        // index.
        moments.push((read.from, Moment::Invoked(read.op, read.index.saturating_add(1))));
    }
    // At equal times, invocations sort first, so that the two operations count as concurrent.
    moments.sort_by_key(|(at, moment)| (*at, matches!(moment, Moment::Acknowledged(_))));

    let mut highest: Option<&Entry> = None;
    for (_, moment) in moments {
        match moment {
            Moment::Acknowledged(entry) => {
                if highest.is_none_or(|highest| highest.position.index < entry.position.index) {
                    highest = Some(entry);
                }
            }
            Moment::Invoked(op, index) => {
                result.count();
                if let Some(earlier) = highest.filter(|earlier| earlier.position.index >= index) {
                    let problem = format!(
                        "call {op} was sent after call {} had been acknowledged at log index {}, \
                         but its own log position is earlier",
                        earlier.op, earlier.position.index
                    );
                    result.violate([earlier.op, op], problem);
                }
            }
        }
    }
}

/// A version of a volume, and the operation that acknowledged it.
struct AcknowledgedVersion {
    version: u32,
    op: OpId,
}

/// Acknowledged versions of each volume by log index.
type Versions = BTreeMap<Uuid, BTreeMap<u64, AcknowledgedVersion>>;

fn check_read_contents(history: &History<'_>, result: &mut CheckResult) {
    let mut volumes: Versions = BTreeMap::new();
    let mut devices: BTreeMap<Uuid, Vec<Uuid>> = BTreeMap::new();
    let mut keys: BTreeMap<Uuid, BTreeMap<u32, Ack>> = BTreeMap::new();
    for write in &history.writes {
        let Some(ack) = write.ack else { continue };

        let versions = volumes.entry(write.volume).or_default();
        if versions.is_empty() {
            devices.entry(write.device).or_default().push(write.volume);
        }
        versions
            .insert(ack.position.index, AcknowledgedVersion { version: ack.version, op: ack.op });

        keys.entry(write.protector).or_default().insert(ack.version, ack);
    }

    for call in &history.calls {
        match (call.call, call.reply()) {
            (
                Call::ReadDevice { device } | Call::ReadDeviceStale { device },
                Some(Reply::Device { volumes: answer, index, .. }),
            ) if *index > 0 => {
                let ids = devices.get(device).map(Vec::as_slice).unwrap_or_default();
                check_read(call, answer, *index, ids, &volumes, result);
            }
            (Call::Find { .. }, Some(Reply::Find { keys: answer, position, .. })) => {
                for (protector, version) in answer {
                    let ack = keys.get(protector).and_then(|versions| versions.get(version));
                    result.count();
                    if let Some(ack) = ack
                        && ack.position.index > position.index
                    {
                        let problem = format!(
                            "a search at log index {} knows version {version} of {protector}, \
                             which lies at {}",
                            position.index, ack.position.index
                        );
                        result.violate([ack.op, call.op], problem);
                    }
                }
            }
            _ => {}
        }
    }
}

fn check_read(
    call: &Record<'_>,
    answer: &[(Uuid, u32, Uuid)],
    index: u64,
    ids: &[Uuid],
    volumes: &Versions,
    result: &mut CheckResult,
) {
    for id in ids {
        let Some(versions) = volumes.get(id) else { continue };
        let read_version =
            answer.iter().find(|(volume, ..)| volume == id).map_or(0, |(_, version, _)| *version);

        result.count();
        // The read must return at least the last version that was acknowledged at or before its
        // read index. It may return a newer version, which an unacknowledged write created.
        let last_acknowledged = versions.range(..=index).next_back();
        if let Some((at, AcknowledgedVersion { version, op })) = last_acknowledged
            && *version > read_version
        {
            let problem = format!(
                "a read at log index {index} finds version {read_version} of volume {id}, but \
                 version {version} lies at {at}"
            );
            result.violate([*op, call.op], problem);
        }
        // Even a version from after the read index is allowed: the server takes the index at the
        // start of the read, and keeps applying entries while it reads the records.
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{
        DEVICE, HistoryBuilder, VOLUME, at_index, device, disclose, disclosed, escrow, id, ok,
        receipt,
    };
    use super::super::verdict::Status;
    use super::*;

    const READ: Call = Call::ReadDevice { device: DEVICE };
    const STALE: Call = Call::ReadDeviceStale { device: DEVICE };

    fn valid_history() -> HistoryBuilder {
        let mut builder = HistoryBuilder::new();
        builder.call(1, 4, escrow(1, 0), receipt(1, 1, 10));
        builder.call(2, 3, STALE, device(0, 0, 4));
        builder.call(5, 6, READ, device(1, 1, 10));
        builder.call(7, 8, disclose(1, 1), disclosed(1, 1, 11));
        builder.call(9, 10, escrow(2, 1), receipt(2, 2, 12));
        builder.call(11, 12, STALE, device(1, 1, 11));
        builder
    }

    #[track_caller]
    fn assert_violation(builder: &HistoryBuilder, words: &str) {
        let result = check(&History::new(&builder.events));
        assert_eq!(result.status, Status::Violated);
        let messages: Vec<_> =
            result.violations.iter().map(|violation| violation.what.as_str()).collect();
        assert!(messages.iter().any(|message| message.contains(words)), "{messages:?}");
    }

    #[test]
    fn positions_in_real_time_order_pass() {
        let builder = valid_history();
        let result = check(&History::new(&builder.events));
        assert_eq!(result.status, Status::Held, "{result:?}");
        assert!(result.checked >= 8);
    }

    #[test]
    fn write_ordered_before_an_acknowledged_write_is_detected() {
        let mut builder = valid_history();
        builder.call(20, 21, escrow(3, 2), receipt(3, 3, 9));
        assert_violation(&builder, "its own log position is earlier");
    }

    #[test]
    fn linearizable_read_at_an_old_index_is_detected_on_any_device() {
        let mut builder = valid_history();
        let reply = Reply::Device { volumes: vec![], index: 11, age_ms: 0 };
        builder.call(20, 21, Call::ReadDevice { device: id(77) }, ok(reply));
        assert_violation(&builder, "its own log position is earlier");
    }

    #[test]
    fn stale_read_missing_a_write_before_its_index_is_detected() {
        let mut builder = valid_history();
        builder.call(20, 21, STALE, device(1, 1, 12));
        assert_violation(&builder, "finds version 1");
    }

    #[test]
    fn search_that_sees_a_later_entry_is_detected() {
        let mut builder = valid_history();
        let reply = Reply::Find { keys: vec![(id(0x2002), 2)], audit: 1, position: at_index(11) };
        let query = format!("volume {DEVICE} {VOLUME}");
        builder.call(8, 20, Call::Find { request: id(9), query }, ok(reply));
        assert_violation(&builder, "which lies at 12");
    }

    #[test]
    fn duplicate_index_and_decreasing_term_are_detected() {
        let mut builder = valid_history();
        builder.call(20, 21, disclose(1, 1), disclosed(1, 1, 12));
        assert_violation(&builder, "two entries lie at log index 12");

        let mut builder = valid_history();
        let position = Position { term: 0, index: 14 };
        let reply = Reply::Find { keys: vec![], audit: 1, position };
        builder.call(20, 21, Call::Find { request: id(9), query: String::new() }, ok(reply));
        assert_violation(&builder, "is of term 0");
    }
}
