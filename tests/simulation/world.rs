//! The state shared by all parts of a simulation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use holdfast_core::clock::Clock;
use holdfast_core::domain::Timestamp;
use holdfast_core::fs::sim::SimFs;
use holdfast_replication::raft::{MemberReport, MemberRole, Node};
use holdfast_state::StateVersion;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::coverage::Sight;
use super::credentials::{Credentials, START_TIME_MS};
use super::oracle::{Check, Oracle};

/// A simulated machine.
pub(crate) struct Machine {
    pub(crate) disk: SimFs,
    pub(crate) clock: Arc<SimClock>,
    /// If set, the node cannot open connections to others.
    pub(crate) closed: Arc<AtomicBool>,
    /// The newest state version that the running binary supports.
    pub(crate) knows: StateVersion,
    /// The state versions of the binaries for the following starts, in order. The last one is used
    /// for all further starts.
    pub(crate) programs: Vec<StateVersion>,
    /// The node, while its process is running.
    pub(crate) node: Option<Node>,
    /// The node's last log index and applied index, if it knows a leader.
    pub(crate) seen: Option<(u64, u64)>,
    /// The highest applied index (this field) and term (the next) that the node has reported.
    pub(crate) applied: u64,
    pub(crate) term: u64,
    /// True if that term is new.
    pub(crate) voted: bool,
    /// True if the node considers itself the leader.
    pub(crate) is_leader: bool,
    /// The reason why the process exited on its own.
    pub(crate) ended: Option<String>,
    /// True if a bit on the disk was flipped. The node may then exit and refuse to start.
    pub(crate) corrupt: bool,
    /// True if the process is currently allowed to exit on its own.
    pub(crate) may_end: bool,
    /// True if a scenario has requested a power cut, after which the machine starts again.
    pub(crate) loses_power: bool,
}

impl Machine {
    /// Switches to the next binary, and returns its state version.
    pub(crate) fn take_program(&mut self) -> StateVersion {
        self.knows = self.programs[0];
        if self.programs.len() > 1 {
            self.programs.remove(0);
        }
        self.knows
    }

    /// Records the node's status report.
    pub(crate) fn record_report(&mut self, report: &MemberReport) {
        self.applied = self.applied.max(report.applied_index);
        self.voted |= report.term > self.term;
        self.term = self.term.max(report.term);
        self.is_leader = report.role == MemberRole::Leader;
    }
}

/// A clock with an adjustable error.
pub(crate) struct SimClock {
    elapsed: Arc<AtomicU64>,
    wrong_by: AtomicI64,
    skipped_ms: AtomicU64,
}

impl SimClock {
    /// Lets time pass without simulating it.
    pub(crate) fn skip(&self, millis: u64) {
        self.skipped_ms.fetch_add(millis, Ordering::Relaxed);
    }

    pub(crate) fn set_wrong_by(&self, millis: i64) {
        self.wrong_by.store(millis, Ordering::Relaxed);
    }
}

impl Clock for SimClock {
    fn skipped(&self) -> std::time::Duration {
        std::time::Duration::from_millis(self.skipped_ms.load(Ordering::Relaxed))
    }

    fn now(&self) -> Timestamp {
        let right = START_TIME_MS
            + self.elapsed.load(Ordering::Relaxed)
            + self.skipped_ms.load(Ordering::Relaxed);
        Timestamp::from_millis(right.saturating_add_signed(self.wrong_by.load(Ordering::Relaxed)))
    }
}

/// A membership change for the operator to make.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MembershipChange {
    /// A new member replaces an existing one.
    Replace { old: u64, new: u64 },
    /// A new member is added and promoted to voter.
    Grow(u64),
    /// A member is removed.
    Shrink(u64),
}

