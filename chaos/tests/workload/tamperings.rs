//! Mutations of a recorded history, each of which a specific checker must detect.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_chaos::history::{Audit, Call, Event, Invoke, OpId, Outcome, Reply, Return, Sample};
use uuid::Uuid;

pub(crate) type Change = fn(&mut Event) -> bool;

/// A mutation of a history.
pub(crate) struct Tampering {
    pub(crate) description: &'static str,
    /// The checker that must detect the mutation.
    pub(crate) checker: &'static str,
    /// Returns whether it changed the event.
    pub(crate) change: Change,
}

pub(crate) const TAMPERINGS: [Tampering; 14] = [
    Tampering {
        description: "a listing without a key",
        checker: "lost",
        change: |event| match answer(event) {
            Some(Reply::Find { keys, .. }) if keys.len() > 1 => {
                keys.clear();
                true
            }
            _ => false,
        },
    },
    Tampering {
        description: "another recovery key",
        checker: "lost",
        change: |event| match answer(event) {
            Some(Reply::Disclose { key, .. }) => {
                key.replace_range(..1, "x");
                true
            }
            _ => false,
        },
    },
    Tampering {
        description: "reads of an older version",
        checker: "linear",
        change: |event| match answer(event) {
            Some(Reply::Device { volumes, .. }) => {
                let volume = volumes.iter_mut().find(|volume| volume.1 > 0);
                volume.map(|volume| volume.1 -= 1).is_some()
            }
            _ => false,
        },
    },
    Tampering {
        description: "a receipt for another version",
        checker: "linear",
        change: |event| match answer(event) {
            Some(Reply::Escrow { version, .. }) => {
                *version += 1;
                true
            }
            _ => false,
        },
    },
    Tampering {
        description: "a receipt at an old place",
        checker: "witness",
        change: |event| match answer(event) {
            Some(Reply::Escrow { position, .. }) => {
                position.index = 1;
                true
            }
            _ => false,
        },
    },
    Tampering {
        description: "a read at an old place",
        checker: "witness",
        change: |event| match answer(event) {
            Some(Reply::AuditHead { index, .. }) => {
                *index = 1;
                true
            }
            _ => false,
        },
    },
    Tampering {
        description: "an escrow that was done twice",
        checker: "once",
        change: |event| match answer(event) {
            Some(Reply::AuditList { records, .. }) => {
                let done =
                    |record: &&mut Audit| record.action == "escrow" && record.outcome == "ok";
                let mut escrows = records.iter_mut().filter(done);
                let first = escrows.next().map(|record| record.request.clone());
                escrows.next().zip(first).map(|(second, first)| second.request = first).is_some()
            }
            _ => false,
        },
    },
    Tampering {
        description: "a disclosure without a record",
        checker: "audited",
        change: |event| match answer(event) {
            Some(Reply::AuditList { records, .. }) => {
                // Change all of them: the response to any single one may have been lost or a
                // refusal.
                let disclosed = records.iter_mut().filter(|record| record.action == "disclose");
                disclosed.map(|record| record.action = "find".to_owned()).count() > 0
            }
            _ => false,
        },
    },
    Tampering {
        description: "a lost mark without a record",
        checker: "life-cycle",
        change: |event| match answer(event) {
            Some(Reply::AuditList { records, .. }) => {
                let marks = records.iter_mut().filter(|record| record.action == "device-lost");
                marks.map(|record| record.action = "audit-read".to_owned()).count() > 0
            }
            _ => false,
        },
    },
    Tampering {
        description: "a network unlock without a record",
        checker: "network-unlock",
        change: |event| match answer(event) {
            Some(Reply::AuditList { records, .. }) => {
                let unlocks = records.iter_mut().filter(|record| record.action == "network-unlock");
                unlocks.map(|record| record.binding.clear()).count() > 0
            }
            _ => false,
        },
    },
    Tampering {
        description: "a chain that differs",
        checker: "chain",
        change: |event| match answer(event) {
            Some(Reply::AuditList { records, .. }) => {
                records.get_mut(4).map(|record| record.hash = "0".repeat(64)).is_some()
            }
            _ => false,
        },
    },
    Tampering {
        description: "a state that differs",
        checker: "digest",
        change: |event| match event {
            Event::Sample(Sample { status: Some(status), node: 2, .. }) => {
                status.digest.replace_range(..1, "x");
                true
            }
            _ => false,
        },
    },
    Tampering {
        description: "a second leader",
        checker: "leader",
        change: |event| match event {
            Event::Sample(Sample { status: Some(status), .. }) if !status.leads => {
                status.leads = true;
                true
            }
            _ => false,
        },
    },
    Tampering {
        description: "no end",
        checker: "valid",
        change: |event| match event {
            Event::End { at } => {
                *event = Event::Phase { at: *at, name: "over".to_owned() };
                true
            }
            _ => false,
        },
    },
];

fn answer(event: &mut Event) -> Option<&mut Reply> {
    match event {
        Event::Return(Return { outcome: Outcome::Ok { reply }, .. }) => Some(reply),
        _ => None,
    }
}

/// Returns the history with each audit listing's pages expanded into its records.
pub(crate) fn with_whole_listings(events: &[Event]) -> Vec<Event> {
    let mut known: BTreeMap<String, Vec<Audit>> = BTreeMap::new();
    let mut whole = events.to_vec();
    for event in &mut whole {
        match event {
            Event::AuditPage { page, records } => {
                known.insert(page.clone(), records.clone());
            }
            event => {
                let Some(Reply::AuditList { pages, records, .. }) = answer(event) else { continue };
                let mut expanded: Vec<_> =
                    pages.drain(..).flat_map(|page| known[&page].clone()).collect();
                expanded.append(records);
                *records = expanded;
            }
        }
    }

    whole
}

/// Returns the operations whose request was sent more than once. Most checkers treat the responses
/// to a repeated request as one effect, so only `once` detects a response that differs.
pub(crate) fn repeated(events: &[Event]) -> BTreeSet<OpId> {
    let mut calls: BTreeMap<Uuid, Vec<OpId>> = BTreeMap::new();
    for event in events {
        if let Event::Invoke(Invoke { op, call: Call::Escrow { request, .. }, .. }) = event {
            calls.entry(*request).or_default().push(*op);
        }
    }

    calls.into_values().filter(|calls| calls.len() > 1).flatten().collect()
}
