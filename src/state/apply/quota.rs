//! Quotas of disclosures, counted by the state's clock. A clock that is behind moves nothing, and the leader refuses commands
//! from one that is far ahead (`raft/time.rs`): no single node opens a window.

use bytes::Bytes;
use holdfast_core::domain::{QuotaScope, limits};

use super::{Batch, Context, Ruled};
use crate::records::{Tallies, Window, keys};
use crate::{Rejection, Store, StoreError, Table, codec};

/// A disclosure that the quotas allow, counted, and not yet written.
pub(super) struct Charge {
    /// Of the requester.
    own: Tallies,
    /// Of all.
    all: Tallies,
    /// Where they are kept.
    keys: [Bytes; 2],
}

impl<S: Store> Batch<'_, S> {
    /// The counts with one more disclosure, if there is room for it.
    pub(super) fn charge(&mut self, context: &Context<'_>) -> Ruled<Charge> {
        let policy = self.policy()?.policy;
        let keys = [keys::quota(&context.command.actor), Bytes::from_static(keys::CLUSTER_TALLIES)];
        self.counted(keys, |scope| policy.quota(scope))
    }

    /// The same for somebody who asks for a key of their own device: counted apart, so that all of them together take nothing from the help
    /// desk.
    pub(super) fn charge_own(&mut self, context: &Context<'_>) -> Ruled<Charge> {
        let keys = [keys::own_quota(&context.command.actor), Bytes::from_static(keys::OWN_TALLIES)];
        self.counted(keys, |scope| match scope {
            QuotaScope::RequesterHour => limits::OWN_HOUR,
            QuotaScope::RequesterDay => limits::OWN_DAY,
            QuotaScope::ClusterHour => limits::CLUSTER_HOUR,
        })
    }

    fn counted(&mut self, keys: [Bytes; 2], quota: impl Fn(QuotaScope) -> u32) -> Ruled<Charge> {
        let [requester, cluster] = &keys;
        let (mut own, mut all) = (self.tallies(requester)?, self.tallies(cluster)?);
        let now = self.heads.time;
        let counted = [
            (QuotaScope::RequesterHour, &mut own.minutes, Window::HOUR),
            (QuotaScope::RequesterDay, &mut own.hours, Window::DAY),
            (QuotaScope::ClusterHour, &mut all.minutes, Window::HOUR),
        ];
        for (scope, tally, window) in counted {
            let limit = quota(scope);
            if let Some(until) = tally.full_until(window, now, limit) {
                return Err(Rejection::QuotaExceeded { scope, limit, until }.into());
            }
            tally.add(window, now);
        }
        Ok(Charge { own, all, keys })
    }

    pub(super) fn write_charge(&mut self, charge: &Charge) -> Result<(), StoreError> {
        let [requester, cluster] = &charge.keys;
        self.txn.put(Table::Tallies, requester, codec::encode(&charge.own))?;
        self.txn.put(Table::Tallies, cluster, codec::encode(&charge.all))
    }

    fn tallies(&mut self, key: &Bytes) -> Result<Tallies, StoreError> {
        Ok(self.txn.record(Table::Tallies, key)?.unwrap_or_default())
    }
}
