//! The statuses of the `holdfast key sync` services.

use holdfast_core::domain::{Actor, AuditAction, Right, Text, limits};

use crate::apply::{Batch, Context, RuleResult};
use crate::query::syncs_from;
use crate::records::{Syncs, keys};
use crate::{Accepted, Rejection, SyncOutcome, SyncReport, SyncStatus, Table, codec};

impl Batch<'_> {
    /// Stores a service's report under the name in its certificate, so that no service can hide the
    /// failure of another. Reports arrive several times a minute, so they are neither audited nor
    /// remembered.
    pub(in crate::apply) fn report_sync(
        &mut self,
        context: &Context<'_>,
        report: &SyncReport,
    ) -> RuleResult<Accepted> {
        if self.authorize(context, Right::ImportKeys)?.scope.is_limited() {
            return Err(Rejection::OutsideGroups.into());
        }
        let Actor::Operator(service) = &context.command.actor else {
            let actor = context.command.actor.clone();
            return Err(Rejection::NotGranted { actor, action: AuditAction::Import }.into());
        };

        let mut statuses = syncs_from(&self.txn)?;
        let now = self.meta.time;
        let wanted = (report.source.as_str(), service.as_str());
        let search = statuses.binary_search_by(|status| {
            (status.report.source.as_str(), status.service.as_str()).cmp(&wanted)
        });
        let (index, earlier) = match search {
            Ok(index) => (index, Some(statuses.remove(index))),
            Err(_) if statuses.len() >= limits::MAX_SYNC_STATUSES => {
                return Err(Rejection::TooManySyncs(statuses.len()).into());
            }
            Err(index) => (index, None),
        };

        let succeeded_at = (report.outcome == SyncOutcome::Succeeded).then_some(now);
        let status = SyncStatus {
            service: service.clone(),
            report: report.clone(),
            first_reported_at: earlier.as_ref().map_or(now, |earlier| earlier.first_reported_at),
            succeeded_at: succeeded_at.or(earlier.and_then(|earlier| earlier.succeeded_at)),
        };

        statuses.insert(index, status);
        self.txn.put(Table::Controls, &keys::SYNCS.into(), codec::encode(&Syncs { statuses }))?;
        Ok(Accepted::Done { changed: true })
    }

    /// Removes the statuses of a source. A service that still runs reports again.
    pub(in crate::apply) fn forget_sync(
        &mut self,
        context: &Context<'_>,
        source: &Text,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeCluster)? {
            return Ok(accepted);
        }

        let (forgotten, statuses): (Vec<_>, _) =
            syncs_from(&self.txn)?.into_iter().partition(|status| status.report.source == *source);
        if forgotten.is_empty() {
            return Err(Rejection::UnknownSyncSource.into());
        }

        self.txn.put(Table::Controls, &keys::SYNCS.into(), codec::encode(&Syncs { statuses }))?;
        self.finish_change(context, true)
    }
}
