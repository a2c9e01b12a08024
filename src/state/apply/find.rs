//! Key searches by the help desk. Searches are read-only, but each one writes an audit record.

use std::sync::Arc;

use holdfast_core::domain::{AuditAction, AuditOutcome, Right, VolumeId, limits::MAX_REPLY_KEYS};

use super::access::Authorization;
use super::{Batch, Context, RuleResult};
use crate::query::{summaries_by_prefix, summaries_of_volumes};
use crate::records::{Device, RememberedResponse};
use crate::{Accepted, FindQuery, KeySummary, Rejection, Store, StoreError};

impl<S: Store> Batch<'_, S> {
    /// Searches for keys. A repeated request searches again and gets its own audit record. A search
    /// by key id returns only keys within the scope of the actor's grants; a search for a device
    /// outside that scope is rejected.
    pub(super) fn find(
        &mut self,
        context: &Context<'_>,
        query: &FindQuery,
    ) -> RuleResult<Accepted> {
        let permitted = self.authorize(context, Right::FindKeys)?;
        let repeated = self.earlier_request(context)?.is_some();
        let device = self.searched_device(&permitted, query)?;
        // The results do not affect the state and may require disk reads, so skip the search if no
        // caller is waiting.
        let (keys, truncated) = match self.is_awaited {
            true => self.search(&permitted, query, device.as_deref())?,
            false => Default::default(),
        };
        let outcome = if repeated { AuditOutcome::Repeated } else { AuditOutcome::Ok };
        let audit_fields = self.audit_fields_for(&context.command.body)?;
        self.record(context, AuditAction::Find, outcome, audit_fields);
        if !repeated {
            self.remember(context, RememberedResponse::Body)?;
        }
        Ok(Accepted::Found { keys, truncated })
    }

    /// Returns the device that a key search names, or `None` for a search by key id. Every check of
    /// the query that can reject a search is here.
    fn searched_device(
        &mut self,
        permitted: &Authorization,
        query: &FindQuery,
    ) -> RuleResult<Option<Arc<Device>>> {
        let (FindQuery::Device(id) | FindQuery::Volume(id, _)) = query else { return Ok(None) };
        self.check_device_scope(permitted, *id)?;
        let device = self.device(*id)?.ok_or(Rejection::UnknownDevice)?;
        if matches!(query, FindQuery::Volume(_, volume) if device.volume(*volume).is_none()) {
            return Err(Rejection::UnknownVolume.into());
        }
        Ok(Some(device))
    }

    fn search(
        &self,
        permitted: &Authorization,
        query: &FindQuery,
        device: Option<&Device>,
    ) -> Result<(Vec<KeySummary>, bool), StoreError> {
        let by_prefix =
            |bytes| summaries_by_prefix(&self.txn, bytes, MAX_REPLY_KEYS, &permitted.scope);
        let of_device = |volume: Option<VolumeId>| {
            let matches_volume = |id| volume.is_none_or(|volume| volume == id);
            let found = |device| {
                summaries_of_volumes(
                    &self.txn,
                    device,
                    matches_volume,
                    MAX_REPLY_KEYS,
                    &permitted.scope,
                )
            };
            device.map_or(Ok(Default::default()), found)
        };
        match query {
            FindQuery::Prefix(prefix) => by_prefix(&prefix.as_bytes()[..]),
            FindQuery::Protector(protector) => by_prefix(&protector.as_bytes()[..]),
            FindQuery::Device(_) => of_device(None),
            FindQuery::Volume(_, volume) => of_device(Some(*volume)),
        }
    }
}
