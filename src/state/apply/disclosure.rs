//! Disclosure: permission to open one key, whose audit record is committed first.

use std::sync::Arc;

use holdfast_core::domain::{Actor, AuditAction, AuditOutcome, Right, Role, User, limits};

use super::access::Permitted;
use super::facts::{Facts, words};
use super::import::expose;
use super::quota::Charge;
use super::{Batch, Context, Ruled, Stop};
use crate::query::{is_in_scope, key_record, needs_approval, summary_of};
use crate::records::{Approval, Device, KeyRecord, KeyRef, Remembered, RequestRecord, keys};
use crate::{Accepted, Disclose, DisclosureFailed, Rejection, Store, StoreError, Table, codec};

/// By what a key may be disclosed.
enum Clearance {
    /// By the approval of another person, which is used up.
    Approval(Box<Approval>),
    /// By a mass recovery.
    Lifted,
    /// By the quotas.
    Quota(Charge),
}

impl<S: Store> Batch<'_, S> {
    /// The help desk asks for a key. Grants are asked for at a repeat, too: a role that was taken away opens nothing.
    pub(super) fn disclose(
        &mut self,
        context: &Context<'_>,
        disclose: &Disclose,
    ) -> Ruled<Accepted> {
        let permitted = self.permitted(context, Right::DiscloseKeys)?;
        let user = disclose.user.as_ref();
        check_named(&permitted, user)?;
        // Here and not only on the nodes: what comes after a seal in the log is opened nowhere, not even by a node that
        // has not yet heard of it.
        if self.heads.sealed {
            return Err(Rejection::Sealed.into());
        }
        if let Some(request) = self.recall(context)? {
            return self.disclose_again(context, disclose, &request, &permitted);
        }
        let at = KeyRef { protector: disclose.protector, version: disclose.version };
        let (key, device) = self.key(&permitted, user, at)?;
        let clearance = self.clearance(context, disclose, &key)?;
        let facts = facts(&key, disclose, self.said(&clearance));
        match clearance {
            Clearance::Approval(used) => self.put_approval(&used)?,
            Clearance::Lifted => {}
            Clearance::Quota(charge) => self.write_charge(&charge)?,
        }
        self.hand_out(context, (key, device), facts)
    }

    /// Marks a key as disclosed, which has to be replaced then, and writes the record.
    pub(super) fn hand_out(
        &mut self,
        context: &Context<'_>,
        (mut key, mut device): (KeyRecord, Arc<Device>),
        facts: Facts,
    ) -> Ruled<Accepted> {
        key.disclosed_at = Some(self.heads.time);
        if key.is_newest(&device) {
            let mut changed = self.take_device(device);
            if let Some(volume) = changed.volume_mut(key.volume) {
                volume.rotation_due = true;
            }
            device = self.put_device(changed);
        } else {
            key.disclosed_superseded = true;
            if key.sealed_for.is_some()
                && let Some(volume) = device.volume_with(key.at.protector)
            {
                key.volume = volume;
                let mut changed = self.take_device(device);
                expose(&mut changed, &key);
                device = self.put_device(changed);
            }
        }
        self.txn.put(Table::Keys, &keys::key(key.at), codec::encode(&key))?;
        self.record(context, AuditAction::Disclose, AuditOutcome::Ok, facts);
        self.remember(context, Remembered::Key(key.at))?;
        Ok(Accepted::Disclosed { key: summary_of(&self.txn, &key, &device)?, repeated: false })
    }

    /// A node could not open what it was to disclose. Whoever reads the chain has to see that nobody got the key.
    pub(super) fn disclosure_failed(
        &mut self,
        context: &Context<'_>,
        failed: &DisclosureFailed,
    ) -> Ruled<Accepted> {
        let actor = &context.command.actor;
        if !matches!(actor, Actor::Node(_)) {
            let action = AuditAction::Disclose;
            return Err(Rejection::NotGranted { actor: actor.clone(), action }.into());
        }
        if self.recall(context)?.is_none() {
            let facts = self.facts_about(&context.command.body)?;
            self.record_failure(context, failed, facts);
            self.remember(context, Remembered::Body)?;
        }
        Ok(Accepted::Recorded)
    }

    /// By what a key may be disclosed. An approval is enough for both, dual control and used-up quotas, and counts for none of
    /// them; a mass recovery lifts the quotas alone.
    fn clearance(
        &mut self,
        context: &Context<'_>,
        disclose: &Disclose,
        key: &KeyRecord,
    ) -> Ruled<Clearance> {
        if let Some(id) = disclose.approval {
            return self.use_approval(context, id, key.at).map(Box::new).map(Clearance::Approval);
        }
        if needs_approval(&self.txn, key)? {
            return Err(Rejection::ApprovalRequired.into());
        }
        match self.lifted() {
            Some(_) => Ok(Clearance::Lifted),
            None => self.charge(context).map(Clearance::Quota),
        }
    }

    /// What the record of a disclosure says of that.
    fn said(&self, clearance: &Clearance) -> Vec<String> {
        let mut said = Vec::new();
        if let Clearance::Approval(approval) = clearance {
            let by = approval.decision.as_ref().map(|decision| decision.by.to_string());
            said.push(format!("approval {} by {}", approval.id, by.unwrap_or_default()));
        }
        said.extend(self.lifted().map(|number| format!("mass recovery {number}")));
        said
    }

    /// A retry within [`limits::DISCLOSURE_REPEAT_MS`] is answered again with the version that was answered first. It
    /// leaves a record of its own and changes nothing else.
    fn disclose_again(
        &mut self,
        context: &Context<'_>,
        disclose: &Disclose,
        request: &RequestRecord,
        permitted: &Permitted,
    ) -> Ruled<Accepted> {
        let at = self.answered(request)?;
        let (key, device) = self.key(permitted, disclose.user.as_ref(), at)?;
        let mut said: Vec<_> =
            disclose.approval.map(|id| format!("approval {id}")).into_iter().collect();
        said.extend(self.lifted().map(|number| format!("mass recovery {number}")));
        let facts = facts(&key, disclose, said);
        self.record(context, AuditAction::Disclose, AuditOutcome::Repeated, facts);
        Ok(Accepted::Disclosed { key: summary_of(&self.txn, &key, &device)?, repeated: true })
    }

    /// The key that a request was answered with a moment ago.
    pub(super) fn answered(&self, request: &RequestRecord) -> Ruled<KeyRef> {
        let age = self.heads.time.as_millis().saturating_sub(request.time.as_millis());
        if age > limits::DISCLOSURE_REPEAT_MS {
            return Err(Rejection::RepeatTooLate.into());
        }
        let Remembered::Key(at) = request.answer else {
            let what = "a remembered disclosure names no key".to_owned();
            return Err(StoreError::Corrupt { table: Table::Requests, what }.into());
        };
        Ok(at)
    }

    /// A key that may be disclosed, and its device.
    pub(super) fn key(
        &mut self,
        permitted: &Permitted,
        user: Option<&User>,
        at: KeyRef,
    ) -> Ruled<(KeyRecord, Arc<Device>)> {
        let Some(key) = key_record(&self.txn, at.protector, at.version)? else {
            let limited = permitted.reach.is_limited();
            let why = if limited { Rejection::OutsideGroups } else { Rejection::UnknownKey };
            return Err(why.into());
        };
        self.check_key_scope(permitted, &key)?;
        self.check_user(permitted, user, &key)?;
        let device = self.device_of(&key)?;
        Ok((key, device))
    }

    pub(super) fn device_of(&mut self, key: &KeyRecord) -> Ruled<Arc<Device>> {
        self.device(key.device)?.ok_or_else(|| {
            let what = format!("device {} of a key is missing", key.device);
            Stop::Fault(StoreError::Corrupt { table: Table::Devices, what })
        })
    }

    /// MBAM's rule: help-desk names the user with the domain, advanced help-desk need not, and advanced wins for one who is both. Where advanced
    /// does not reach the device it does not count.
    fn check_user(&self, permitted: &Permitted, user: Option<&User>, key: &KeyRecord) -> Ruled<()> {
        let Some(advanced) = permitted.grants.reach_of(Role::AdvancedHelpDesk) else {
            return Ok(());
        };
        if !is_named(user) && !is_in_scope(&self.txn, key, advanced)? {
            return Err(Rejection::UserRequired.into());
        }
        Ok(())
    }
}

/// The same before it is known which device is meant.
pub(super) fn check_named(permitted: &Permitted, user: Option<&User>) -> Ruled<()> {
    if !is_named(user) && permitted.grants.reach_of(Role::AdvancedHelpDesk).is_none() {
        return Err(Rejection::UserRequired.into());
    }
    Ok(())
}

/// Whether it says who it is: a name alone may be that of several people. The domain of a local user is the machine's name.
fn is_named(user: Option<&User>) -> bool {
    user.is_some_and(|user| !user.domain().is_empty())
}

fn facts(key: &KeyRecord, disclose: &Disclose, mut details: Vec<String>) -> Facts {
    if disclose.with_package && key.has_package {
        details.push("with key package".to_owned());
    }
    Facts {
        detail: words(details.join(", ")),
        device: Some(key.device),
        volume: Some(key.volume),
        protector: Some(key.at.protector),
        version: key.at.version,
        reason: Some(disclose.reason.clone()),
        user: disclose.user.clone(),
        ticket: disclose.ticket.clone(),
    }
}
