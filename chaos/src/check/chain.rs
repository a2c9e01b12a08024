//! Checks that the audit log has no gaps and is identical on every server.

use std::collections::BTreeMap;

use sha2::{Digest as _, Sha256};

use super::index::History;
use super::verdict::CheckResult;
use crate::history::{Audit, OpId, Reply};

/// The audit log as one operation listed it.
#[derive(Debug, Clone)]
pub(crate) struct AuditListing<'a> {
    pub(crate) op: OpId,
    pub(crate) node: Option<u64>,
    pub(crate) records: Vec<&'a Audit>,
    pub(crate) head: &'a str,
}

/// Returns the name of an audit page: the SHA-256 of its whole content, in hex.
pub(crate) fn page_name(records: &[Audit]) -> String {
    let mut sum = Sha256::new();
    for record in records {
        let Audit {
            sequence,
            action,
            outcome,
            request,
            device,
            protector,
            version,
            binding,
            count,
            hash,
        } = record;
        let fields = format!(
            "{sequence} {action} {outcome} {request} {device} {protector} {version} {binding} \
             {count} {hash}\n"
        );
        sum.update(fields.as_bytes());
    }

    hex::encode(sum.finalize())
}

/// Returns all audit listings. A page that is missing from the history appears as a gap.
pub(crate) fn listings<'a>(history: &History<'a>) -> Vec<AuditListing<'a>> {
    let listed = history.calls.iter().filter_map(|call| match call.ok() {
        Some((_, Reply::AuditList { pages, records, head })) => {
            let known = pages.iter().filter_map(|page| history.pages.get(page.as_str()));
            let paged = known.copied().flatten();
            let records = paged.chain(records).collect();
            Some(AuditListing { op: call.op, node: call.node, records, head })
        }
        Some(_) | None => None,
    });
    listed.collect()
}

/// Returns the audit listing with the most records.
pub(crate) fn longest<'a>(history: &History<'a>) -> Option<AuditListing<'a>> {
    listings(history).into_iter().max_by_key(|listed| listed.records.len())
}

pub(crate) fn check(history: &History<'_>) -> CheckResult {
    let claim = "the audit log has no gap, is the same on every server, and contains every head \
         that was ever returned";
    let mut result = CheckResult::new("chain", claim, "records and heads");

    let listings = listings(history);
    let mut known: BTreeMap<u64, (&str, OpId)> = BTreeMap::new();
    for listed in &listings {
        check_contiguous(listed, &mut result);
        for record in &listed.records {
            result.count();
            let (first_hash, first_op) =
                *known.entry(record.sequence).or_insert((&record.hash, listed.op));
            if first_hash != record.hash {
                let problem = format!("record {} has two hashes", record.sequence);
                result.violate([first_op, listed.op], problem);
                break;
            }
        }
    }
    check_heads(history, &known, &mut result);

    let nodes = history.final_nodes();
    let mut unread = nodes.iter().filter(|node| {
        let mut final_lists = history
            .final_calls()
            .filter(|(_, call)| matches!(call.ok(), Some((_, Reply::AuditList { .. }))));
        !final_lists.any(|(reader, _)| reader == **node)
    });

    if let Some(reason) = history.final_phase_problem() {
        result.not_checked(reason);
    } else if let Some(node) = unread.next() {
        result.not_checked(format!(
            "the audit log could not be read from node {node} in the final phase"
        ));
    }

    result
}

fn check_contiguous(listed: &AuditListing<'_>, result: &mut CheckResult) {
    let route = listed.node.map_or_else(String::new, |node| format!(" through node {node}"));
    for (expected, record) in (1_u64..).zip(&listed.records) {
        if record.sequence != expected {
            let problem =
                format!("the chain{route} has record {} after {}", record.sequence, expected - 1);
            result.violate([listed.op], problem);
            return;
        }
    }

    if let Some(last) = listed.records.last().filter(|last| last.hash != listed.head) {
        let problem =
            format!("the chain{route} ends at record {}, which is not its head", last.sequence);
        result.violate([listed.op], problem);
    }
}

