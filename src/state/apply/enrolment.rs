//! Enrolment: agent CAs, one-time tokens, and the certificates issued to each device.
//!
//! A certificate is signed before its command is proposed, and is returned to the device only after
//! the command is applied, so a certificate that no log entry names is unusable. The certificate is
//! stored with the device, so that a retry receives the same, valid certificate.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    Actor, AuditAction, AuditCode, AuditDetails, AuditOutcome, Detail, DeviceId, Fingerprint,
    GroupName, Right, Timestamp, TokenBinding, TokenId, limits,
};

use super::audit_fields::cause;
use super::groups::check_group_limit;
use super::placement::cluster_issued_certificate;
use super::{Batch, Context, RuleResult, require_own_device};
use crate::query::{
    SCAN_RECORDS, agent_ca_count, agent_ca_withdrawn, enrolment_from, groups_from,
    needs_ca_migration_from, token_from, tokens_from,
};
use crate::records::{Enrolment, Membership, Replaced, Token, keys};
use crate::{
    Accepted, DeviceCertificate, Enrol, Enrolled, IssueToken, NewAgentCa, Rejection, Renew, Store,
    StoreError, Table, codec,
};

impl<S: Store> Batch<'_, S> {
    /// Stores the cluster's first or next agent CA, which signs device certificates.
    pub(super) fn create_agent_ca(
        &mut self,
        context: &Context<'_>,
        new: &NewAgentCa,
    ) -> RuleResult<Accepted> {
        let ca = &new.ca;
        let count = agent_ca_count(&self.txn)?;
        if self.is_remembered(context) {
            // A retry has generated a different key, so its body differs. The caller only needs to
            // know that the CA exists.
            if (1..=count).contains(&ca.number) {
                return Ok(Accepted::Done { changed: false });
            }
            return Err(Rejection::RequestIdReused.into());
        }
        self.authorize(context, Right::ChangeEnrolment)?;
        if self.meta.sealed {
            return Err(Rejection::Sealed.into());
        }
        // A CA key wrapped with a different root key could never be decrypted.
        if self.root_check()? != Some(new.root_check) {
            return Err(Rejection::KeyringChanged.into());
        }
        let next = count.saturating_add(1);
        if ca.number != next || next > limits::MAX_AGENT_CA_NUMBER {
            return Err(Rejection::AgentCaNumber(next).into());
        }
        let mut good = 0;
        for number in 1..=count {
            good += u32::from(!agent_ca_withdrawn(&self.txn, number)?);
        }
        if good >= limits::MAX_AGENT_CAS {
            return Err(Rejection::TooManyAgentCas(good).into());
        }
        let value = codec::encode(ca);
        self.txn.put(Table::Keyring, &keys::agent_ca(ca.number), value)?;
        self.finish_change(context, true)
    }

    pub(super) fn issue_token(
        &mut self,
        context: &Context<'_>,
        issue: &IssueToken,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeEnrolment)? {
            return Ok(accepted);
        }
        if token_from(&self.txn, issue.id)?.is_some() {
            return Err(Rejection::TokenExists.into());
        }
        if self.meta.tokens >= limits::MAX_TOKENS {
            self.prune_invalid_tokens()?;
        }
        if self.meta.tokens >= limits::MAX_TOKENS {
            return Err(Rejection::TooManyTokens(self.meta.tokens).into());
        }
        let ttl = issue.ttl_ms.min(*limits::TOKEN_TTL_MS.end());
        let expires_at = self.meta.time.as_millis().saturating_add(ttl);
        let token = Token {
            id: issue.id,
            digest: issue.digest,
            binding: issue.binding.clone(),
            used: 0,
            issued_by: context.command.actor.clone(),
            issued_at: self.meta.time,
            expires_at: Timestamp::from_millis(expires_at),
            revoked: false,
        };
        self.put_token(&token)?;
        self.meta.tokens += 1;
        self.finish_change(context, true)
    }

    /// Revokes an enrolment token. The token stays listed until the tokens table is full.
    pub(super) fn revoke_token(
        &mut self,
        context: &Context<'_>,
        token: TokenId,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeEnrolment)? {
            return Ok(accepted);
        }
        let token = token_from(&self.txn, token)?.ok_or(Rejection::UnknownToken)?;
        let changed = !token.revoked;
        if changed {
            self.put_token(&Token { revoked: true, ..token })?;
        }
        self.finish_change(context, changed)
    }

    /// Revokes all enrolment tokens after a restore. Each may have been revoked or used up since the
    /// backup.
    pub(super) fn revoke_all_tokens(&mut self, context: &Context<'_>) -> Result<(), StoreError> {
        let (mut after, mut count) = (None, 0_u64);
        loop {
            let tokens = tokens_from(&self.txn, after, SCAN_RECORDS)?;
            let Some(last) = tokens.last() else { break };
            after = Some(last.id);
            for token in tokens.into_iter().filter(|token| !token.revoked) {
                self.put_token(&Token { revoked: true, ..token })?;
                count += 1;
            }
        }
        if count > 0 {
            let fields = cause(AuditCode::Restore).with(Detail::Tokens, count).into();
            self.record(context, AuditAction::TokenRevoke, AuditOutcome::Ok, fields);
        }
        Ok(())
    }

    /// Enrols a device with a token. The token is the device's only credential, so the actor is the
    /// node that received the request.
    pub(super) fn enrol(&mut self, context: &Context<'_>, enrol: &Enrol) -> RuleResult<Accepted> {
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
            && known.was_issued_for(context.command.request_id, &enrol.certificate)
        {
            self.reset_reporting_certificates(known)?;
            return Ok(self.repeat_enrolment(context, AuditAction::Enrol, known));
        }
        token.admits(enrol.device, self.meta.time)?;
        self.refuse_shared(enrol.device)?;
        if enrol.device.is_reserved() {
            return Err(Rejection::DeviceIdTaken.into());
        }
        self.check_agent_ca(&enrol.certificate)?;
        let (membership, memberships) =
            self.add_to_enrolment_groups(context, enrol, &token, known.as_ref())?;
        let replaced = self.replaced_by_next(enrol.device, known.as_ref())?;
        let times = known.as_ref().map_or(0, |known| known.times);
        let enrolment = Enrolment {
            device: enrol.device,
            certificate: enrol.certificate.clone(),
            token: Some(token.id),
            installation: Fingerprint::of(&enrol.certificate.der),
            membership,
            memberships,
            enrolled_at: self.meta.time,
            times: times.saturating_add(1),
            issued_at: self.meta.time,
            request_id: context.command.request_id,
            // Earlier certificates can no longer be renewed: the enrolment by token has replaced
            // them.
            earlier: Vec::new(),
            replaced,
        };
        let group = match &token.binding {
            TokenBinding::Group { name, .. } => Some(name),
            TokenBinding::Device(_) => None,
        };
        let previous = enrolment.replaced.first().and_then(|one| one.certificates.first());
        let details = issued(&enrol.certificate)
            .with(Detail::Token, enrol.token)
            .with_all(Detail::Group, group)
            .with_all(Detail::PreviousCertificate, previous);
        self.put_token(&Token { used: token.used.saturating_add(1), ..token })?;
        self.put_enrolment(&enrolment)?;
        self.end_adoption(enrol.device)?;
        let again = !enrolment.replaced.is_empty();
        let action = if again { AuditAction::EnrolAgain } else { AuditAction::Enrol };
        if again {
            self.mark_re_enrolled(enrol.device)?;
            self.meta.enrolled_again += 1;
        }
        self.meta.enrolled += u64::from(known.is_none());
        self.record(context, action, AuditOutcome::Ok, (enrol.device, details).into());
        Ok(Accepted::Enrolled(enrolment_response(&enrolment, again, false)))
    }

    /// Renews a device's certificate. The device may present a certificate older than its newest,
    /// because a response may have been lost. The audit record notes this, because the certificate
    /// may also be a stolen copy.
    pub(super) fn renew(&mut self, context: &Context<'_>, renew: &Renew) -> RuleResult<Accepted> {
        if let Actor::Agent(presented) = &context.command.actor
            && *presented != renew.device
        {
            return self.leave_shared_id(context, *presented, renew);
        }
        require_own_device(context, renew.device)?;
        let known = enrolment_from(&self.txn, renew.device)?;
        if let Some(known) = &known
            && known.was_issued_for(context.command.request_id, &renew.certificate)
        {
            return Ok(self.repeat_enrolment(context, AuditAction::Renew, known));
        }
        self.refuse_shared(renew.device)?;
        if !may_renew(context, known.as_ref()) && !self.is_adopted(context, renew.device)? {
            return Err(Rejection::UnknownCertificate.into());
        }
        let from = renew.old_not_before.two_thirds_to(renew.old_not_after);
        if self.meta.time < from
            && !needs_ca_migration_from(&self.txn, context.command.certificate)?
        {
            return Err(Rejection::RenewalTooEarly(from).into());
        }
        self.store_renewal(context, renew, known)
    }

    /// Stores the certificate of a permitted renewal. A presented certificate that the device's
    /// enrolment does not list starts a new enrolment for its own installation.
    pub(super) fn store_renewal(
        &mut self,
        context: &Context<'_>,
        renew: &Renew,
        known: Option<Enrolment>,
    ) -> RuleResult<Accepted> {
        self.check_agent_ca(&renew.certificate)?;
        let newest = known.as_ref().map(|known| Fingerprint::of(&known.certificate.der));
        if known.is_none() {
            self.meta.enrolled += 1;
        }
        let installation = self.sender(context, renew.device)?.installation;
        let presented = context.command.certificate.map(|presented| presented.fingerprint);
        let (certificate, issued_at) = (renew.certificate.clone(), self.meta.time);
        let request_id = context.command.request_id;
        let continues =
            |known: &&Enrolment| presented.is_none() || known.installation == installation;
        let again = known.is_some() && known.as_ref().filter(continues).is_none();
        let mut enrolment = match known.as_ref().filter(continues) {
            Some(known) => Enrolment {
                certificate,
                issued_at,
                request_id,
                earlier: earlier_certificates(known),
                ..known.clone()
            },
            // An adopted certificate, or one of the configured CA, remains a separate installation.
            // It must not merge with an installation that enrolled under the same id with a token.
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
                earlier: presented.into_iter().collect(),
                replaced: known.as_ref().map(Replaced::all_replaced_by_next).unwrap_or_default(),
            },
        };
        let details = if self.is_adopted(context, renew.device)? {
            self.end_adoption(renew.device)?;
            enrolment.replaced.retain(|one| one.installation != installation);
            issued(&renew.certificate)
                .with_all(Detail::PresentedCertificate, presented)
                .with(Detail::Cause, AuditCode::Restore)
        } else {
            renewal_details(&renew.certificate, newest, presented)
        };
        self.put_enrolment(&enrolment)?;
        if again {
            self.mark_re_enrolled(renew.device)?;
            self.meta.enrolled_again += 1;
        }
        let action =
            if again { AuditAction::EnrolAgain } else { context.command.body.audit_action() };
        self.record(context, action, AuditOutcome::Ok, (renew.device, details).into());
        Ok(Accepted::Enrolled(enrolment_response(&enrolment, false, false)))
    }

    /// Adds an enrolling device to its token's group and to the groups that it inherits. Returns
    /// the new installation's membership, and all token-created memberships of the device.
    fn add_to_enrolment_groups(
        &mut self,
        context: &Context<'_>,
        enrol: &Enrol,
        token: &Token,
        known: Option<&Enrolment>,
    ) -> RuleResult<(Option<u64>, Vec<Membership>)> {
        let mut memberships = known.map(|one| one.memberships.clone()).unwrap_or_default();
        let shared = self.inherited_id(enrol)?;
        let mut inherited = BTreeSet::new();
        if let Some(shared) = shared {
            let enrolment = enrolment_from(&self.txn, shared)?;
            memberships = enrolment.map(|one| one.memberships).unwrap_or_default();
            inherited = groups_from(&self.txn, shared)?;
        }
        let membership = match &token.binding {
            TokenBinding::Device(_) => None,
            TokenBinding::Group { name, .. } => {
                Some(ensure_membership(&mut memberships, name, context.position.index))
            }
        };
        let mut groups = groups_from(&self.txn, enrol.device)?;
        for group in memberships.iter().map(|one| &one.group).chain(&inherited) {
            check_group_limit(&groups, group)?;
            groups.insert(group.clone());
        }
        if let Some(shared) = shared {
            let installation = Fingerprint::of(&enrol.certificate.der);
            self.inherit_groups(context, shared, (enrol.device, installation))?;
            self.copy_removed_users(shared, enrol.device)?;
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
            return Ok(Replaced::all_replaced_by_next(known));
        }
        // A device with a certificate of the configured CA writes without an enrolment record.
        let writer = self.device(device)?.and_then(|device| device.installation);
        Ok(writer.map(Replaced::of_configured_ca).into_iter().collect())
    }

    /// Rejects a device certificate from an unknown or withdrawn agent CA. The signing node may not
    /// yet have learnt of the newest CA, or of the withdrawal of this one.
    pub(super) fn check_agent_ca(&mut self, certificate: &DeviceCertificate) -> RuleResult<()> {
        let number = certificate.agent_ca;
        let known = self.txn.get(Table::Keyring, &keys::agent_ca(number))?.is_some();
        if known && !agent_ca_withdrawn(&self.txn, number)? {
            Ok(())
        } else {
            Err(Rejection::UnknownAgentCa(number).into())
        }
    }

    pub(super) fn repeat_enrolment(
        &mut self,
        context: &Context<'_>,
        action: AuditAction,
        known: &Enrolment,
    ) -> Accepted {
        let details = issued(&known.certificate);
        self.record(context, action, AuditOutcome::Repeated, (known.device, details).into());
        Accepted::Enrolled(enrolment_response(known, !known.replaced.is_empty(), true))
    }

    fn put_token(&mut self, token: &Token) -> Result<(), StoreError> {
        self.txn.put(Table::Tokens, &keys::token(token.id), codec::encode(token))
    }

    pub(super) fn put_enrolment(&mut self, enrolment: &Enrolment) -> Result<(), StoreError> {
        let value = codec::encode(enrolment);
        self.txn.put(Table::Enrolments, &keys::device(enrolment.device), value)
    }

    /// Frees table capacity by deleting expired and revoked tokens, which can no longer enrol a
    /// device.
    fn prune_invalid_tokens(&mut self) -> Result<(), StoreError> {
        let mut after = None;
        loop {
            let tokens = tokens_from(&self.txn, after, SCAN_RECORDS)?;
            let Some(last) = tokens.last() else { return Ok(()) };
            after = Some(last.id);
            for token in &tokens {
                if token.revoked || self.meta.time > token.expires_at {
                    self.txn.remove(Table::Tokens, &keys::token(token.id))?;
                    self.meta.tokens = self.meta.tokens.saturating_sub(1);
                }
            }
        }
    }
}

