//! What all use cases share: the consensus, the clock, deadlines, and the reading of a state that is recent enough.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use holdfast_auth::{Caller, Operation, Permit, authorize};
use holdfast_core::clock::SharedClock;
use holdfast_core::domain::{
    Actor, ClusterId, DeviceId, GroupName, KeyVersion, NodeId, ProtectorId, RequestId, Timestamp,
    limits,
};
use holdfast_replication::raft::{Node, RaftError};
use holdfast_replication::storage::view::View;
use holdfast_state::{Heads, KeyRef, Position, Rejection, StoreError, query};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use super::allowance::Allowance;
use super::chain::ChainConflict;
use super::{Counters, Refusals, ServiceError};

/// A node without proof of a quorum for longer than this refuses everything but stale reads: its grants may be old.
pub const FRESH_FOR: Duration = Duration::from_secs(1);

/// How long use cases wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deadlines {
    /// For a proposal, all in all; then its outcome counts as unknown.
    pub propose: Duration,
    /// For a linearizable read to be possible.
    pub read: Duration,
    /// For the local state to reach an entry that is committed.
    pub apply: Duration,
    /// For a change of members: a learner may first have to catch up.
    pub membership: Duration,
}

impl Default for Deadlines {
    fn default() -> Self {
        let five = Duration::from_secs(5);
        Self { propose: five, read: five, apply: five, membership: Duration::from_secs(30) }
    }
}

/// What all use cases share.
pub struct Context {
    consensus: Node,
    clock: SharedClock,
    cluster: ClusterId,
    node: NodeId,
    deadlines: Deadlines,
    pub(super) refusals: Refusals,
    counters: Counters,
    pub(super) allowance: Allowance,
    pub(super) reports: Allowance,
    fault: watch::Sender<Option<String>>,
    pub(super) chain: ChainConflict,
    /// Groups of devices whose users have to ask the help desk.
    without_self_service: Vec<GroupName>,
    /// Places for exports.
    pub(super) exports: Arc<Semaphore>,
    /// Volumes' newest keys that did not open when they were last tried.
    pub(super) unopened: Mutex<BTreeSet<KeyRef>>,
    /// How often the deny-list was changed, and the CAs, as far as this node has looked.
    pub(super) denials: watch::Sender<(u64, u64)>,
}

/// A state to read from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadPoint {
    /// Log index that the local state had applied, at least.
    pub applied_index: u64,
    /// For a stale read: time since the node last had proof of a quorum. Zero for a linearizable one.
    pub age: Duration,
}

impl Context {
    /// For a node of a cluster.
    pub fn new(
        consensus: Node,
        clock: SharedClock,
        cluster: ClusterId,
        node: NodeId,
        deadlines: Deadlines,
    ) -> Self {
        let refusals = Refusals::new(Actor::Node(node));
        Self {
            consensus,
            clock,
            cluster,
            node,
            deadlines,
            refusals,
            counters: Counters::default(),
            allowance: Allowance::of_records(limits::RECORDS_PER_DEVICE),
            reports: Allowance::of_reports(limits::RECORDS_PER_DEVICE),
            fault: watch::Sender::new(None),
            chain: ChainConflict::default(),
            without_self_service: Vec::new(),
            exports: Arc::new(Semaphore::new(limits::EXPORTS)),
            unopened: Mutex::default(),
            denials: watch::Sender::new((0, 0)),
        }
    }

    /// The same, where a device may leave another number of records in a day than [`limits::RECORDS_PER_DEVICE`].
    pub fn with_records_per_device(self, a_day: u64) -> Self {
        let (allowance, reports) = (Allowance::of_records(a_day), Allowance::of_reports(a_day));
        Self { allowance, reports, ..self }
    }

    /// The same, where users of devices of these groups have to ask the help desk.
    #[must_use]
    pub fn with_help_desk_only(self, groups: Vec<GroupName>) -> Self {
        Self { without_self_service: groups, ..self }
    }

    pub(super) fn without_self_service(&self) -> &[GroupName] {
        &self.without_self_service
    }

    /// The consensus.
    pub const fn consensus(&self) -> &Node {
        &self.consensus
    }

    /// The cluster.
    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// This node.
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// The time.
    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// Its deadlines.
    pub const fn deadlines(&self) -> Deadlines {
        self.deadlines
    }

    /// Calls of devices that were refused since the start because they had left too many records.
    pub fn records_refused(&self) -> u64 {
        self.allowance.refused().saturating_add(self.reports.refused())
    }

