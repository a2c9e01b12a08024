//! Enrolment: the CA of devices, one-time tokens, and which certificate a device got.
//!
//! A certificate is signed before its command is proposed, and handed out once that is applied: what no entry names is
//! good for nobody. So that a retry gets the certificate that counts, it is kept with the device and given again.

use holdfast_core::domain::{
    Actor, AuditAction, AuditOutcome, DeviceId, Fingerprint, GroupName, Right, Timestamp,
    TokenBinding, TokenId, limits,
};

use super::facts::{Facts, words};
use super::groups::check_room;
use super::{Batch, Context, Ruled, own_device};
use crate::query::{
    SCAN_RECORDS, agent_ca_count, agent_ca_withdrawn, enrolment_from, groups_from, moves_from,
    token_from, tokens_from,
};
use crate::records::{Enrolment, Membership, Replaced, Token, keys};
use crate::{
    Accepted, DeviceCertificate, Enrol, Enrolled, IssueToken, NewAgentCa, Rejection, Renew, Store,
    StoreError, Table, codec,
};

impl<S: Store> Batch<'_, S> {
    /// An administrator makes the first CA of devices, or the next one.
    pub(super) fn create_agent_ca(
        &mut self,
        context: &Context<'_>,
        new: &NewAgentCa,
    ) -> Ruled<Accepted> {
        let ca = &new.ca;
        let count = agent_ca_count(&self.txn)?;
        if self.is_remembered(context) {
            // A retry has another key, so that its body differs: that the CA exists is what it has to know.
            if (1..=count).contains(&ca.number) {
                return Ok(Accepted::Done { changed: false });
            }
            return Err(Rejection::RequestIdReused.into());
        }
        self.permitted(context, Right::ChangeEnrolment)?;
        if self.heads.sealed {
            return Err(Rejection::Sealed.into());
        }
        // Wrapped by another root key it would be a CA that nobody can open.
        if self.root_check()? != Some(new.root_check) {
            return Err(Rejection::KeyringChanged.into());
        }
        let next = count.saturating_add(1);
        if ca.number != next || next > limits::AGENT_CA_NUMBERS {
            return Err(Rejection::AgentCaNumber(next).into());
        }
        let mut good = 0;
        for number in 1..=count {
            good += u32::from(!agent_ca_withdrawn(&self.txn, number)?);
        }
        if good >= limits::AGENT_CAS {
            return Err(Rejection::TooManyAgentCas(good).into());
        }
        let value = codec::encode(ca);
        self.txn.put(Table::Keyring, &keys::agent_ca(ca.number), value)?;
        self.finish_change(context, true)
    }

    /// An administrator issues a token.
    pub(super) fn issue_token(
        &mut self,
        context: &Context<'_>,
        issue: &IssueToken,
    ) -> Ruled<Accepted> {
        if let Some(accepted) = self.changed_before(context, Right::ChangeEnrolment)? {
            return Ok(accepted);
        }
        if token_from(&self.txn, issue.id)?.is_some() {
            return Err(Rejection::TokenExists.into());
        }
        if self.heads.tokens >= limits::TOKENS {
            self.forget_dead_tokens()?;
        }
        if self.heads.tokens >= limits::TOKENS {
            return Err(Rejection::TooManyTokens(self.heads.tokens).into());
        }
        let ttl = issue.ttl_ms.min(*limits::TOKEN_TTL_MS.end());
        let expires_at = self.heads.time.as_millis().saturating_add(ttl);
        let token = Token {
            id: issue.id,
            digest: issue.digest,
            binding: issue.binding.clone(),
            used: 0,
            issued_by: context.command.actor.clone(),
            issued_at: self.heads.time,
            expires_at: Timestamp::from_millis(expires_at),
            revoked: false,
        };
        self.put_token(&token)?;
        self.heads.tokens += 1;
        self.finish_change(context, true)
    }

    /// An administrator revokes a token. It stays listed until its place is needed.
    pub(super) fn revoke_token(
        &mut self,
        context: &Context<'_>,
        token: TokenId,
    ) -> Ruled<Accepted> {
        if let Some(accepted) = self.changed_before(context, Right::ChangeEnrolment)? {
            return Ok(accepted);
        }
        let token = token_from(&self.txn, token)?.ok_or(Rejection::UnknownToken)?;
        let changed = !token.revoked;
        if changed {
            self.put_token(&Token { revoked: true, ..token })?;
        }
        self.finish_change(context, changed)
    }

    /// A device enrols with a token. Nothing but the token speaks for it, so that the actor is the node that took it.
    pub(super) fn enrol(&mut self, context: &Context<'_>, enrol: &Enrol) -> Ruled<Accepted> {
        let actor = &context.command.actor;
        if !matches!(actor, Actor::Node(_)) {
            let action = AuditAction::Enrol;
            return Err(Rejection::NotGranted { actor: actor.clone(), action }.into());
        }
        let token = token_from(&self.txn, enrol.token)?;
        let token = token.filter(|token| token.digest == enrol.token_digest);
        let token = token.ok_or(Rejection::UnknownToken)?;
        let device = Actor::Agent(enrol.device);
        if self.is_denied(&device)? {
            return Err(Rejection::CertificateDenied(device).into());
        }
        let known = enrolment_from(&self.txn, enrol.device)?;
        if let Some(known) = &known
            && known.token == Some(enrol.token)
            && known.is_answer_to(context.command.request_id, &enrol.certificate)
        {
            self.forget_reporters(known)?;
            return Ok(self.repeat(context, AuditAction::Enrol, known));
        }
        token.admits(enrol.device, self.heads.time)?;
        self.refuse_shared(enrol.device)?;
        if enrol.device.is_name_derived() {
            return Err(Rejection::DeviceIdTaken.into());
        }
        self.check_agent_ca(&enrol.certificate)?;
        let (membership, memberships) =
            self.enter_groups(context, enrol, &token, known.as_ref())?;
        let replaced = self.replaced_by_next(enrol.device, known.as_ref())?;
        let times = known.as_ref().map_or(0, |known| known.times);
        let enrolment = Enrolment {
            device: enrol.device,
            certificate: enrol.certificate.clone(),
            token: Some(token.id),
            installation: Fingerprint::of(&enrol.certificate.der),
            membership,
            memberships,
            enrolled_at: self.heads.time,
            times: times.saturating_add(1),
            issued_at: self.heads.time,
            request_id: context.command.request_id,
            // Whoever has a certificate of before goes no further with it: a token has taken its place.
            earlier: Vec::new(),
            replaced,
        };
        self.put_token(&Token { used: token.used.saturating_add(1), ..token })?;
        self.put_enrolment(&enrolment)?;
        let again = !enrolment.replaced.is_empty();
        let action = if again { AuditAction::EnrolAgain } else { AuditAction::Enrol };
        if again {
            self.watch_identity(enrol.device)?;
            self.heads.enrolled_again += 1;
        }
        self.heads.enrolled += u64::from(known.is_none());
        let mut said =
            format!("{} with token {}", Fingerprint::of(&enrol.certificate.der), enrol.token);
        if let Some(before) = enrolment.replaced.first().and_then(|one| one.certificates.first()) {
            said = format!("{said}; its certificate before is {before}");
        }
        self.record(context, action, AuditOutcome::Ok, facts(enrol.device, said));
        Ok(Accepted::Enrolled(answer(&enrolment, again, false)))
    }

    /// A device renews its certificate. What it calls with may be older than its newest one, since an answer may have been lost;
    /// the record says so, because it may also be a copy in other hands.
    pub(super) fn renew(&mut self, context: &Context<'_>, renew: &Renew) -> Ruled<Accepted> {
        if let Actor::Agent(shown) = &context.command.actor
            && *shown != renew.device
        {
            return self.leave_shared_id(context, *shown, renew);
        }
        own_device(context, renew.device)?;
        let known = enrolment_from(&self.txn, renew.device)?;
        if let Some(known) = &known
            && known.is_answer_to(context.command.request_id, &renew.certificate)
        {
            return Ok(self.repeat(context, AuditAction::Renew, known));
        }
        self.refuse_shared(renew.device)?;
        if !may_renew(context, known.as_ref()) {
            return Err(Rejection::UnknownCertificate.into());
        }
        let from = renew.old_not_before.two_thirds_to(renew.old_not_after);
        if self.heads.time < from && !moves_from(&self.txn, context.command.certificate)? {
            return Err(Rejection::RenewalTooEarly(from).into());
        }
        self.check_agent_ca(&renew.certificate)?;
        let newest = known.as_ref().map(|known| Fingerprint::of(&known.certificate.der));
        if known.is_none() {
            self.heads.enrolled += 1;
        }
        let installation = self.sender(context, renew.device)?.installation;
        let shown = context.command.certificate.map(|shown| shown.fingerprint);
        let (certificate, issued_at) = (renew.certificate.clone(), self.heads.time);
        let request_id = context.command.request_id;
        let continues = |known: &&Enrolment| shown.is_none() || known.installation == installation;
        let again = known.is_some() && known.as_ref().filter(continues).is_none();
        let enrolment = match known.as_ref().filter(continues) {
            Some(known) => {
                let earlier = earlier(known);
                Enrolment { certificate, issued_at, request_id, earlier, ..known.clone() }
            }
            // A certificate of the configured CA stays an installation of its own. It must not
            // merge with an installation that enrolled under the same id with a token.
            None => Enrolment {
                device: renew.device,
                certificate,
                token: None,
                installation,
                membership: None,
                memberships: known.iter().flat_map(|known| known.memberships.clone()).collect(),
                enrolled_at: known.as_ref().map_or(Timestamp::default(), |known| known.enrolled_at),
                times: known.as_ref().map_or(0, |known| known.times),
                issued_at,
                request_id,
                earlier: shown.into_iter().collect(),
                replaced: known.as_ref().map(Replaced::by_next).unwrap_or_default(),
            },
        };
        self.put_enrolment(&enrolment)?;
        let mut said = Fingerprint::of(&renew.certificate.der).to_string();
        match (newest, shown) {
            (Some(newest), Some(shown)) if newest != shown => {
                said = format!("{said}; by {shown}, which is not its newest certificate");
            }
            (None, Some(shown)) => said = format!("{said}; by {shown} of another CA"),
            _ => {}
        }
        if again {
            self.watch_identity(renew.device)?;
            self.heads.enrolled_again += 1;
        }
        let action = if again { AuditAction::EnrolAgain } else { AuditAction::Renew };
        self.record(context, action, AuditOutcome::Ok, facts(renew.device, said));
        Ok(Accepted::Enrolled(answer(&enrolment, false, false)))
    }

    /// Adds an enrolling device to its token's group and to the groups that it inherits. Returns the
    /// new installation's membership, and all token-created memberships of the device.
    fn enter_groups(
        &mut self,
        context: &Context<'_>,
        enrol: &Enrol,
        token: &Token,
        known: Option<&Enrolment>,
    ) -> Ruled<(Option<u64>, Vec<Membership>)> {
        let mut memberships = known.map(|one| one.memberships.clone()).unwrap_or_default();
        let (assigned, inherited) = self.groups_of_shared_id(enrol)?;
        for one in inherited {
            enter_group(&mut memberships, &one.group, one.since);
        }
        let membership = match &token.binding {
            TokenBinding::Device(_) => None,
            TokenBinding::Group { name, .. } => {
                Some(enter_group(&mut memberships, name, context.position.index))
            }
        };
        let mut groups = groups_from(&self.txn, enrol.device)?;
        for group in memberships.iter().map(|one| &one.group).chain(&assigned) {
            check_room(&groups, group)?;
            groups.insert(group.clone());
        }
        for group in &assigned {
            self.keep_in_group(enrol.device, group)?;
        }
        Ok((membership, memberships))
    }

    /// Returns the installations that a new enrolment of `device` replaces, the newest first.
    fn replaced_by_next(
        &mut self,
        device: DeviceId,
        known: Option<&Enrolment>,
    ) -> Result<Vec<Replaced>, StoreError> {
        if let Some(known) = known {
            return Ok(Replaced::by_next(known));
        }
        // A device with a certificate of the configured CA writes without an enrolment record.
        let writer = self.device(device)?.and_then(|device| device.installation);
        Ok(writer.map(Replaced::of_configured_ca).into_iter().collect())
    }

    /// The node that signed may not have heard of the newest CA yet, or of the end of this one.
    pub(super) fn check_agent_ca(&mut self, certificate: &DeviceCertificate) -> Ruled<()> {
        let number = certificate.agent_ca;
        let known = self.txn.get(Table::Keyring, &keys::agent_ca(number))?.is_some();
        if known && !agent_ca_withdrawn(&self.txn, number)? {
            Ok(())
        } else {
            Err(Rejection::UnknownAgentCa(number).into())
        }
    }

    pub(super) fn repeat(
        &mut self,
        context: &Context<'_>,
        action: AuditAction,
        known: &Enrolment,
    ) -> Accepted {
        let said = Fingerprint::of(&known.certificate.der).to_string();
        self.record(context, action, AuditOutcome::Repeated, facts(known.device, said));
        Accepted::Enrolled(answer(known, !known.replaced.is_empty(), true))
    }

    fn put_token(&mut self, token: &Token) -> Result<(), StoreError> {
        self.txn.put(Table::Tokens, &keys::token(token.id), codec::encode(token))
    }

    pub(super) fn put_enrolment(&mut self, enrolment: &Enrolment) -> Result<(), StoreError> {
        let value = codec::encode(enrolment);
        self.txn.put(Table::Enrolments, &keys::device(enrolment.device), value)
    }

    /// Makes room: tokens that have expired or were revoked let nobody in any more.
    fn forget_dead_tokens(&mut self) -> Result<(), StoreError> {
        let mut after = None;
        loop {
            let tokens = tokens_from(&self.txn, after, SCAN_RECORDS)?;
            let Some(last) = tokens.last() else { return Ok(()) };
            after = Some(last.id);
            for token in &tokens {
                if token.revoked || self.heads.time > token.expires_at {
                    self.txn.remove(Table::Tokens, &keys::token(token.id))?;
                    self.heads.tokens = self.heads.tokens.saturating_sub(1);
                }
            }
        }
    }
}

