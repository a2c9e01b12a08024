//! What a person can decide, and who can decide a request. Both answers come from the local state
//! and need no quorum. A stale answer is harmless, because the state machine checks each decision.

use holdfast_auth::{Caller, Decidable};
use holdfast_core::domain::{Actor, AuditRecord, Timestamp, limits};
use holdfast_state::query::{self, Decider, Request, RequestKind};
use holdfast_state::{ExemptionState, StateMeta, Store, StoreError};
use parking_lot::Mutex;

use crate::{Context, ServiceError};

/// A cache of the expiry times of the undecided exemption requests, so that counting them reads
/// the exemptions only after one was written.
#[derive(Debug, Default)]
pub struct WaitingExemptions(Mutex<CachedExpiries>);

/// The expiry times of the undecided exemption requests at one point.
#[derive(Debug, Default)]
struct CachedExpiries {
    /// The number of writes to the exemptions when they were read.
    writes: u64,
    expiries: Vec<Timestamp>,
}

impl WaitingExemptions {
    fn count(&self, store: &impl Store, now: Timestamp) -> Result<usize, StoreError> {
        let writes = StateMeta::load(store)?.exemption_writes;
        if self.0.lock().writes != writes {
            let limit = usize::try_from(limits::MAX_EXEMPTIONS).unwrap_or(usize::MAX);
            let mut requests = query::exemptions(store, None, limit)?;
            requests.retain(|exemption| exemption.state == ExemptionState::Requested);
            let expiries = requests.iter().map(|request| request.until).collect();
            *self.0.lock() = CachedExpiries { writes, expiries };
        }

        Ok(self.0.lock().expiries.iter().filter(|until| now < **until).count())
    }
}

impl Context {
    /// Returns the waiting requests that the caller can decide.
    pub fn decidable(
        &self,
        caller: &Caller,
        exemptions: &WaitingExemptions,
    ) -> Result<Decidable, ServiceError> {
        let store = self.consensus().state_store();
        let now = self.cluster_time();
        let decider = Decider::of(store, caller.actor(), caller.claims())?;

        let mut decidable = Decidable::default();
        if decider.has_role_for(RequestKind::Exemption) {
            decidable.exemptions = exemptions.count(store, now)?;
        }

        // One test covers key requests and changes, because every role that decides any request
        // also decides key requests.
        if decider.has_role_for(RequestKind::Key) {
            for request in query::numbered_requests(store, now)? {
                if decider.can_decide(store, &request)? {
                    let is_key = request.kind == RequestKind::Key;
                    let numbers = if is_key { &mut decidable.keys } else { &mut decidable.changes };
                    numbers.insert(request.number);
                }
            }
        }

        Ok(decidable)
    }

    /// Returns the request that an audit record has created, if it still waits.
    pub async fn request_of_record(
        &self,
        record: AuditRecord,
    ) -> Result<Option<Request>, ServiceError> {
        let now = self.cluster_time();
        self.scan(move |view| query::request_of_record(view, &record, now)).await
    }

    /// Returns one credential of each administrator.
    pub async fn administrators(&self) -> Result<Vec<Actor>, ServiceError> {
        self.scan(query::administrators).await
    }

    /// Returns one credential of each person who can decide `request`, or any request.
    pub async fn deciders(&self, request: Option<Request>) -> Result<Vec<Actor>, ServiceError> {
        self.scan(move |view| query::deciders(view, request.as_ref())).await
    }
}
