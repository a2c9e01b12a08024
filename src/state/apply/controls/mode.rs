//! Standard mode and two-person mode: what a command needs in each, switching between them, and
//! appointing an administrator with the root key when too few remain.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    Actor, AuditAction, AuditCode, AuditDetails, AuditOutcome, Detail, DeviceId, DeviceScope,
    Grantee, Mode, Right, Role, SettingClass, SettingGroup,
};

use crate::apply::command_table::Class;
use crate::apply::{Batch, Context, RuleResult};
use crate::query::{
    administrator_certificates, backups_from, credentials_from, grants_from, groups_from,
    has_two_people, is_unlock_group, restriction_kinds, settings_from,
};
use crate::{Accepted, Appointment, CommandBody, Rejection, StoreError};

impl Batch<'_> {
    /// Applies a command, or stores it as a pending change if it lacks the second administrator or
    /// the waiting time that its class requires. This is decided here for all commands, so the
    /// individual rules do not check it.
    pub(in crate::apply) fn apply_or_hold(
        &mut self,
        context: &Context<'_>,
    ) -> RuleResult<Accepted> {
        let body = &context.command.body;
        let class = self.resolved_class(context)?;
        self.auditing.needs_two = class != Class::Alone;

        // Switching the mode needs a second administrator in either direction.
        let is_two_person =
            self.meta.mode.is_two_person() || matches!(body, CommandBody::SetMode(_));
        let lacks_approval = class != Class::Alone && is_two_person && context.approver.is_none();
        // A deletion has its own, longer waiting period in the schedule of deletions.
        let lacks_time = class == Class::Destructive
            && !context.has_waited
            && !matches!(body, CommandBody::DeleteDevice { .. });
        if !lacks_approval && !lacks_time {
            return self.dispatch(context);
        }

        // Run the rule without keeping its writes, so that an invalid command is rejected now. A
        // retry gets its earlier response, and a command that changes nothing is not held.
        let response = self.dry_run(context)?;
        if !context.is_released && self.is_remembered(context) {
            return Ok(response);
        }
        if matches!(response, Accepted::Done { changed: false }) {
            return self.dispatch(context);
        }
        if context.is_released && lacks_approval {
            return Err(Rejection::SecondPersonRequired.into());
        }

        let held_change = if context.is_released {
            self.begin_waiting(context)?
        } else {
            self.hold_change(context, lacks_approval)?
        };
        Ok(Accepted::Held(held_change))
    }

    /// Returns the response of a command's rule, and discards all that the rule has written.
    fn dry_run(&mut self, context: &Context<'_>) -> RuleResult<Accepted> {
        let txn = self.txn.fork();
        let devices = self.devices.clone();
        let meta = self.meta.clone();

        let response = self.dispatch(&Context { is_dry_run: true, ..*context });

        self.txn = txn;
        self.devices = devices;
        self.meta = meta;
        self.auditing.taken.clear();
        response
    }

    /// Returns the class of a command in the current state: `Alone`, `Two` or `Destructive`.
    fn resolved_class<'a>(&self, context: &Context<'a>) -> Result<Class<'a>, StoreError> {
        Ok(match context.command.body.class() {
            fixed @ (Class::Alone | Class::Two | Class::Destructive) => fixed,
            Class::TwoUnlessInvited(subject) if self.completes_admission(context, subject)? => {
                Class::Alone
            }
            Class::TwoUnlessInvited(_) => Class::Two,
            Class::TwoIfRestricted(devices) => self.class_for_devices(&devices)?,
            Class::JoinsGroup(_, group) if is_unlock_group(&self.txn, group)? => Class::Two,
            Class::JoinsGroup(device, _) => self.class_for_devices(device.as_slice())?,
            Class::PassesGroups(from, to) => {
                for group in groups_from(&self.txn, from)? {
                    if is_unlock_group(&self.txn, &group)? {
                        return Ok(Class::Two);
                    }
                }
                self.class_for_devices(&[from, to])?
            }
            Class::OfSettings(edits) => {
                let old = settings_from(&self.txn, &SettingGroup::ALL)?;
                let has_backups =
                    backups_from(&self.txn)?.is_some_and(|backups| !backups.stored.is_empty());
                match old.class_of_change(&old.clone().with(edits), has_backups) {
                    SettingClass::Alone => Class::Alone,
                    SettingClass::Two => Class::Two,
                    SettingClass::Destructive => Class::Destructive,
                }
            }
        })
    }

    /// Returns `Two` if one of the devices is restricted, and else `Alone`.
    fn class_for_devices(&self, devices: &[DeviceId]) -> Result<Class<'static>, StoreError> {
        for device in devices {
            if !restriction_kinds(&self.txn, *device)?.is_empty() {
                return Ok(Class::Two);
            }
        }
        Ok(Class::Alone)
    }

    /// Switches the mode, and ends everything that was begun under the rules of the other mode.
    pub(in crate::apply) fn set_mode(
        &mut self,
        context: &Context<'_>,
        mode: Mode,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) =
            self.replay_or_authorize(context, Right::ChangeDisclosureControls)?
        {
            return Ok(accepted);
        }

        if mode == self.meta.mode {
            return self.finish_ineffective_change(context);
        }

        match mode {
            Mode::Standard if self.policy()?.policy.has_dual_control() => {
                return Err(Rejection::DualControlInUse.into());
            }
            Mode::TwoPerson
                if !has_two_people(&self.txn, &administrator_certificates(&self.txn)?)? =>
            {
                return Err(Rejection::TooFewAdministrators.into());
            }
            Mode::Standard | Mode::TwoPerson => {}
        }

        self.meta.mode = mode;
        if mode.is_two_person() {
            // End the sessions from logins at an identity provider. A single administrator may have
            // configured another provider briefly and obtained a session from it. The approver of
            // the switch sees only the current settings and could not notice that.
            self.end_sessions(|session| session.certificate.is_none())?;
        }

        self.end_approvals(context, AuditCode::ModeChanged)?;
        self.end_any_mass_recovery(context, AuditCode::ModeChanged)?;
        self.void_changes(context, AuditCode::ModeChanged, |_| true)?;
        self.cancel_all_deletions(context, AuditCode::ModeChanged)?;

        self.finish_effective_change(context)
    }

    /// Returns the credentials of the last administrator with a certificate, or an empty set if
    /// there are several or if it is the caller. The last administrator cannot be denied even after
    /// leaving the organisation, so that person must not block an appointment.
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

    /// Grants the administrator role to another person with a certificate, with the root key in
    /// place of the second administrator. The root key is verified by its check value, without
    /// decrypting anything, so this works while the cluster is sealed.
    pub(in crate::apply) fn appoint(
        &mut self,
        context: &Context<'_>,
        appointment: &Appointment,
    ) -> RuleResult<Accepted> {
        let Appointment { administrator, link, root_check } = appointment;
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeGrants)? {
            return Ok(accepted);
        }

        if !self.meta.mode.is_two_person() {
            return Err(Rejection::TwoPersonModeRequired.into());
        }

        // An irremovable colleague is left out of the count only if the appointee is a certificate.
        // Only a grant to a certificate allows that colleague to be removed afterwards.
        let caller = &context.command.actor;
        let colleague = if matches!(administrator, Actor::Operator(_)) {
            self.irremovable_colleague(caller)?
        } else {
            BTreeSet::new()
        };

        let certificates = administrator_certificates(&self.txn)?;
        if has_two_people(&self.txn, &(&certificates - &colleague))? {
            return Err(Rejection::AdministratorsRemain.into());
        }
        if self.root_check()? != Some(*root_check) {
            return Err(Rejection::WrongRootKey.into());
        }

        // The appointee must have a certificate. Administrators without one are not counted above,
        // so the root key could otherwise appoint any number of them.
        let appointee: BTreeSet<_> = link.iter().chain([administrator]).collect();
        let has_certificate =
            appointee.iter().any(|credential| matches!(credential, Actor::Operator(_)));
        let grantee = match Grantee::of(administrator) {
            Some(grantee) if has_certificate => grantee,
            _ => return Err(Rejection::NotAppointable(administrator.clone()).into()),
        };

        for credential in appointee {
            let person = credentials_from(&self.txn, credential)?;
            let is_link_incomplete = !link.is_empty() && !person.is_subset(link);
            if self.is_denied(credential)?
                || certificates.contains(credential)
                || person.contains(caller)
                || is_link_incomplete
            {
                return Err(Rejection::NotAppointable(credential.clone()).into());
            }
        }

        if link.is_empty() {
            // The caller and the appointee must be able to approve each other's changes. No check
            // is needed if a link is given, because a linked certificate always can.
            self.check_two_people(caller, administrator)?;
        } else {
            self.put_link(link)?;
            let details = AuditDetails::default()
                .with_all(Detail::Credentials, link)
                .with_flag(Detail::RootKey, true);
            self.record(context, AuditAction::UserLink, AuditOutcome::Ok, details.into());
        }

        self.put_grant(context, &grantee, Role::Administrator, &DeviceScope::ALL, None)?;
        self.finish_effective_change(context)
    }
}
