//! Further computers under which a source lists a stored key, as after a disk has moved.
//!
//! The key stays where it is, with its groups and users. The computer gets a record, which claims
//! the key's id as an agent would, so that the key has the computer's restrictions too.

use holdfast_core::domain::{
    AuditAction, AuditCode, AuditOutcome, Detail, KeyVersion, Right, Text,
};

use crate::apply::audit::fields::{AuditFields, event};
use crate::apply::{Batch, Context, RuleResult};
use crate::query::{claims_from, is_held_by, key_record};
use crate::records::{Claim, KeyRecord, keys};
use crate::{Accepted, ImportedHolder, Rejection, Table, codec};

impl Batch<'_> {
    /// Makes computers holders of stored keys, unless they are already.
    pub(in crate::apply) fn import_holders(
        &mut self,
        context: &Context<'_>,
        holders: &[ImportedHolder],
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ImportKeys)? {
            return Ok(accepted);
        }
        if self.authorize(context, Right::ImportKeys)?.scope.is_limited() {
            return Err(Rejection::OutsideGroups.into());
        }

        let mut changed = false;
        for holder in holders {
            changed |= self.store_key_listing(context, holder)?;
        }
        self.finish_change(context, changed)
    }

    /// Stores a listing's computer and date. Returns false if the key had both.
    pub(super) fn store_key_listing(
        &mut self,
        context: &Context<'_>,
        holder: &ImportedHolder,
    ) -> RuleResult<bool> {
        let Some(mut key) = key_record(&self.txn, holder.key.protector, holder.key.version)? else {
            return Ok(false);
        };

        let is_new_date = key.note_listing(&holder.host_name, holder.created.min(self.meta.time));
        if is_new_date {
            self.txn.put(Table::Keys, &keys::key(key.at), codec::encode(&key))?;
        }

        let is_new_holder = !is_held_by(&self.txn, &key, holder)?;
        if is_new_holder {
            self.add_holder(context, &key, holder)?;
        }
        Ok(is_new_date || is_new_holder)
    }

    fn add_holder(
        &mut self,
        context: &Context<'_>,
        key: &KeyRecord,
        holder: &ImportedHolder,
    ) -> RuleResult<()> {
        let ImportedHolder { serial_number, .. } = holder;
        let host_name = if key.is_of_mac() { &Text::default() } else { &holder.host_name };
        let time = if holder.created.is_set() { holder.created } else { key.escrowed_at };
        let record = self.record_for_import(holder.device, host_name, time, None)?;
        self.admit_key(context, record, AuditCode::KeyImported)?;
        self.device_for_import(record, host_name, serial_number)?;

        let mut claims = claims_from(&self.txn, record)?;
        claims.kept_claims.insert(Claim::key(key.at.protector));
        // This is the computer's first listing, so whoever ended its claim has not seen it.
        claims.kept_claims.remove(&Claim::ended(key.at));
        claims.kept_claims.extend(Claim::import_of_name(host_name));
        // A search for the computer must not offer a key whose password the computer may not know.
        // Any device can escrow another password under the id, and a Mac can copy an envelope.
        if key.at.version == KeyVersion::IMPORTED && !key.is_of_mac() {
            claims.listed_keys.insert(key.at.protector);
        }
        self.put_claims(record, &claims)?;

        // Flush the cache, because the check of the next holder reads devices from the transaction.
        self.flush_devices()?;
        let details = event(AuditCode::HolderAdded).with(Detail::OtherDevice, key.device);
        let fields = AuditFields {
            protector: Some(key.at.protector),
            version: key.at.version,
            ..(record, details).into()
        };
        self.record(context, AuditAction::Import, AuditOutcome::Ok, fields);
        Ok(())
    }
}