fn check_heads(
    history: &History<'_>,
    known: &BTreeMap<u64, (&str, OpId)>,
    result: &mut CheckResult,
) {
    let mut heads: BTreeMap<u64, (&str, OpId)> = BTreeMap::new();
    let mut beyond = 0_u64;
    let last = known.keys().next_back().copied().unwrap_or(0);

    for call in &history.calls {
        let Some((_, Reply::AuditHead { sequence, hash, .. })) = call.ok() else { continue };
        if *sequence == 0 {
            continue;
        }

        result.count();
        let (first_hash, first_op) = *heads.entry(*sequence).or_insert((hash, call.op));
        if first_hash != hash {
            let problem = format!("two heads at record {sequence} differ");
            result.violate([first_op, call.op], problem);
        }

        match known.get(sequence) {
            Some((listed, op)) if listed != hash => {
                let problem = format!("the head at record {sequence} is not in the hash chain");
                result.violate([call.op, *op], problem);
            }
            Some(_) => {}
            None if *sequence > last => beyond = beyond.saturating_add(1),
            None => {}
        }
    }

    if beyond > 0 {
        result.notes.push(format!("{beyond} heads lie beyond the last listing"));
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{HistoryBuilder, assert_first_violation, filler, listing, ok};
    use super::super::verdict::Status;
    use super::*;
    use crate::history::{Audit, Call, Event};

    fn head(sequence: u64, hash: &str) -> Reply {
        Reply::AuditHead { sequence, hash: hash.to_owned(), index: sequence }
    }

    fn history_with(third: Vec<Audit>) -> HistoryBuilder {
        let mut builder = HistoryBuilder::new();
        builder.call(1, 2, Call::AuditHead, ok(head(2, "hash-2")));
        builder.phase(10, "final");
        for (node, records) in [(1, filler(4)), (2, filler(5)), (3, third)] {
            builder.call_on(Some(node), 20 + node, 30 + node, Call::AuditList, listing(records));
        }

        builder
    }

    #[track_caller]
    fn assert_violation(builder: &HistoryBuilder, words: &str) {
        assert_first_violation(&check(&History::new(&builder.events)), words);
    }

    #[test]
    fn listings_of_different_length_with_equal_hashes_pass() {
        let builder = history_with(filler(6));
        let result = check(&History::new(&builder.events));
        assert_eq!(result.status, Status::Held, "{result:?}");
    }

    #[test]
    fn different_hash_on_one_server_is_detected() {
        let mut records = filler(6);
        records[3].hash = "other".to_owned();
        assert_violation(&history_with(records), "record 4 has two hashes");
    }

    #[test]
    fn sequence_gap_is_detected() {
        let mut records = filler(6);
        records.remove(2);
        assert_violation(&history_with(records), "record 4 after 2");
    }

    #[test]
    fn head_that_is_not_on_the_chain_is_detected() {
        let mut builder = history_with(filler(6));
        builder.call(40, 41, Call::AuditHead, ok(head(3, "other")));
        assert_violation(&builder, "is not in the hash chain");

        let mut builder = history_with(filler(6));
        builder.call(40, 41, Call::AuditHead, ok(head(9, "one")));
        builder.call(42, 43, Call::AuditHead, ok(head(9, "two")));
        assert_violation(&builder, "two heads at record 9");
    }

    #[test]
    fn listing_missing_for_one_server_gives_not_checked() {
        let mut builder = history_with(filler(6));
        builder.events.truncate(builder.events.len() - 2);
        let result = check(&History::new(&builder.events));
        assert!(matches!(result.status, Status::NotChecked { .. }), "{result:?}");
    }

    #[test]
    fn paged_listing_equals_unpaged_listing() {
        let mut builder = history_with(filler(6));
        let first = filler(6)[..4].to_vec();
        let second = filler(6)[4..].to_vec();
        for (page, records) in [("a", first), ("b", second)] {
            builder.events.push(Event::AuditPage { page: page.to_owned(), records });
        }

        let reply = |pages: &[&str]| Reply::AuditList {
            pages: pages.iter().map(|page| (*page).to_owned()).collect(),
            records: vec![],
            head: "hash-6".to_owned(),
        };

        builder.call_on(Some(2), 50, 51, Call::AuditList, ok(reply(&["a", "b"])));
        assert_eq!(check(&History::new(&builder.events)).status, Status::Held);

        builder.call_on(Some(2), 52, 53, Call::AuditList, ok(reply(&["lost", "b"])));
        assert_violation(&builder, "record 5 after 0");
    }
}
