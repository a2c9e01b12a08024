//! Checks that no acknowledged escrow is lost: in the final phase, every server lists every
//! acknowledged version and discloses the correct recovery key for each requested version.
//!
//! A search by volume lists all versions and uses no quota, so every version is looked up on every
//! server. The number of disclosures is limited by the operators' quotas, so the result reports how
//! many versions were disclosed, per server and in total.
//!
//! The only exception is a version that was deliberately deleted, which must then be gone.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::deleted::deleted_keys;
use super::index::{History, KeyVersion, Record};
use super::verdict::CheckResult;
use crate::history::{Call, OpId, Outcome, Reply};

struct Escrowed<'a> {
    op: OpId,
    volume: Uuid,
    key: &'a str,
    /// The audit record of the version's deliberate deletion.
    deleted: Option<u64>,
}

impl Escrowed<'_> {
    /// Returns whether the version had been deleted when the given audit record was written.
    fn is_deleted_before(&self, record: u64) -> bool {
        self.deleted.is_some_and(|deleted| deleted < record)
    }
}

/// The result of a search.
struct Listing {
    op: OpId,
    /// The sequence number of the search's audit record. A refusal names no record and gets
    /// `u64::MAX`, so that it counts as later than every deletion.
    audit: u64,
    keys: BTreeSet<KeyVersion>,
}

pub(crate) fn check(history: &History<'_>) -> CheckResult {
    let claim = "every server lists every acknowledged key version at the end unless it was \
         deliberately deleted, and discloses the correct recovery key";
    let mut result = CheckResult::new("lost", claim, "acknowledged versions through each server");

    let mut keys: BTreeMap<KeyVersion, Escrowed<'_>> = BTreeMap::new();
    let from = history.final_from().unwrap_or(u64::MAX);
    let deletions = deleted_keys(history);
    for write in &history.writes {
        if let Some(ack) = write.ack.filter(|ack| ack.at < from) {
            let key = KeyVersion { protector: write.protector, version: ack.version };
            let deleted = deletions.get(&key).copied();
            keys.insert(
                key,
                Escrowed { op: ack.op, volume: write.volume, key: write.key, deleted },
            );
        }
    }

    // Do not return here: even if the final phase missed some servers, the servers that it did read
    // are checked.
    if let Some(reason) = history.final_phase_problem() {
        result.not_checked(reason);
    }
    if keys.is_empty() {
        result.not_checked("no escrow was acknowledged".to_owned());
        return result;
    }

    let mut opened_anywhere: BTreeSet<KeyVersion> = BTreeSet::new();
    for node in history.final_nodes() {
        let calls = history.final_calls().filter(|call| call.node == Some(node));
        let reads = FinalReads::new(calls, &keys, &mut result);
        let missing = check_listed(node, &keys, &reads, &mut result);

        let opened = reads.opened.len();
        result
            .notes
            .push(format!("node {node}: {opened} of {} versions were disclosed", keys.len()));
        if opened == 0 {
            result.not_checked(format!("no key was disclosed through node {node}"));
        } else if missing > 0 {
            result.not_checked(format!("{missing} versions were not queried through node {node}"));
        }
        opened_anywhere.extend(reads.opened);
    }

    let total = keys.len();
    result
        .notes
        .push(format!("{} of {total} versions were disclosed in all", opened_anywhere.len()));
    result
}

/// The final phase's observations on one server.
struct FinalReads {
    /// The results of each search by volume.
    lists: BTreeMap<Uuid, Vec<Listing>>,
    finds: BTreeMap<Uuid, Vec<Listing>>,
    opened: BTreeSet<KeyVersion>,
}

