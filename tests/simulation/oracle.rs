//! The oracle records what was observed and acknowledged during a run, and checks the invariants
//! against that history.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_core::domain::{KeyVersion, NodeId, ProtectorId, Sealed};
use holdfast_replication::raft::{MemberReport, MemberRole};
use parking_lot::Mutex;

use super::coverage::{CoverageCounts, Sight};

/// An invariant. A violation names it in brackets, and `holdfast-chaos controls` expects particular
/// ones for each injected bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Check {
    /// Responses match their requests, and no request is refused without a reason.
    Answers,
    /// Every acknowledged request has an audit record, and the hash chain is unbroken.
    Audited,
    /// A key that was encrypted for one binding is not disclosed under another.
    Bound,
    /// What a node applied, or promised to another node, is still on its disk after a restart.
    Durable,
    /// No process exits or refuses to start without a reason.
    Ended,
    /// Two connected nodes elect a leader promptly.
    Elected,
    /// A read reflects every write that was acknowledged before it.
    Fresh,
    /// There is at most one leader per term.
    Leader,
    /// After all faults are healed, the cluster makes progress and the nodes converge.
    Live,
    /// Committed entries never change.
    Log,
    /// Every acknowledged escrow is in the state of every node.
    Lost,
    /// A repeated request is recognised as already executed.
    Once,
    /// Log order follows real time.
    Order,
    /// A user without a role is refused everything.
    Roles,
    /// Nodes have identical state at the same applied index.
    State,
}

impl Check {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// An acknowledged escrow.
#[derive(Clone)]
pub(crate) struct AckedEscrow {
    pub(crate) protector: ProtectorId,
    pub(crate) version: KeyVersion,
    pub(crate) sealed: Sealed,
    pub(crate) plaintext: String,
    pub(crate) request_id: String,
    pub(crate) audit: u64,
    pub(crate) index: u64,
}

/// An acknowledged disclosure.
#[derive(Clone)]
pub(crate) struct AckedDisclosure {
    pub(crate) protector: ProtectorId,
    pub(crate) request_id: String,
    pub(crate) audit: u64,
    pub(crate) index: u64,
}

/// The recorded history of a run.
pub(crate) struct Oracle {
    hash: u64,
    pub(crate) events: Vec<String>,
    pub(crate) violations: Vec<String>,
    echo: bool,
    leaders: BTreeMap<u64, u64>,
    states: BTreeMap<u64, ([u8; 32], u64)>,
    log: BTreeMap<u64, (u64, u64)>,
    pub(crate) escrows: Vec<AckedEscrow>,
    pub(crate) disclosures: Vec<AckedDisclosure>,
    /// The ids of keys that were encrypted for a different binding, each with the field that
    /// differs.
    pub(crate) forged: Vec<(ProtectorId, &'static str)>,
    /// The highest log index of an acknowledged write.
    pub(crate) newest: u64,
    pub(crate) coverage: Arc<Mutex<CoverageCounts>>,
    last_leader: Option<u64>,
}

/// Computes FNV-1a, which gives the same result on every platform.
pub(crate) fn hash(seed: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(seed, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

pub(crate) const HASH_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;

impl Oracle {
    pub(crate) fn new(echo: bool) -> Self {
        Self {
            hash: HASH_OFFSET_BASIS,
            events: Vec::new(),
            violations: Vec::new(),
            echo,
            leaders: BTreeMap::new(),
            states: BTreeMap::new(),
            log: BTreeMap::new(),
            escrows: Vec::new(),
            disclosures: Vec::new(),
            forged: Vec::new(),
            newest: 0,
            coverage: Arc::default(),
            last_leader: None,
        }
    }

    pub(crate) fn note(&mut self, at: u64, what: &str) {
        let line = format!("{at:>6} {what}");
        if self.echo {
            println!("{line}");
        }
        self.hash = hash(self.hash, line.as_bytes());
        self.events.push(line);
    }

    pub(crate) fn violation(&mut self, at: u64, check: Check, what: &str) {
        let what = format!("[{}] {what}", check.name());
        self.note(at, &format!("VIOLATION {what}"));
        self.violations.push(what);
    }

    /// Returns the hash of all events of the run.
    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns the most recently observed leader.
    pub(crate) fn last_leader(&self) -> Option<u64> {
        self.last_leader
    }

    /// Increments a coverage counter.
    pub(crate) fn count(&self, sight: Sight) {
        self.coverage.lock().add(sight, 1);
    }

    /// Checks a node's status report: there must be one leader per term, and the same state at the
    /// same index.
    pub(crate) fn check_report(
        &mut self,
        at: u64,
        id: u64,
        report: &MemberReport,
        leader: Option<NodeId>,
    ) {
        let leads = (report.role == MemberRole::Leader).then_some(id);
        for leader in leads.into_iter().chain(leader.map(NodeId::get)) {
            let known = self.leaders.get(&report.term).copied();
            if known.is_none() {
                self.note(at, &format!("term {} is led by n{leader}", report.term));
                self.leaders.insert(report.term, leader);
                if self.last_leader.replace(leader).is_some_and(|last| last != leader) {
                    self.count(Sight::LeaderChange);
                }
            } else if known != Some(leader) {
                let what = format!("term {} has two leaders: {known:?}, n{leader}", report.term);
                self.violation(at, Check::Leader, &what);
            }
        }
        let index = report.applied_index;
        let (state, first) = *self.states.entry(index).or_insert((report.state_digest, id));
        if state != report.state_digest {
            let what = format!("n{id} and n{first} differ in their state at {index}");
            self.violation(at, Check::State, &what);
        }
        if !report.divergence.is_empty() {
            let what = format!("n{id} reports divergence: {}", report.divergence);
            self.violation(at, Check::State, &what);
        }
    }

    /// Checks a committed entry from a node's disk: it must be identical on all nodes and never
    /// change.
    pub(crate) fn check_committed(&mut self, at: u64, id: u64, index: u64, entry: (u64, u64)) {
        let known = *self.log.entry(index).or_insert(entry);
        if known != entry {
            let what = format!("n{id} holds another committed entry at {index}");
            self.violation(at, Check::Log, &what);
        }
    }
}