/// A guard that marks a client as busy until it is dropped.
pub(crate) struct BusyGuard(Arc<World>);

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.0.working.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The shared state of one simulation.
pub(crate) struct World {
    pub(crate) seed: u64,
    pub(crate) credentials: Arc<Credentials>,
    elapsed: Arc<AtomicU64>,
    /// The reading of the hosts' monotonic clocks at the start of the run, if they share one.
    monotonic_origin: OnceLock<Instant>,
    pub(crate) machines: Mutex<BTreeMap<u64, Machine>>,
    pub(crate) oracle: Mutex<Oracle>,
    /// Set once the cluster is initialised.
    pub(crate) ready: AtomicBool,
    /// Set when the clients must stop writing.
    pub(crate) stopping: AtomicBool,
    /// Number of clients that are still busy.
    pub(crate) working: AtomicUsize,
    /// Set once the nodes have converged and the final checks may begin.
    pub(crate) converged: AtomicBool,
    /// The pending membership change. There is at most one at a time.
    pub(crate) change: Mutex<Option<MembershipChange>>,
    /// Machines that are no longer members, and keep running until the nemesis switches them off.
    pub(crate) removed: Mutex<BTreeSet<u64>>,
}

impl World {
    pub(crate) fn new(seed: u64, echo: bool) -> Arc<Self> {
        Arc::new(Self {
            seed,
            credentials: Arc::new(Credentials::new()),
            elapsed: Arc::default(),
            monotonic_origin: OnceLock::new(),
            machines: Mutex::default(),
            oracle: Mutex::new(Oracle::new(echo)),
            ready: AtomicBool::new(false),
            stopping: AtomicBool::new(false),
            working: AtomicUsize::new(0),
            converged: AtomicBool::new(false),
            change: Mutex::default(),
            removed: Mutex::default(),
        })
    }

    /// Makes [`Self::align_monotonic_clock`] give all hosts the same monotonic time.
    ///
    /// Turmoil starts each host's clock at the real time of the host's creation. A scenario calls
    /// the nodes from its own host, so a pause of the test program would otherwise age everything
    /// that the nodes remember.
    pub(crate) fn share_monotonic_clock(&self) {
        // A clock can only be advanced, so the origin lies beyond the real end of the run.
        self.monotonic_origin.get_or_init(|| Instant::now() + Duration::from_hours(24));
    }

    /// Advances the calling host's monotonic clock to within a millisecond of the shared time. Does
    /// nothing unless the clock is shared.
    pub(crate) async fn align_monotonic_clock(&self) {
        let Some(origin) = self.monotonic_origin.get() else { return };
        let lag = *origin + Duration::from_millis(self.millis()) - Instant::now();

        // Tokio's timers count whole milliseconds, so a fraction would lengthen every tick.
        let whole_millis = u64::try_from(lag.as_millis()).unwrap();
        tokio::time::advance(Duration::from_millis(whole_millis)).await;
    }

    /// Marks a client as busy until the returned guard is dropped. The cluster does not count as
    /// converged before that.
    pub(crate) fn work(self: &Arc<Self>) -> BusyGuard {
        self.working.fetch_add(1, Ordering::Relaxed);
        BusyGuard(Arc::clone(self))
    }

    pub(crate) fn add_machine(&self, id: u64, programs: Vec<StateVersion>) {
        let clock = SimClock {
            elapsed: Arc::clone(&self.elapsed),
            wrong_by: AtomicI64::new(0),
            skipped_ms: AtomicU64::new(0),
        };
        let machine = Machine {
            disk: SimFs::new(),
            clock: Arc::new(clock),
            closed: Arc::default(),
            knows: programs[0],
            programs,
            node: None,
            seen: None,
            applied: 0,
            term: 0,
            voted: false,
            is_leader: false,
            ended: None,
            corrupt: false,
            may_end: false,
            loses_power: false,
        };
        self.machines.lock().insert(id, machine);
    }

    /// Returns the milliseconds since the start of the simulation.
    pub(crate) fn millis(&self) -> u64 {
        self.elapsed.load(Ordering::Relaxed)
    }

    pub(crate) fn set_millis(&self, millis: u64) {
        self.elapsed.store(millis, Ordering::Relaxed);
    }

    /// Records an event of the run.
    pub(crate) fn note(&self, what: impl AsRef<str>) {
        let at = self.millis();
        self.oracle.lock().note(at, what.as_ref());
    }

    /// Records the violation of an invariant.
    pub(crate) fn violation(&self, check: Check, what: impl AsRef<str>) {
        let at = self.millis();
        self.oracle.lock().violation(at, check, what.as_ref());
    }

    /// Increments a coverage counter.
    pub(crate) fn count(&self, sight: Sight) {
        self.oracle.lock().count(sight);
    }

    pub(crate) fn is_set(flag: &AtomicBool) -> bool {
        flag.load(Ordering::Relaxed)
    }
}
