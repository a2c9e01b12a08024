//! The two modes: what a command needs in each, the switch, and the way out with the root key.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    Actor, AuditAction, AuditCode, AuditDetails, AuditOutcome, Detail, DeviceScope, Grantee, Mode,
    Right, Role, SettingClass, SettingGroup,
};

use super::command_table::Class;
use super::{Batch, Context, RuleResult};
use crate::query::{
    backups_from, credentials_from, grants_from, has_two_administrators_from,
    is_still_administrator, restriction_kinds, settings_from,
};
use crate::{Accepted, Appointment, CommandBody, Rejection, Store, StoreError};

impl<S: Store> Batch<'_, S> {
    /// Stores the command as a pending change if it lacks its second administrator or its waiting
    /// time, and returns the response for its caller; `None` means that the command may be applied
    /// now. A rule calls this after its checks and before its first write.
    pub(super) fn hold_if_required(
        &mut self,
        context: &Context<'_>,
    ) -> RuleResult<Option<Accepted>> {
        let body = &context.command.body;
        let class = self.resolved_class(body)?;
        let needs_two = class != Class::Alone;
        self.auditing.needs_two = Some(needs_two);
        let is_two_person =
            self.meta.mode.is_two_person() || matches!(body, CommandBody::SetMode(_));
        let lacks_approval = needs_two && is_two_person && context.approver.is_none();
        // A deletion waits in the schedule of deletions, which retention uses too.
        let lacks_time = class == Class::Destructive
            && !context.has_waited
            && !matches!(body, CommandBody::DeleteDevice { .. });
        Ok(match (lacks_approval, lacks_time, context.is_released) {
            (false, false, _) => None,
            (true, _, true) => return Err(Rejection::SecondPersonRequired.into()),
            (false, true, true) => Some(Accepted::Held(self.begin_waiting(context)?)),
            (_, _, false) => Some(Accepted::Held(self.hold(context, lacks_approval)?)),
        })
    }

    /// Returns the class of a command in the current state: `Alone`, `Two` or `Destructive`.
    fn resolved_class<'a>(&self, body: &'a CommandBody) -> Result<Class<'a>, StoreError> {
        Ok(match body.class() {
            fixed @ (Class::Alone | Class::Two | Class::Destructive) => fixed,
            Class::TwoIfRestricted(devices) => {
                for device in devices {
                    if !restriction_kinds(&self.txn, device)?.is_empty() {
                        return Ok(Class::Two);
                    }
                }
                Class::Alone
            }
            Class::OfSettings(edits) => {
                let old = settings_from(&self.txn, &SettingGroup::ALL)?;
                let has_backups =
                    backups_from(&self.txn)?.is_some_and(|all| !all.stored.is_empty());
                match old.class_of_change(&old.clone().with(edits), has_backups) {
                    SettingClass::Alone => Class::Alone,
                    SettingClass::Two => Class::Two,
                    SettingClass::Destructive => Class::Destructive,
                }
            }
        })
    }

    /// Switches the mode, and ends everything that was begun under the rules of the other mode.
    pub(super) fn set_mode(&mut self, context: &Context<'_>, mode: Mode) -> RuleResult<Accepted> {
        if let Some(accepted) =
            self.replay_or_authorize(context, Right::ChangeDisclosureControls)?
        {
            return Ok(accepted);
        }
        if mode == self.meta.mode {
            return self.finish_change(context, false);
        }
        match mode {
            Mode::Standard if self.policy()?.policy.has_dual_control() => {
                return Err(Rejection::DualControlInUse.into());
            }
            Mode::TwoPerson if !has_two_administrators_from(&self.txn, &BTreeSet::new())? => {
                return Err(Rejection::TooFewAdministrators.into());
            }
            Mode::Standard | Mode::TwoPerson => {}
        }
        if let Some(held) = self.hold_if_required(context)? {
            return Ok(held);
        }
        self.meta.mode = mode;
        self.end_approvals(context, AuditCode::ModeChanged)?;
        self.end_any_mass_recovery(context, AuditCode::ModeChanged)?;
        self.void_changes(context, AuditCode::ModeChanged, |_| true)?;
        self.cancel_all_deletions(context, AuditCode::ModeChanged)?;
        self.finish_change(context, true)
    }

    /// Returns the credentials of the last administrator with a certificate, unless that is the
    /// caller. This person cannot be denied after leaving, and so must not block an appointment.
    fn irremovable_colleague(&self, caller: &Actor) -> Result<BTreeSet<Actor>, StoreError> {
        for grant in grants_from(&self.txn, &[])? {
            if let (Grantee::Operator(name), Role::Administrator) = (grant.grantee, grant.role) {
                let person = credentials_from(&self.txn, &Actor::Operator(name))?;
                if !person.contains(caller) && !self.has_other_administrator(&person)? {
                    return Ok(person);
                }
            }
        }
        Ok(BTreeSet::new())
    }

    /// Grants the administrator role to one new person, with the root key in place of the second
    /// administrator. The check value needs no decrypted key, so this works while sealed.
    pub(super) fn appoint(
        &mut self,
        context: &Context<'_>,
        Appointment { administrator, link, root_check }: &Appointment,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeGrants)? {
            return Ok(accepted);
        }
        if !self.meta.mode.is_two_person() {
            return Err(Rejection::TwoPersonModeRequired.into());
        }
        let irremovable = self.irremovable_colleague(&context.command.actor)?;
        if has_two_administrators_from(&self.txn, &irremovable)? {
            return Err(Rejection::AdministratorsRemain.into());
        }
        if self.root_check()? != Some(*root_check) {
            return Err(Rejection::WrongRootKey.into());
        }
        let grantee = Grantee::of(administrator)
            .ok_or_else(|| Rejection::NotAppointable(administrator.clone()))?;
        for credential in link.iter().chain([administrator]) {
            if self.is_denied(credential)?
                || is_still_administrator(&self.txn, credential)?
                || !link.is_empty() && !credentials_from(&self.txn, credential)?.is_subset(link)
            {
                return Err(Rejection::NotAppointable(credential.clone()).into());
            }
        }
        // The two must be able to approve each other's changes, which a linked certificate can.
        if !link.iter().any(|one| matches!(one, Actor::Operator(_))) {
            self.check_two_people(&context.command.actor, administrator)?;
        }
        if !link.is_empty() {
            self.put_link(link)?;
            let details = AuditDetails::default()
                .with_all(Detail::Credentials, link)
                .with_flag(Detail::RootKey, true);
            self.record(context, AuditAction::UserLink, AuditOutcome::Ok, details.into());
        }
        self.put_grant(context, &grantee, Role::Administrator, &DeviceScope::ALL)?;
        self.finish_change(context, true)
    }
}