impl FinalReads {
    fn new<'r, 'a: 'r>(
        calls: impl Iterator<Item = &'r Record<'a>>,
        keys: &BTreeMap<KeyVersion, Escrowed<'_>>,
        result: &mut CheckResult,
    ) -> Self {
        let mut reads =
            Self { lists: BTreeMap::new(), finds: BTreeMap::new(), opened: BTreeSet::new() };
        for call in calls {
            match (call.call, call.outcome()) {
                (Call::Find { query, .. }, Some(outcome)) => {
                    let Some(listing) = listing_from_outcome(call.op, outcome) else { continue };
                    let volume = query
                        .strip_prefix("volume ")
                        .and_then(|ids| ids.split(' ').nth(1))
                        .and_then(|id| id.parse::<Uuid>().ok());
                    if let Some(volume) = volume {
                        reads.lists.entry(volume).or_default().push(listing);
                    } else if let Ok(protector) = query.parse() {
                        reads.finds.entry(protector).or_default().push(listing);
                    }
                }
                (Call::Disclose { protector, version, .. }, Some(outcome)) => {
                    let key = KeyVersion { protector: *protector, version: *version };
                    reads.check_disclosure(call.op, key, outcome, keys, result);
                }
                _ => {}
            }
        }

        reads
    }

    fn check_disclosure(
        &mut self,
        op: OpId,
        requested: KeyVersion,
        outcome: &Outcome,
        keys: &BTreeMap<KeyVersion, Escrowed<'_>>,
        result: &mut CheckResult,
    ) {
        let Some(escrowed) = keys.get(&requested) else { return };
        let KeyVersion { protector, version } = requested;

        match outcome {
            Outcome::Ok { reply: Reply::Disclose { key, version: answered, audit, .. } } => {
                result.count();

                if escrowed.is_deleted_before(*audit) {
                    let problem =
                        format!("version {version} of {protector} was deleted and disclosed");
                    result.violate([escrowed.op, op], problem);
                }

                if key != escrowed.key || *answered != version {
                    let problem = format!(
                        "version {version} of {protector} discloses another key than was escrowed"
                    );
                    result.violate([escrowed.op, op], problem);
                }

                self.opened.insert(requested);
            }
            Outcome::Refused { reason, .. }
                if reason == "UNKNOWN_KEY" && escrowed.deleted.is_none() =>
            {
                let problem =
                    format!("version {version} of {protector} was acknowledged and is not known");
                result.violate([escrowed.op, op], problem);
            }
            Outcome::Ok { .. } | Outcome::Refused { .. } | Outcome::Unknown { .. } => {}
        }
    }
}

/// Returns what a search found. A volume or device that is unknown has no keys.
fn listing_from_outcome(op: OpId, outcome: &Outcome) -> Option<Listing> {
    match outcome {
        Outcome::Ok { reply: Reply::Find { keys, audit, .. } } => {
            let keys = keys
                .iter()
                .map(|&(protector, version)| KeyVersion { protector, version })
                .collect();
            Some(Listing { op, audit: *audit, keys })
        }
        Outcome::Refused { reason, .. }
            if matches!(reason.as_str(), "UNKNOWN_VOLUME" | "UNKNOWN_DEVICE") =>
        {
            Some(Listing { op, audit: u64::MAX, keys: BTreeSet::new() })
        }
        Outcome::Ok { .. } | Outcome::Refused { .. } | Outcome::Unknown { .. } => None,
    }
}

/// Checks that a server listed every acknowledged version until its deletion, and not afterwards.
/// Returns the number of versions that were never queried.
fn check_listed(
    node: u64,
    keys: &BTreeMap<KeyVersion, Escrowed<'_>>,
    reads: &FinalReads,
    result: &mut CheckResult,
) -> u64 {
    let mut missing = 0_u64;
    for (key, escrowed) in keys {
        result.count();

        let listings = reads
            .lists
            .get(&escrowed.volume)
            .into_iter()
            .chain(reads.finds.get(&key.protector))
            .flatten();
        let mut queried = false;
        for listing in listings {
            queried = true;
            let mismatch =
                match (listing.keys.contains(key), escrowed.is_deleted_before(listing.audit)) {
                    (false, false) => format!("was acknowledged, and node {node} does not list it"),
                    (true, true) => format!("was deleted, and node {node} still lists it"),
                    (true, false) | (false, true) => continue,
                };

            let KeyVersion { protector, version } = key;
            let problem = format!("version {version} of {protector} {mismatch}");
            result.violate([escrowed.op, listing.op], problem);
        }

        if !queried && !reads.opened.contains(key) {
            missing = missing.saturating_add(1);
        }
    }

    missing
}

#[cfg(test)]
mod tests {
    use super::super::testing::{
        DEVICE, HistoryBuilder, VOLUME, assert_first_violation, at_index, disclose, disclosed,
        escrow, id, listing, ok, receipt, record, refused, unknown,
    };
    use super::super::verdict::Status;
    use super::*;

    /// Builds a history with two versions. The final phase lists both and discloses the second on
    /// each server.
    fn run(nodes: &[u64], keys: &[(Uuid, u32)], opened: &Outcome) -> HistoryBuilder {
        let mut builder = HistoryBuilder::new();
        builder.call(1, 2, escrow(1, 0), receipt(1, 1, 5));
        builder.call(3, 4, escrow(2, 1), receipt(2, 2, 6));
        builder.call(5, 6, escrow(3, 2), unknown());

        builder.phase(10, "final");
        for node in nodes {
            let find =
                Call::Find { request: id(0x4001), query: format!("volume {DEVICE} {VOLUME}") };
            let reply = Reply::Find { keys: keys.to_vec(), audit: 9, position: at_index(9) };
            builder.call_on(Some(*node), 20, 21, find, ok(reply));
            builder.call_on(Some(*node), 22, 23, disclose(2, 2), opened.clone());
        }
        builder
    }

