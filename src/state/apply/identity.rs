//! Machines that go by one device id, since the firmware of several has the same UUID.
//!
//! A second enrolment looks the same, whether it is of another machine or of the same one that was installed anew. What tells them apart is
//! that both live: a certificate is used though an enrolment has replaced it, and after that another one is. An older system that was put
//! back from a backup uses a replaced certificate as well, but then nobody else comes. Machines that share an id are told so when they
//! enrol or renew, and each gets an id of its own by the certificate that it has.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    Actor, AuditAction, AuditOutcome, DeviceId, Fingerprint, GroupName, limits,
};

use super::enrolment::{answer, earlier, facts};
use super::facts::{Facts, words};
use super::{Batch, Context, Ruled};
use crate::query::{assigned_groups_from, enrolment_from, groups_from};
use crate::records::{Device, Enrolment, Identity, InstallationId, Membership, Replaced};
use crate::{Accepted, Enrol, Rejection, Renew, Store, StoreError};

impl<S: Store> Batch<'_, S> {
    /// What is known of the id of a device that is about to be written for the first time.
    pub(super) fn first_identity(&self, device: DeviceId) -> Result<Identity, StoreError> {
        let known = enrolment_from(&self.txn, device)?;
        let again = known.is_some_and(|known| !known.replaced.is_empty());
        Ok(if again { Identity::EnrolledAgain } else { Identity::Own })
    }

    /// A device has enrolled again: from now on it is looked who reports for it.
    pub(super) fn watch_identity(&mut self, device: DeviceId) -> Result<(), StoreError> {
        if let Some(known) = self.device(device)?
            && known.identity == Identity::Own
        {
            let device = self.take_device(known);
            self.put_device(Device { identity: Identity::EnrolledAgain, ..device });
        }
        Ok(())
    }

    /// Refuses another certificate for an id that several machines go by.
    pub(super) fn refuse_shared(&mut self, device: DeviceId) -> Ruled<()> {
        if self.is_shared(device)? { Err(Rejection::DeviceIdShared.into()) } else { Ok(()) }
    }

    fn is_shared(&mut self, device: DeviceId) -> Result<bool, StoreError> {
        Ok(self.device(device)?.is_some_and(|device| device.identity == Identity::Shared))
    }

    /// Returns the assigned groups and the token memberships that a machine inherits if it enrols
    /// under an id of its own because its usual id is shared. A token holder can make any id shared, and
    /// that must not end dual control for the real machine.
    pub(super) fn groups_of_shared_id(
        &mut self,
        enrol: &Enrol,
    ) -> Result<(BTreeSet<GroupName>, Vec<Membership>), StoreError> {
        let Some(shared) = enrol.shared_id else { return Ok(Default::default()) };
        // Only a new device inherits. Otherwise the request could add another's keys to a group.
        let is_known = self.device(enrol.device)?.is_some()
            || enrolment_from(&self.txn, enrol.device)?.is_some();
        if is_known || !self.is_shared(shared)? {
            return Ok(Default::default());
        }
        let memberships = enrolment_from(&self.txn, shared)?.map(|known| known.memberships);
        Ok((assigned_groups_from(&self.txn, shared)?, memberships.unwrap_or_default()))
    }

    /// Notes by which certificate a device reports that has enrolled more than once.
    pub(super) fn note_reporter(
        &mut self,
        context: &Context<'_>,
        device: &mut Device,
    ) -> Ruled<()> {
        if device.identity != Identity::EnrolledAgain {
            return Ok(());
        }
        let known = enrolment_from(&self.txn, device.id)?;
        let Some((shown, mut known)) = presented(context).zip(known) else { return Ok(()) };
        let is_own = |one: &Replaced| one.certificates.contains(&shown);
        if !known.is_current(&shown) && !known.replaced.iter().any(is_own) {
            return Ok(());
        }
        if let Some(other) = known.replaced.iter().find(|one| one.reported && !is_own(one)) {
            device.identity = Identity::Shared;
            let other = other.certificates.first().map(ToString::to_string).unwrap_or_default();
            let said = format!("several machines go by this id: by {other} and by {shown}");
            let facts = Facts { device: Some(device.id), detail: words(said), ..Facts::default() };
            self.record(context, AuditAction::IdConflict, AuditOutcome::Ok, facts);
            return Ok(());
        }
        let mut news = false;
        for own in known.replaced.iter_mut().filter(|one| !one.reported && is_own(one)) {
            (own.reported, news) = (true, true);
        }
        if news {
            self.put_enrolment(&known)?;
        }
        Ok(())
    }

    /// A machine leaves an id that others have as well for one of its own, by the certificate that it has. Each enrolment gets one such id,
    /// however often it comes: a copy of its certificate brings no more devices.
    pub(super) fn leave_shared_id(
        &mut self,
        context: &Context<'_>,
        shared: DeviceId,
        renew: &Renew,
    ) -> Ruled<Accepted> {
        if !self.is_shared(shared)? {
            return Err(Rejection::ForeignDevice.into());
        }
        let known = enrolment_from(&self.txn, shared)?;
        let shown = presented(context).zip(known);
        let (shown, mut known) = shown.ok_or(Rejection::UnknownCertificate)?;
        if known.place_of(&shown).is_none() && known.is_current(&shown) {
            known.replaced.insert(0, Replaced::of(&known));
        }
        let own = known.place_of(&shown).and_then(|place| known.replaced.get_mut(place));
        let own = own.ok_or(Rejection::UnknownCertificate)?;
        let device = Actor::Agent(renew.device);
        if self.is_denied(&device)? {
            return Err(Rejection::CertificateDenied(device).into());
        }
        let before = enrolment_from(&self.txn, renew.device)?;
        let is_own = own.became == Some(renew.device);
        if let Some(before) = before.as_ref().filter(|_| is_own)
            && before.is_answer_to(context.command.request_id, &renew.certificate)
        {
            return Ok(self.repeat(context, AuditAction::Renew, before));
        }
        // A token has taken the place of what this certificate had got.
        if is_own && before.as_ref().is_some_and(|before| before.token.is_some()) {
            return Err(Rejection::UnknownCertificate.into());
        }
        let is_taken = renew.device.is_name_derived()
            || before.is_some()
            || self.device(renew.device)?.is_some();
        if !is_own && (is_taken || own.became.is_some()) {
            return Err(Rejection::DeviceIdTaken.into());
        }
        if !is_own {
            self.check_room_for_both(shared, renew.device)?;
        }
        self.check_agent_ca(&renew.certificate)?;
        own.became = Some(renew.device);
        let certificates = own.certificates.iter().take(limits::EARLIER_CERTIFICATES);
        let first = Enrolment {
            device: renew.device,
            token: None,
            installation: own.installation,
            membership: own.membership,
            enrolled_at: self.heads.time,
            times: 1,
            earlier: certificates.copied().collect(),
            replaced: Vec::new(),
            ..known.clone()
        };
        let enrolment = Enrolment {
            certificate: renew.certificate.clone(),
            issued_at: self.heads.time,
            request_id: context.command.request_id,
            ..match before {
                Some(before) => Enrolment { earlier: earlier(&before), ..before },
                None => first,
            }
        };
        if !is_own {
            self.put_enrolment(&known)?;
            // It stays under the control that it was under, and within the reach of the same people.
            for group in assigned_groups_from(&self.txn, shared)? {
                self.keep_in_group(renew.device, &group)?;
            }
            self.heads.enrolled += 1;
        }
        self.put_enrolment(&enrolment)?;
        let new = Fingerprint::of(&renew.certificate.der);
        let said = format!("{new}; by {shown} of {}, an id that others have", Actor::Agent(shared));
        self.record(context, AuditAction::Renew, AuditOutcome::Ok, facts(renew.device, said));
        Ok(Accepted::Enrolled(answer(&enrolment, false, false)))
    }

    /// The new id gets the groups of the shared one, and an administrator may have put it into others before it came.
    fn check_room_for_both(&self, shared: DeviceId, own: DeviceId) -> Ruled<()> {
        let mut groups = groups_from(&self.txn, shared)?;
        groups.extend(groups_from(&self.txn, own)?);
        if groups.len() > limits::DEVICE_GROUPS {
            return Err(Rejection::TooManyGroups(limits::DEVICE_GROUPS).into());
        }
        Ok(())
    }

    /// A device gets its answer again. Until then it went on by the certificate of before: who reports is looked at anew.
    pub(super) fn forget_reporters(&mut self, known: &Enrolment) -> Result<(), StoreError> {
        let replaced = known.replaced.iter().map(|one| Replaced { reported: false, ..one.clone() });
        self.put_enrolment(&Enrolment { replaced: replaced.collect(), ..known.clone() })
    }

    /// Refuses who has left a shared id and is denied as the device that they have become: their certificate of before is good still.
    pub(super) fn refuse_departed(&mut self, context: &Context<'_>) -> Ruled<()> {
        let Actor::Agent(shared) = context.command.actor else { return Ok(()) };
        if self.heads.denials == 0 || !self.is_shared(shared)? {
            return Ok(());
        }
        let known = enrolment_from(&self.txn, shared)?;
        let became = presented(context).zip(known).and_then(|(shown, known)| {
            known.replaced.iter().find(|one| one.certificates.contains(&shown))?.became
        });
        match became.map(Actor::Agent) {
            Some(own) if self.is_denied(&own)? => Err(Rejection::CertificateDenied(own).into()),
            _ => Ok(()),
        }
    }
}

/// Returns the fingerprint of the certificate that a command came with.
fn presented(context: &Context<'_>) -> Option<Fingerprint> {
    context.command.certificate.map(|shown| shown.fingerprint)
}

impl Replaced {
    /// Returns the record of an installation that has only a certificate of the configured CA.
    pub(super) fn of_configured_ca(installation: InstallationId) -> Self {
        let certificates = vec![installation];
        Self { installation, membership: None, certificates, reported: false, became: None }
    }

    /// An enrolment whose place another one takes.
    fn of(known: &Enrolment) -> Self {
        let newest = Fingerprint::of(&known.certificate.der);
        let certificates = std::iter::once(newest).chain(known.earlier.iter().copied()).collect();
        let (installation, membership) = (known.installation, known.membership);
        Self { installation, membership, certificates, reported: false, became: None }
    }

    /// All enrolments of a device that the next one replaces, the newest first. Who reports is looked at anew from then on.
    pub(super) fn by_next(known: &Enrolment) -> Vec<Self> {
        let before = known.replaced.iter().map(|one| Self { reported: false, ..one.clone() });
        std::iter::once(Self::of(known)).chain(before).take(limits::REPLACED_ENROLMENTS).collect()
    }
}