/// Returns true if a device may renew with the certificate that it presents: one of the newest
/// installation, or one of the configured CA that no enrolment has replaced. An unlisted
/// certificate of the cluster's own CA was signed with a stolen CA key, or lost by a restore.
fn may_renew(context: &Context<'_>, known: Option<&Enrolment>) -> bool {
    if let Some(presented) = cluster_issued_certificate(context) {
        return known.is_some_and(|known| known.is_current(&presented));
    }
    let (Some(presented), Some(known)) = (context.command.certificate, known) else { return true };
    known.holder_of(&presented.fingerprint).is_none_or(|(holder, _)| holder == known.installation)
}

/// Returns the id of a device's membership in `group`, which is the log index at which it began.
/// Adds the membership with id `index` if it does not exist.
fn ensure_membership(memberships: &mut Vec<Membership>, group: &GroupName, index: u64) -> u64 {
    if let Some(existing) = memberships.iter().find(|one| one.group == *group) {
        return existing.since;
    }
    memberships.push(Membership { group: group.clone(), since: index });
    index
}

/// Returns the certificates with which the device can still renew after its next certificate is
/// issued, in case that response and its private key are lost.
pub(super) fn earlier_certificates(known: &Enrolment) -> Vec<Fingerprint> {
    let newest = Fingerprint::of(&known.certificate.der);
    let earlier_certificates = std::iter::once(newest).chain(known.earlier.iter().copied());
    earlier_certificates.take(limits::MAX_EARLIER_CERTIFICATES).collect()
}

pub(super) fn enrolment_response(enrolment: &Enrolment, again: bool, repeated: bool) -> Enrolled {
    Enrolled {
        certificate: enrolment.certificate.der.clone(),
        not_after: enrolment.certificate.not_after,
        agent_ca: enrolment.certificate.agent_ca,
        again,
        repeated,
    }
}

/// Returns the audit details that name an issued certificate.
pub(super) fn issued(certificate: &DeviceCertificate) -> AuditDetails {
    AuditDetails::of(Detail::Certificate, Fingerprint::of(&certificate.der))
}

/// Returns the audit details of a device certificate renewal. They name the issued certificate, and
/// the presented one unless that is the device's newest.
fn renewal_details(
    certificate: &DeviceCertificate,
    newest: Option<Fingerprint>,
    presented: Option<Fingerprint>,
) -> AuditDetails {
    let Some(presented) = presented.filter(|presented| newest != Some(*presented)) else {
        return issued(certificate);
    };
    let cause = if newest.is_some() { AuditCode::OlderCertificate } else { AuditCode::OtherCa };
    issued(certificate).with(Detail::PresentedCertificate, presented).with(Detail::Cause, cause)
}