/// Returns true if a device may renew with the certificate that it presents: one of the newest
/// installation, or one of the configured CA that no enrolment has replaced. An unlisted certificate
/// of the cluster's own CA was signed with a stolen CA key.
fn may_renew(context: &Context<'_>, known: Option<&Enrolment>) -> bool {
    if let Some(shown) = shown_by_device(context) {
        return known.is_some_and(|known| known.is_current(&shown));
    }
    let (Some(shown), Some(known)) = (context.command.certificate, known) else { return true };
    known.holder_of(&shown.fingerprint).is_none_or(|(holder, _)| holder == known.installation)
}

/// Returns the id of the membership in `group`, which is created at log index `index` if needed.
fn enter_group(memberships: &mut Vec<Membership>, group: &GroupName, index: u64) -> u64 {
    if let Some(existing) = memberships.iter().find(|one| one.group == *group) {
        return existing.since;
    }
    memberships.push(Membership { group: group.clone(), since: index });
    index
}

/// The certificate that a device comes with, if a CA of the cluster's own has signed it.
pub(super) fn shown_by_device(context: &Context<'_>) -> Option<Fingerprint> {
    let shown = context.command.certificate;
    shown.filter(|shown| shown.agent_ca.is_some_and(|ca| ca > 0)).map(|shown| shown.fingerprint)
}

/// What the device renews by after its next certificate, if the answer with that is lost, and its key as well.
pub(super) fn earlier(known: &Enrolment) -> Vec<Fingerprint> {
    let newest = Fingerprint::of(&known.certificate.der);
    let earlier = std::iter::once(newest).chain(known.earlier.iter().copied());
    earlier.take(limits::EARLIER_CERTIFICATES).collect()
}

pub(super) fn answer(enrolment: &Enrolment, again: bool, repeated: bool) -> Enrolled {
    Enrolled {
        certificate: enrolment.certificate.der.clone(),
        not_after: enrolment.certificate.not_after,
        agent_ca: enrolment.certificate.agent_ca,
        again,
        repeated,
    }
}

pub(super) fn facts(device: DeviceId, said: String) -> Facts {
    Facts { device: Some(device), detail: words(said), ..Facts::default() }
}
