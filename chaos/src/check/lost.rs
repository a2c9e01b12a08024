//! Checks that no acknowledged escrow is lost: in the final phase, every server lists every
//! acknowledged version and discloses the correct recovery key for each requested version.
//!
//! A search by volume lists all versions and uses no quota, so every version is looked up on every
//! server. The number of disclosures is limited by the operators' quotas, so the result reports how
//! many versions were disclosed, per server and in total.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::index::{History, Record};
use super::verdict::CheckResult;
use crate::history::{Call, OpId, Outcome, Reply};

/// An acknowledged version: key ID and version.
type Key = (Uuid, u32);

struct Escrowed<'a> {
    op: OpId,
    volume: Uuid,
    key: &'a str,
}

pub(crate) fn check(history: &History<'_>) -> CheckResult {
    let claim = "every server lists every acknowledged key version at the end, and discloses the correct recovery key";
    let mut result = CheckResult::new("lost", claim, "acknowledged versions through each server");
    let mut keys: BTreeMap<Key, Escrowed<'_>> = BTreeMap::new();
    let from = history.final_from().unwrap_or(u64::MAX);
    for write in &history.writes {
        if let Some(ack) = write.ack.filter(|ack| ack.at < from) {
            let key = Escrowed { op: ack.op, volume: write.volume, key: write.key };
            keys.insert((write.protector, ack.version), key);
        }
    }
    if let Some(why) = history.final_phase_problem() {
        result.not_checked(why);
        return result;
    }
    if keys.is_empty() {
        result.not_checked("no escrow was acknowledged".to_owned());
        return result;
    }
    let mut opened_anywhere: BTreeSet<Key> = BTreeSet::new();
    for node in history.final_nodes() {
        let calls = history.final_calls().filter(|(by, _)| *by == node).map(|(_, call)| call);
        let seen = FinalReads::new(calls, &keys, &mut result);
        let missing = check_listed(node, &keys, &seen, &mut result);
        let opened = seen.opened.len();
        result
            .notes
            .push(format!("node {node}: {opened} of {} versions were disclosed", keys.len()));
        if opened == 0 {
            result.not_checked(format!("no key was disclosed through node {node}"));
        } else if missing > 0 {
            result.not_checked(format!("{missing} versions were not queried through node {node}"));
        }
        opened_anywhere.extend(seen.opened);
    }
    let all = keys.len();
    result.notes.push(format!("{} of {all} versions were disclosed in all", opened_anywhere.len()));
    result
}

/// The final phase's observations on one server.
struct FinalReads<'a> {
    /// The results of each search by volume.
    lists: BTreeMap<Uuid, Vec<(OpId, &'a [Key])>>,
    finds: BTreeMap<Uuid, Vec<(OpId, &'a [Key])>>,
    opened: BTreeSet<Key>,
}

impl<'a> FinalReads<'a> {
    fn new<'r>(
        calls: impl Iterator<Item = &'r Record<'a>>,
        keys: &BTreeMap<Key, Escrowed<'_>>,
        result: &mut CheckResult,
    ) -> Self
    where
        'a: 'r,
    {
        let mut seen =
            Self { lists: BTreeMap::new(), finds: BTreeMap::new(), opened: BTreeSet::new() };
        for call in calls {
            match (call.call, call.returned) {
                (
                    Call::Find { query, .. },
                    Some((_, Outcome::Ok { reply: Reply::Find { keys, .. } })),
                ) => {
                    let volume =
                        query.strip_prefix("volume ").and_then(|ids| ids.split(' ').nth(1));
                    if let Some(volume) = volume.and_then(|id| id.parse().ok()) {
                        seen.lists.entry(volume).or_default().push((call.op, keys));
                    } else if let Ok(protector) = query.parse() {
                        seen.finds.entry(protector).or_default().push((call.op, keys));
                    }
                }
                (Call::Disclose { protector, version, .. }, Some((_, outcome))) => {
                    seen.disclosed(call.op, (*protector, *version), outcome, keys, result);
                }
                _ => {}
            }
        }
        seen
    }

    fn disclosed(
        &mut self,
        op: OpId,
        asked: Key,
        outcome: &Outcome,
        keys: &BTreeMap<Key, Escrowed<'_>>,
        result: &mut CheckResult,
    ) {
        let Some(escrowed) = keys.get(&asked) else { return };
        let (protector, version) = asked;
        match outcome {
            Outcome::Ok { reply: Reply::Disclose { key, version: answered, .. } } => {
                result.count();
                if key != escrowed.key || *answered != version {
                    let what = format!(
                        "version {version} of {protector} discloses another key than was escrowed"
                    );
                    result.violate([escrowed.op, op], what);
                }
                self.opened.insert(asked);
            }
            Outcome::Refused { reason, .. } if reason == "UNKNOWN_KEY" => {
                let what =
                    format!("version {version} of {protector} was acknowledged and is not known");
                result.violate([escrowed.op, op], what);
            }
            Outcome::Ok { .. } | Outcome::Refused { .. } | Outcome::Unknown { .. } => {}
        }
    }
}

