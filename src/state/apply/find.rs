//! Searches of the help desk. They read only, but each leaves an audit record.

use std::sync::Arc;

use holdfast_core::domain::{AuditAction, AuditOutcome, Right, VolumeId, limits::REPLY_KEYS};

use super::access::Permitted;
use super::{Batch, Context, Ruled};
use crate::query::{summaries_by_prefix, summaries_of_volumes};
use crate::records::{Device, Remembered};
use crate::{Accepted, FindQuery, KeySummary, Rejection, Store, StoreError};

impl<S: Store> Batch<'_, S> {
    /// The help desk searches. A repeat searches again, and leaves a record of its own. Digits find what the actor's grants
    /// reach; a device that they don't reach is refused.
    pub(super) fn find(&mut self, context: &Context<'_>, query: &FindQuery) -> Ruled<Accepted> {
        let permitted = self.permitted(context, Right::FindKeys)?;
        let repeated = self.recall(context)?.is_some();
        let device = self.searched(&permitted, query)?;
        // What is found changes nothing, and may have to be read from the disk.
        let (keys, truncated) = match self.is_awaited {
            true => self.search(&permitted, query, device.as_deref())?,
            false => Default::default(),
        };
        let outcome = if repeated { AuditOutcome::Repeated } else { AuditOutcome::Ok };
        let facts = self.facts_about(&context.command.body)?;
        self.record(context, AuditAction::Find, outcome, facts);
        if !repeated {
            self.remember(context, Remembered::Body)?;
        }
        Ok(Accepted::Found { keys, truncated })
    }

    /// The device that a search is about, if any. All that refuses a search is here.
    fn searched(&mut self, permitted: &Permitted, query: &FindQuery) -> Ruled<Option<Arc<Device>>> {
        let (FindQuery::Device(id) | FindQuery::Volume(id, _)) = query else { return Ok(None) };
        self.check_reach(permitted, *id)?;
        let device = self.device(*id)?.ok_or(Rejection::UnknownDevice)?;
        if matches!(query, FindQuery::Volume(_, volume) if device.volume(*volume).is_none()) {
            return Err(Rejection::UnknownVolume.into());
        }
        Ok(Some(device))
    }

    fn search(
        &self,
        permitted: &Permitted,
        query: &FindQuery,
        device: Option<&Device>,
    ) -> Result<(Vec<KeySummary>, bool), StoreError> {
        let by_prefix = |bytes| summaries_by_prefix(&self.txn, bytes, REPLY_KEYS, &permitted.reach);
        let of_device = |volume: Option<VolumeId>| {
            let wanted = |id| volume.is_none_or(|volume| volume == id);
            let found = |device| {
                summaries_of_volumes(&self.txn, device, wanted, REPLY_KEYS, &permitted.reach)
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