    /// What it counts.
    pub const fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Permits an operation to `caller` by the local state's grants, which have to be recent unless the answer may be `stale`.
    /// `device` is the one that the request names, where it matters who asks for which, and `key` the key. What changes something is
    /// checked again by apply. A refusal is counted, to be recorded later.
    ///
    /// # Errors
    /// [`ServiceError::NoQuorumContact`] or [`ServiceError::Denied`].
    pub fn permit(
        &self,
        caller: &Caller,
        operation: Operation,
        (device, key): (Option<DeviceId>, Option<ProtectorId>),
        stale: bool,
    ) -> Result<Permit, ServiceError> {
        // Before there is a cluster nobody has a role, and nothing but its making makes sense.
        if operation != Operation::InitCluster && !self.consensus.initialized() {
            return Err(ServiceError::NotInitialised);
        }
        // Before all else: whoever is known to be denied is denied, however old that knowledge is.
        self.refuse_denied(caller, operation.name())?;
        if !stale {
            self.check_fresh()?;
        }
        let roles = self.roles_of(caller.actor(), caller.roles())?;
        let permit = match authorize(caller, (operation, device), &roles) {
            Ok(permit) => permit,
            Err(denied) => {
                let device = match key {
                    Some(key) => self.device_of(key)?,
                    None => device,
                };
                self.count_denied_of(caller.origin(), operation.name(), denied.reason, device);
                return Err(denied.into());
            }
        };
        if let (Some(device), Actor::Operator(_)) = (device, caller.actor()) {
            self.check_reach(&permit, device)?;
        }
        Ok(permit)
    }

    fn device_of(&self, key: ProtectorId) -> Result<Option<DeviceId>, ServiceError> {
        let key = query::key(self.consensus.view(), key, KeyVersion::NONE)?;
        Ok(key.map(|key| key.summary.device))
    }

    pub(super) fn check_fresh(&self) -> Result<(), ServiceError> {
        let age = self.consensus.freshness().age;
        if age <= FRESH_FOR { Ok(()) } else { Err(ServiceError::NoQuorumContact { age }) }
    }

    /// Waits until the local state has applied a committed entry. If that fails the request was still done, so that its
    /// caller has to ask again with the same request id.
    pub(super) async fn wait_applied(&self, position: Position) -> Result<(), ServiceError> {
        let waited = self.consensus.wait_applied(position.index, self.deadlines.apply).await;
        waited.map_err(|error| match error {
            RaftError::Stopped(_) => ServiceError::Raft(error),
            _ => ServiceError::Raft(RaftError::OutcomeUnknown),
        })
    }

    /// Finds a state to read from: the newest that a quorum knows, or what this node has.
    pub(super) async fn read(&self, stale: bool) -> Result<ReadPoint, ServiceError> {
        if stale {
            let fresh = self.consensus.freshness();
            return Ok(ReadPoint { applied_index: fresh.applied_index, age: fresh.age });
        }
        let barrier = self.consensus.read_barrier();
        let applied_index = tokio::time::timeout(self.deadlines.read, barrier)
            .await
            .map_err(|_| RaftError::NoLeader)??;
        Ok(ReadPoint { applied_index, age: Duration::ZERO })
    }

    /// The same for who was permitted to read, which is decided again unless the read is `stale`: a node that was still catching up gave
    /// the permit by old grants and an old deny-list.
    pub(super) async fn read_permitted(
        &self,
        permit: &Permit,
        stale: bool,
    ) -> Result<ReadPoint, ServiceError> {
        let read = self.read(stale).await?;
        if !stale {
            self.check_permit(permit)?;
        }
        Ok(read)
    }

    /// Reads the newest state that a quorum knows for whom `permit` was made.
    ///
    /// # Errors
    /// If the permit is none any more, no quorum answers, or the local store fails.
    pub async fn see<T: Send + 'static>(
        &self,
        permit: &Permit,
        read: impl FnOnce(&View) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, ServiceError> {
        self.read_permitted(permit, false).await?;
        self.scan(read).await
    }

    /// Reads something large from the state without holding up other calls.
    pub(super) async fn scan<T: Send + 'static>(
        &self,
        read: impl FnOnce(&View) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, ServiceError> {
        let consensus = self.consensus.clone();
        holdfast_core::runtime::blocking(move || read(consensus.view()))
            .await
            .map_err(|_| ServiceError::Unexpected("a read was cut off"))?
            .map_err(ServiceError::from)
    }

    /// Refuses what takes the root key, or what it opens, while an operator wants it forgotten.
    pub(super) fn refuse_sealed(&self) -> Result<(), ServiceError> {
        if self.heads()?.sealed { Err(Rejection::Sealed.into()) } else { Ok(()) }
    }

    /// Where the local state stands.
    pub(super) fn heads(&self) -> Result<Heads, ServiceError> {
        Heads::load(self.consensus.view()).map_err(ServiceError::from)
    }

    /// Reports a local fault that a use case came upon: the node must not go on.
    pub fn report_fault(&self, error: &StoreError) {
        // The store is sound: only somebody's export has ended.
        if matches!(error, StoreError::Abandoned(_)) {
            return;
        }
        self.fault.send_if_modified(|fault| {
            let first = fault.is_none();
            if first {
                *fault = Some(error.to_string());
            }
            first
        });
    }

    /// Waits for the first local fault that was reported.
    pub async fn faulted(&self) -> String {
        let mut fault = self.fault.subscribe();
        loop {
            if let Some(what) = fault.borrow_and_update().clone() {
                return what;
            }
            if fault.changed().await.is_err() {
                // Never: the sender lives as long as this context.
                std::future::pending::<()>().await;
            }
        }
    }
}

/// A new request id for a command that a node proposes by itself.
pub(super) fn new_request_id() -> RequestId {
    RequestId::new(holdfast_core::runtime::draw_uuid())
}
