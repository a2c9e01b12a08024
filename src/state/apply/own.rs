//! People whose own computer is locked: a key without the help desk. The node that took the call has proven which accounts are theirs.

use holdfast_core::domain::{Actor, AuditAction, AuditOutcome, AuditRecord, KeyVersion, User};

use super::facts::{Facts, action_of, words};
use super::{Batch, Context, Ruled};
use crate::query::{key_record, own_account, summary_of};
use crate::records::KeyRecord;
use crate::{Accepted, DiscloseOwn, Rejection, Store};

impl<S: Store> Batch<'_, S> {
    /// A user of a device asks for its key. What is not theirs, or is left to the help desk, looks as if it did not exist.
    pub(super) fn disclose_own(
        &mut self,
        context: &Context<'_>,
        own: &DiscloseOwn,
    ) -> Ruled<Accepted> {
        let person = &context.command.actor;
        if !matches!(person, Actor::Oidc(_)) {
            let action = action_of(&context.command.body);
            return Err(Rejection::NotGranted { actor: person.clone(), action }.into());
        }
        if self.heads.sealed {
            return Err(Rejection::Sealed.into());
        }
        let repeated = match self.recall(context)? {
            Some(request) => Some(self.answered(&request)?),
            None => None,
        };
        let version = repeated.map_or(KeyVersion::NONE, |at| at.version);
        let key = key_record(&self.txn, own.protector, version)?.ok_or(Rejection::UnknownKey)?;
        let user = own_account(&self.txn, &key, &own.accounts, &own.without)?;
        let user = user.ok_or(Rejection::UnknownKey)?.clone();
        let device = self.device_of(&key)?;
        let facts = facts(&key, own, user);
        if repeated.is_some() {
            self.record(context, AuditAction::Disclose, AuditOutcome::Repeated, facts);
            return Ok(Accepted::Disclosed {
                key: summary_of(&self.txn, &key, &device)?,
                repeated: true,
            });
        }
        if self.lifted().is_none() {
            let charge = self.charge_own(context)?;
            self.write_charge(&charge)?;
        }
        self.hand_out(context, (key, device), facts)
    }
}

fn facts(key: &KeyRecord, own: &DiscloseOwn, user: User) -> Facts {
    Facts {
        device: Some(key.device),
        volume: Some(key.volume),
        protector: Some(key.at.protector),
        version: key.at.version,
        reason: Some(own.reason.clone()),
        user: Some(user),
        detail: words(AuditRecord::SELF_SERVICE.to_owned()),
        ..Facts::default()
    }
}