/// Checks that a server listed every acknowledged version. Returns the number of versions that were
/// never queried.
fn check_listed(
    node: u64,
    keys: &BTreeMap<Key, Escrowed<'_>>,
    seen: &FinalReads<'_>,
    result: &mut CheckResult,
) -> u64 {
    let mut missing = 0_u64;
    let sets = |lists: &BTreeMap<Uuid, Vec<(OpId, &[Key])>>| {
        let sets = lists.iter().map(|(id, lists)| {
            let lists = lists.iter().map(|(op, keys)| (*op, keys.iter().copied().collect()));
            (*id, lists.collect::<Vec<(OpId, BTreeSet<Key>)>>())
        });
        sets.collect::<BTreeMap<_, _>>()
    };
    let (lists, finds) = (sets(&seen.lists), sets(&seen.finds));
    for (key, escrowed) in keys {
        result.count();
        let asked = lists.get(&escrowed.volume).into_iter().chain(finds.get(&key.0)).flatten();
        let mut queried = false;
        for (op, check_listed) in asked {
            queried = true;
            if !check_listed.contains(key) {
                let (protector, version) = key;
                let what = format!(
                    "version {version} of {protector} was acknowledged, and node {node} does not list it"
                );
                result.violate([escrowed.op, *op], what);
            }
        }
        if !queried && !seen.opened.contains(key) {
            missing = missing.saturating_add(1);
        }
    }
    missing
}

#[cfg(test)]
mod tests {
    use super::super::testing::{
        DEVICE, HistoryBuilder, VOLUME, assert_first_violation, at_index, disclose, disclosed,
        escrow, id, ok, receipt, refused, unknown,
    };
    use super::super::verdict::Status;
    use super::*;

    /// Builds a history with two versions. The final phase lists both and discloses the second on
    /// each server.
    fn run(nodes: &[u64], keys: &[Key], opened: &Outcome) -> HistoryBuilder {
        let mut builder = HistoryBuilder::new();
        builder.call(1, 2, escrow(1, 0), receipt(1, 1, 5));
        builder.call(3, 4, escrow(2, 1), receipt(2, 2, 6));
        builder.call(5, 6, escrow(3, 2), unknown());
        builder.phase(10, "final");
        for node in nodes {
            let find =
                Call::Find { request: id(0x4001), query: format!("volume {DEVICE} {VOLUME}") };
            let found = Reply::Find { keys: keys.to_vec(), audit: 1, position: at_index(9) };
            builder.call_on(Some(*node), (20, 21), find, ok(found));
            builder.call_on(Some(*node), (22, 23), disclose(2, 2), opened.clone());
        }
        builder
    }

    const BOTH: [Key; 2] = [(Uuid::from_u128(0x2001), 1), (Uuid::from_u128(0x2002), 2)];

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
