//! The history, read once and indexed for the checkers.

use std::collections::BTreeMap;

use uuid::Uuid;

use crate::history::{
    Audit, Begin, Call, ChangeEvent, Event, FaultEvent, Finding, Invoke, Members, Micros, OpId,
    Outcome, Position, Reply, Return, Sample,
};

/// Name of the final phase, in which everything is read back.
pub(crate) const FINAL: &str = "final";

/// A client times out after four seconds, so an operation that takes longer than this shows that
/// the harness itself stalled.
const HARNESS_STALL_THRESHOLD: Micros = 6_000_000;

/// A period of the run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Interval {
    pub(crate) from: Micros,
    pub(crate) to: Micros,
}

impl Interval {
    pub(crate) const fn length(self) -> Micros {
        self.to.saturating_sub(self.from)
    }
}

/// An operation: an invocation and its completion.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Record<'a> {
    pub(crate) op: OpId,
    pub(crate) node: Option<u64>,
    pub(crate) browser: bool,
    pub(crate) call: &'a Call,
    pub(crate) at: Micros,
    /// `None` if the operation never completed, which is treated as an unknown outcome.
    pub(crate) returned: Option<Completion<'a>>,
}

/// The time and the outcome with which an operation completed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Completion<'a> {
    pub(crate) at: Micros,
    pub(crate) outcome: &'a Outcome,
}

/// The completion of an operation that succeeded.
pub(crate) struct Success<'a> {
    pub(crate) at: Micros,
    pub(crate) reply: &'a Reply,
}

/// The completion of an operation that was refused.
pub(crate) struct Refusal<'a> {
    pub(crate) at: Micros,
    pub(crate) reason: &'a str,
}

impl<'a> Record<'a> {
    /// Returns the outcome if the operation completed.
    pub(crate) fn outcome(&self) -> Option<&'a Outcome> {
        self.returned.map(|completion| completion.outcome)
    }

    /// Returns the reply if the operation succeeded.
    pub(crate) fn reply(&self) -> Option<&'a Reply> {
        self.ok().map(|success| success.reply)
    }

    /// Returns the completion time and the reply if the operation succeeded.
    pub(crate) fn ok(&self) -> Option<Success<'a>> {
        let Completion { at, outcome } = self.returned?;
        match outcome {
            Outcome::Ok { reply } => Some(Success { at, reply }),
            Outcome::Refused { .. } | Outcome::Unknown { .. } => None,
        }
    }

    /// Returns the completion time and the reason if the operation was refused.
    pub(crate) fn refused(&self) -> Option<Refusal<'a>> {
        let Completion { at, outcome } = self.returned?;
        match outcome {
            Outcome::Refused { reason, .. } => Some(Refusal { at, reason }),
            Outcome::Ok { .. } | Outcome::Unknown { .. } => None,
        }
    }
}

/// One version of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyVersion {
    /// The key ID.
    pub(crate) protector: Uuid,
    pub(crate) version: u32,
}

/// An escrow. All calls with the same request ID form one write.
#[derive(Debug)]
pub(crate) struct Write<'a> {
    pub(crate) request: Uuid,
    pub(crate) device: Uuid,
    pub(crate) volume: Uuid,
    pub(crate) protector: Uuid,
    pub(crate) expected: u32,
    pub(crate) key: &'a str,
    pub(crate) digest: &'a str,
    /// Time of the first invocation.
    pub(crate) first: Micros,
    /// The earliest receipt.
    pub(crate) ack: Option<Ack>,
    /// Whether any call of this write had an unknown outcome.
    pub(crate) unknown: bool,
    pub(crate) calls: Vec<Record<'a>>,
}

impl Write<'_> {
    /// Returns the version that the write creates if it takes effect.
    pub(crate) const fn version(&self) -> u32 {
        self.expected.saturating_add(1)
    }

    /// Returns the operation IDs of the write's calls.
    pub(crate) fn ops(&self) -> Vec<OpId> {
        self.calls.iter().map(|call| call.op).collect()
    }
}

