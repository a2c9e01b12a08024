//! Self-service recovery: users obtain the key of their own locked device without the help desk.
//! The node that received the request has verified which accounts belong to the user.

use holdfast_core::domain::{Actor, AuditAction, AuditOutcome, KeyVersion, User};

use super::audit_fields::AuditFields;
use super::{Batch, Context, RuleResult};
use crate::query::{key_record, self_service_account, summary_of, trusted_user_domains_from};
use crate::records::KeyRecord;
use crate::{Accepted, DiscloseOwn, Rejection, Store};

impl<S: Store> Batch<'_, S> {
    /// Discloses a key to a user of its device. A key that is not the user's, or that is reserved
    /// for the help desk, is reported as unknown.
    pub(super) fn disclose_own(
        &mut self,
        context: &Context<'_>,
        own: &DiscloseOwn,
    ) -> RuleResult<Accepted> {
        let person = &context.command.actor;
        if !matches!(person, Actor::Oidc(_)) {
            let action = context.command.body.audit_action();
            return Err(Rejection::NotGranted { actor: person.clone(), action }.into());
        }
        if self.meta.sealed {
            return Err(Rejection::Sealed.into());
        }
        let repeated = match self.earlier_request(context)? {
            Some(request) => Some(self.previously_disclosed_key(&request)?),
            None => None,
        };
        let version = repeated.map_or(KeyVersion::NONE, |at| at.version);
        let key = key_record(&self.txn, own.protector, version)?.ok_or(Rejection::UnknownKey)?;
        let (domains, now) = (trusted_user_domains_from(&self.txn, &own.domains)?, self.meta.time);
        let user =
            self_service_account(&self.txn, &key, &own.accounts, &own.without, &domains, now)?;
        let user = user.ok_or(Rejection::UnknownKey)?.clone();
        let device = self.device_of(&key)?;
        let audit_fields = audit_fields(&key, own, user);
        if repeated.is_some() {
            self.record(context, AuditAction::Disclose, AuditOutcome::Repeated, audit_fields);
            return Ok(Accepted::Disclosed {
                key: summary_of(&self.txn, &key, &device)?,
                repeated: true,
            });
        }
        if self.active_mass_recovery().is_none() {
            let charge = self.charge_self_service(context)?;
            self.write_charge(&charge)?;
        }
        self.commit_disclosure(context, (key, device), audit_fields)
    }
}

fn audit_fields(key: &KeyRecord, own: &DiscloseOwn, user: User) -> AuditFields {
    AuditFields {
        device: Some(key.device),
        volume: Some(key.volume),
        protector: Some(key.at.protector),
        version: key.at.version,
        reason: Some(own.reason.clone()),
        user: Some(user),
        ..AuditFields::default()
    }
}