    const BOTH: [(Uuid, u32); 2] = [(Uuid::from_u128(0x2001), 1), (Uuid::from_u128(0x2002), 2)];

    #[track_caller]
    fn assert_violation(builder: &HistoryBuilder, words: &str) {
        assert_first_violation(&check(&History::new(&builder.events)), words);
    }

    #[test]
    fn versions_listed_and_disclosed_by_every_server_pass() {
        let builder = run(&[1, 2, 3], &BOTH, &disclosed(2, 2, 8));
        let result = check(&History::new(&builder.events));
        assert_eq!(result.status, Status::Held, "{result:?}");
        assert!(result.notes.contains(&"1 of 2 versions were disclosed in all".to_owned()));
    }

    #[test]
    fn version_missing_from_a_listing_is_detected() {
        assert_violation(
            &run(&[1, 2, 3], &BOTH[1..], &disclosed(2, 2, 8)),
            "node 1 does not list it",
        );
    }

    #[test]
    fn lost_version_is_detected_although_another_server_was_not_read() {
        assert_violation(&run(&[1, 2], &BOTH[1..], &disclosed(2, 2, 8)), "does not list it");
    }

    #[test]
    fn wrong_disclosed_key_is_detected() {
        let reply = Reply::Disclose {
            key: "key-1".to_owned(),
            version: 2,
            audit: 1,
            position: at_index(9),
            repeated: false,
        };
        assert_violation(&run(&[1, 2, 3], &BOTH, &ok(reply)), "discloses another key");
    }

    #[test]
    fn acknowledged_key_that_is_unknown_is_detected() {
        assert_violation(&run(&[1, 2, 3], &BOTH, &refused("UNKNOWN_KEY")), "is not known");
    }

    /// Builds a history whose searches have record 9, and whose audit log has an approved deletion
    /// and, as record `at`, the deletion of the key `number` in `version`.
    fn run_with_deletion(
        keys: &[(Uuid, u32)],
        number: u128,
        version: u32,
        at: u64,
    ) -> HistoryBuilder {
        let mut builder = run(&[1, 2, 3], keys, &disclosed(2, 2, 8));
        let records = vec![
            record(1, "deletion-schedule", id(1), 0, 0),
            record(2, "change-approve", id(2), 0, 0),
            record(at, "key-delete", id(3), number, version),
        ];
        builder.call(30, 31, Call::AuditList, listing(records));
        builder
    }

    #[test]
    fn version_is_listed_until_its_deletion_and_not_afterwards() {
        for builder in [run_with_deletion(&BOTH[1..], 1, 1, 3), run_with_deletion(&BOTH, 1, 1, 10)]
        {
            let result = check(&History::new(&builder.events));
            assert_eq!(result.status, Status::Held, "{result:?}");
        }

        assert_violation(&run_with_deletion(&BOTH, 1, 1, 3), "node 1 still lists it");
        assert_violation(&run_with_deletion(&BOTH[1..], 1, 1, 10), "does not list it");
    }

    #[test]
    fn deletion_of_another_id_or_version_excuses_nothing() {
        for (number, version) in [(1, 2), (3, 1)] {
            assert_violation(
                &run_with_deletion(&BOTH[1..], number, version, 3),
                "does not list it",
            );
        }
    }

    #[test]
    fn deletion_without_an_approval_excuses_nothing() {
        let mut builder = run(&[1, 2, 3], &BOTH[1..], &disclosed(2, 2, 8));
        builder.call(30, 31, Call::AuditList, listing(vec![record(1, "key-delete", id(3), 1, 1)]));

        assert_violation(&builder, "does not list it");
    }

    #[test]
    fn disclosure_of_a_deleted_version_is_detected() {
        assert_violation(&run_with_deletion(&BOTH[..1], 2, 2, 3), "deleted and disclosed");
    }

    #[test]
    fn device_that_vanished_without_a_deletion_is_detected() {
        let mut builder = run(&[1, 2, 3], &BOTH, &disclosed(2, 2, 8));
        let find = Call::Find { request: id(0x4002), query: format!("volume {DEVICE} {VOLUME}") };
        builder.call_on(Some(2), 30, 31, find, refused("UNKNOWN_DEVICE"));

        assert_violation(&builder, "node 2 does not list it");
    }

    #[test]
    fn server_without_reads_or_disclosures_gives_not_checked() {
        for builder in [
            run(&[1, 2], &BOTH, &disclosed(2, 2, 8)),
            run(&[1, 2, 3], &BOTH, &unknown()),
            run(&[], &BOTH, &unknown()),
        ] {
            let result = check(&History::new(&builder.events));
            assert!(matches!(result.status, Status::NotChecked { .. }), "{result:?}");
        }
    }
}