/// The acknowledgement (receipt) of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ack {
    pub(crate) op: OpId,
    pub(crate) at: Micros,
    pub(crate) version: u32,
    pub(crate) position: Position,
    pub(crate) audit: u64,
}

/// The start of a phase of the run.
#[derive(Debug)]
pub(crate) struct PhaseStart<'a> {
    pub(crate) at: Micros,
    pub(crate) name: &'a str,
}

/// The indexed history of a run.
#[derive(Debug, Default)]
pub(crate) struct History<'a> {
    pub(crate) begin: Option<&'a Begin>,
    pub(crate) end: Option<Micros>,
    /// Time of the last event.
    pub(crate) last: Micros,
    /// Operations in invocation order.
    pub(crate) calls: Vec<Record<'a>>,
    /// Writes in the order of their first invocation.
    pub(crate) writes: Vec<Write<'a>>,
    pub(crate) faults: Vec<&'a FaultEvent>,
    pub(crate) samples: Vec<&'a Sample>,
    pub(crate) phases: Vec<PhaseStart<'a>>,
    /// Intervals in which the harness stalled. Observations from these intervals do not reflect the
    /// servers' latency.
    pub(crate) stalls: Vec<Interval>,
    pub(crate) findings: Vec<&'a Finding>,
    /// Membership changes and the memberships that servers reported, in order.
    pub(crate) memberships: Vec<&'a Event>,
    /// Audit log pages by name.
    pub(crate) pages: BTreeMap<&'a str, &'a [Audit]>,
    /// Defects that make the history invalid.
    pub(crate) problems: Vec<String>,
}

impl<'a> History<'a> {
    pub(crate) fn new(events: &'a [Event]) -> Self {
        let mut history = Self::default();
        let mut open = BTreeMap::new();
        for event in events {
            history.index_event(event, &mut open);
        }

        history.calls.sort_by_key(|call| (call.at, call.op));
        history.stalls = find_stalls(&history.calls);
        history.writes = group_writes(&history.calls, &mut history.problems);
        history
    }

    fn index_event(&mut self, event: &'a Event, open: &mut BTreeMap<OpId, usize>) {
        let at = match event {
            Event::Begin(begin) => {
                if self.begin.replace(begin).is_some() {
                    self.problems.push("the run begins twice".to_owned());
                }
                0
            }
            Event::Invoke(invoke) => self.index_invocation(invoke, open),
            Event::Return(done) => self.index_completion(done, open),
            Event::Fault(fault) => {
                self.faults.push(fault);
                fault.until
            }
            Event::Sample(sample) => {
                self.samples.push(sample);
                sample.at
            }
            Event::Phase { at, name } => {
                self.phases.push(PhaseStart { at: *at, name });
                *at
            }
            Event::Change(ChangeEvent { until: at, .. }) | Event::Members(Members { at, .. }) => {
                self.memberships.push(event);
                *at
            }
            Event::AuditPage { page, records } => {
                self.pages.insert(page, records);
                0
            }
            Event::Finding(finding) => {
                self.findings.push(finding);
                finding.at
            }
            Event::End { at } => {
                self.end = Some(*at);
                *at
            }
        };

        self.last = self.last.max(at);
    }

    fn index_invocation(&mut self, invoke: &'a Invoke, open: &mut BTreeMap<OpId, usize>) -> Micros {
        let Invoke { at, op, node, browser, call, .. } = invoke;
        if open.insert(*op, self.calls.len()).is_some() {
            self.problems.push(format!("call {op} is sent twice"));
        }

        self.calls.push(Record {
            op: *op,
            node: *node,
            browser: *browser,
            call,
            at: *at,
            returned: None,
        });
        *at
    }

    fn index_completion(&mut self, completion: &'a Return, open: &BTreeMap<OpId, usize>) -> Micros {
        let call = open.get(&completion.op).and_then(|index| self.calls.get_mut(*index));
        match call {
            Some(call) if call.returned.is_none() && call.at <= completion.at => {
                call.returned =
                    Some(Completion { at: completion.at, outcome: &completion.outcome });
            }
            Some(_) => {
                self.problems.push(format!("call {} ends twice or too early", completion.op))
            }
            None => self.problems.push(format!("call {} ends and was never sent", completion.op)),
        }
        completion.at
    }

