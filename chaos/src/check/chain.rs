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

/// The hash of a record, and the first operation that returned it.
#[derive(Clone, Copy)]
struct ObservedHash<'a> {
    hash: &'a str,
    op: OpId,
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
    let mut listings = Vec::new();
    for call in &history.calls {
        let Some(Reply::AuditList { pages, records, head }) = call.reply() else { continue };
        let records = pages
            .iter()
            .filter_map(|page| history.pages.get(page.as_str()))
            .copied()
            .flatten()
            .chain(records)
            .collect();
        listings.push(AuditListing { op: call.op, node: call.node, records, head });
    }

    listings
}

/// Returns the audit listing with the most records.
pub(crate) fn longest<'a>(history: &History<'a>) -> Option<AuditListing<'a>> {
    listings(history).into_iter().max_by_key(|listing| listing.records.len())
}

pub(crate) fn check(history: &History<'_>) -> CheckResult {
    let claim = "the audit log has no gap, is the same on every server, and contains every head \
         that was ever returned";
    let mut result = CheckResult::new("chain", claim, "records and heads");

    let listings = listings(history);
    let mut listed_hashes: BTreeMap<u64, ObservedHash<'_>> = BTreeMap::new();
    for listing in &listings {
        check_contiguous(listing, &mut result);
        for record in &listing.records {
            result.count();
            let observation = ObservedHash { hash: &record.hash, op: listing.op };
            let first = *listed_hashes.entry(record.sequence).or_insert(observation);
            if first.hash != record.hash {
                let problem = format!("record {} has two hashes", record.sequence);
                result.violate([first.op, listing.op], problem);
                break;
            }
        }
    }
    check_heads(history, &listed_hashes, &mut result);

    let unread_node =
        history.final_nodes().into_iter().find(|node| !has_final_listing(history, *node));
    if let Some(reason) = history.final_phase_problem() {
        result.not_checked(reason);
    } else if let Some(node) = unread_node {
        result.not_checked(format!(
            "the audit log could not be read from node {node} in the final phase"
        ));
    }

    result
}

/// Returns whether a node listed the audit log in the final phase.
fn has_final_listing(history: &History<'_>, node: u64) -> bool {
    history
        .final_calls()
        .filter(|call| call.node == Some(node))
        .any(|call| matches!(call.reply(), Some(Reply::AuditList { .. })))
}

fn check_contiguous(listing: &AuditListing<'_>, result: &mut CheckResult) {
    let route = listing.node.map_or_else(String::new, |node| format!(" through node {node}"));
    for (expected, record) in (1_u64..).zip(&listing.records) {
        if record.sequence != expected {
            let problem =
                format!("the chain{route} has record {} after {}", record.sequence, expected - 1);
            result.violate([listing.op], problem);
            return;
        }
    }

    if let Some(last) = listing.records.last().filter(|last| last.hash != listing.head) {
        let problem =
            format!("the chain{route} ends at record {}, which is not its head", last.sequence);
        result.violate([listing.op], problem);
    }
}

fn check_heads(
    history: &History<'_>,
    listed_hashes: &BTreeMap<u64, ObservedHash<'_>>,
    result: &mut CheckResult,
) {
    let mut heads: BTreeMap<u64, ObservedHash<'_>> = BTreeMap::new();
    let mut later_heads = 0_u64;
    let last = listed_hashes.keys().next_back().copied().unwrap_or(0);

    for call in &history.calls {
        let Some(Reply::AuditHead { sequence, hash, .. }) = call.reply() else { continue };
        let is_log_empty = *sequence == 0;
        if is_log_empty {
            continue;
        }

        result.count();
        let first = *heads.entry(*sequence).or_insert(ObservedHash { hash, op: call.op });
        if first.hash != hash {
            let problem = format!("two heads at record {sequence} differ");
            result.violate([first.op, call.op], problem);
        }

        match listed_hashes.get(sequence) {
            Some(record) if record.hash != hash => {
                let problem = format!("the head at record {sequence} is not in the hash chain");
                result.violate([call.op, record.op], problem);
            }
            Some(_) => {}
            None if *sequence > last => later_heads = later_heads.saturating_add(1),
            None => {}
        }
    }

    if later_heads > 0 {
        result.notes.push(format!("{later_heads} heads lie beyond the last listing"));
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