    /// Returns the start time of the final phase, in which everything is read back.
    pub(crate) fn final_from(&self) -> Option<Micros> {
        self.phases.iter().rev().find(|phase| phase.name == FINAL).map(|phase| phase.at)
    }

    /// Returns the final phase's operations that are pinned to a node.
    pub(crate) fn final_calls(&self) -> impl Iterator<Item = &Record<'a>> {
        let from = self.final_from().unwrap_or(Micros::MAX);
        self.calls.iter().filter(move |call| call.at >= from && call.node.is_some())
    }

    /// Returns the nodes that were read in the final phase.
    pub(crate) fn final_nodes(&self) -> Vec<u64> {
        let mut nodes: Vec<_> = self.final_calls().filter_map(|call| call.node).collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    /// Returns the reason why a checker that needs the final phase cannot run, or `None` if it can.
    pub(crate) fn final_phase_problem(&self) -> Option<String> {
        let nodes = self.final_nodes().len();
        let expected_nodes = self.begin.map_or(1, |begin| begin.nodes.len());
        if self.final_from().is_none() {
            return Some("the run has no final phase".to_owned());
        }

        let is_incomplete = nodes < expected_nodes;
        is_incomplete.then(|| format!("the final phase read {nodes} of {expected_nodes} servers"))
    }
}

fn find_stalls(calls: &[Record<'_>]) -> Vec<Interval> {
    // An audit listing has no overall timeout: it continues as long as data arrives.
    let long_intervals = calls
        .iter()
        .filter(|call| !matches!(call.call, Call::AuditList))
        .filter_map(|call| Some(Interval { from: call.at, to: call.returned?.at }))
        .filter(|interval| interval.length() > HARNESS_STALL_THRESHOLD);

    // Merge overlapping intervals. The calls are sorted by invocation time, so an interval can
    // overlap only the last stall.
    let mut stalls: Vec<Interval> = Vec::new();
    for interval in long_intervals {
        match stalls.last_mut() {
            Some(last) if interval.from <= last.to => last.to = last.to.max(interval.to),
            Some(_) | None => stalls.push(interval),
        }
    }

    stalls
}

fn group_writes<'a>(calls: &[Record<'a>], problems: &mut Vec<String>) -> Vec<Write<'a>> {
    let mut by_request: BTreeMap<Uuid, usize> = BTreeMap::new();
    let mut writes: Vec<Write<'a>> = Vec::new();
    for record in calls {
        let Call::Escrow { request, device, volume, protector, expected, key, sealed_digest } =
            record.call
        else {
            continue;
        };

        let index = *by_request.entry(*request).or_insert_with(|| {
            writes.push(Write {
                request: *request,
                device: *device,
                volume: *volume,
                protector: *protector,
                expected: *expected,
                key,
                digest: sealed_digest,
                first: record.at,
                ack: None,
                unknown: false,
                calls: Vec::new(),
            });
            writes.len().saturating_sub(1)
        });
        let Some(write) = writes.get_mut(index) else { continue };

        if write.digest != sealed_digest || write.expected != *expected || write.key != key {
            problems.push(format!("call {} repeats {request} with other bytes", record.op));
        }

        write.calls.push(*record);
        match record.ok() {
            Some(Success { at, reply: Reply::Escrow { version, position, audit, .. } }) => {
                let version = *version;
                let position = *position;
                let audit = *audit;
                let ack = Ack { op: record.op, at, version, position, audit };
                if write.ack.is_none_or(|earliest| at < earliest.at) {
                    write.ack = Some(ack);
                }
            }
            Some(_) => problems.push(format!("call {} has the answer to another", record.op)),
            None if record.refused().is_some() => {}
            None => write.unknown = true,
        }
    }

    writes
}
