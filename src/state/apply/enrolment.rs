//! Enrolment: agent CAs, one-time tokens, and the certificates issued to each device.
//!
//! A certificate is signed before its command is proposed, but is returned to the device only after
//! the command is applied. A device therefore never receives a certificate that the log does not
//! record. The certificate is stored with the device, so that a retry receives the same
//! certificate.

mod expired_renewal;
mod placement;

use holdfast_core::domain::{
    Actor, AuditAction, AuditCode, AuditDetails, AuditOutcome, Detail, DeviceId, Fingerprint,
    Right, Timestamp, TokenId, limits,
};

use super::audit::fields::cause;
use super::{Batch, Context, RuleResult, require_own_device};
use crate::query::{
    SCAN_RECORDS, agent_ca_count, agent_ca_withdrawn, enrolment_from, needs_ca_migration_from,
    token_from, tokens_from,
};
use crate::records::{Device, Enrolment, Token, keys};
use crate::{
    Accepted, DeviceCertificate, Enrol, Enrolled, IssueToken, NewAgentCa, Rejection, Renew,
    StoreError, Table, codec,
};
use placement::cluster_issued_certificate;

impl Batch<'_> {
    /// Stores the cluster's first or next agent CA, which signs device certificates.
    pub(super) fn create_agent_ca(
        &mut self,
        context: &Context<'_>,
        new: &NewAgentCa,
    ) -> RuleResult<Accepted> {
        let ca = &new.ca;
        let count = agent_ca_count(&self.txn)?;
        if self.is_remembered(context) {
            // A retry has generated a new CA key, so its body differs from that of the first
            // attempt and cannot be compared with it. The caller only needs to know that the CA
            // exists.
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

        let mut active_cas = 0_u32;
        for number in 1..=count {
            if !agent_ca_withdrawn(&self.txn, number)? {
                active_cas += 1;
            }
        }
        if active_cas >= limits::MAX_AGENT_CAS {
            return Err(Rejection::TooManyAgentCas(active_cas).into());
        }

        let value = codec::encode(ca);
        self.txn.put(Table::Keyring, &keys::agent_ca(ca.number), value)?;
        self.finish_effective_change(context)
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
            certificate: context.command.certificate.map(|presented| presented.fingerprint),
            issued_at: self.meta.time,
            expires_at: Timestamp::from_millis(expires_at),
            revoked: false,
        };
        self.put_token(&token)?;
        self.meta.tokens += 1;

        self.finish_effective_change(context)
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

    /// Revokes all enrolment tokens after a restore. Each may have been revoked or used up since
    /// the backup.
    pub(super) fn revoke_all_tokens(&mut self, context: &Context<'_>) -> Result<(), StoreError> {
        let mut after = None;
        let mut count = 0_u64;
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

    /// Creates a device with a token, and never changes an existing one. The token is the
    /// device's only credential, so the actor is the node that received the request.
    pub(super) fn enrol(&mut self, context: &Context<'_>, enrol: &Enrol) -> RuleResult<Accepted> {
        let actor = &context.command.actor;
        if !matches!(actor, Actor::Node(_)) {
            let action = AuditAction::Enrol;
            return Err(Rejection::NotGranted { actor: actor.clone(), action }.into());
        }

        let token = token_from(&self.txn, enrol.token)?
            .filter(|token| token.digest == enrol.token_digest)
            .ok_or(Rejection::UnknownToken)?;

        let device = Actor::Agent(enrol.device);
        if self.is_denied(&device)? {
            return Err(Rejection::CertificateDenied(device).into());
        }

        let old_enrolment = enrolment_from(&self.txn, enrol.device)?;
        if let Some(old_enrolment) = &old_enrolment
            && old_enrolment.was_enrolled_with(enrol.token, &enrol.certificate)
        {
            let fingerprint = Fingerprint::of(&old_enrolment.certificate.der);
            if self.denial_of(&device, Some(fingerprint.into()))?.is_some() {
                return Err(Rejection::CertificateDenied(device).into());
            }
            return Ok(self.repeat_enrolment(context, AuditAction::Enrol, old_enrolment));
        }

        let now = self.meta.time;
        token.admits(now)?;
        if old_enrolment.is_some() || self.device(enrol.device)?.is_some() {
            return Err(Rejection::DeviceIdTaken.into());
        }
        self.check_agent_ca(&enrol.certificate)?;

        let enrolment = Enrolment {
            device: enrol.device,
            certificate: enrol.certificate.clone(),
            token: Some(token.id),
            enrolled_at: now,
            request_id: context.command.request_id,
            earlier: Vec::new(),
        };

        let details = certificate_details(&enrol.certificate)
            .with(Detail::Token, enrol.token)
            .with(Detail::Group, &token.binding.group)
            .with_all(Detail::FirmwareUuid, enrol.firmware_uuid);
        self.record(context, AuditAction::Enrol, AuditOutcome::Ok, (enrol.device, details).into());

        let mut record = Device { last_contact: now, ..Device::new(enrol.device, now) };
        self.claim_firmware(context, &mut record, enrol.firmware_uuid)?;
        self.put_device(record);
        self.place(enrol.device, &token.binding.group)?;
        self.put_token(&Token { used: token.used.saturating_add(1), ..token })?;
        self.put_enrolment(&enrolment)?;
        self.meta.enrolled += 1;

        Ok(Accepted::Enrolled(enrolment_response(&enrolment)))
    }

    /// Renews a device's certificate. The device may present an older certificate than its newest,
    /// because the response to an earlier renewal may have been lost. The audit record notes the
    /// use of an older certificate, because it may also be a stolen copy.
    pub(super) fn renew(&mut self, context: &Context<'_>, renew: &Renew) -> RuleResult<Accepted> {
        require_own_device(context, renew.device)?;

        let old_enrolment = enrolment_from(&self.txn, renew.device)?;
        if let Some(old_enrolment) = &old_enrolment
            && old_enrolment.was_issued_for(context.command.request_id, &renew.certificate)
        {
            return Ok(self.repeat_enrolment(context, AuditAction::Renew, old_enrolment));
        }

        if !may_renew(context, old_enrolment.as_ref()) && !self.is_adopted(context, renew.device)? {
            return Err(Rejection::UnknownCertificate.into());
        }
        let renewable_from = renew.old_not_before.two_thirds_to(renew.old_not_after);
        if self.meta.time < renewable_from
            && !needs_ca_migration_from(&self.txn, context.command.certificate)?
        {
            return Err(Rejection::RenewalTooEarly(renewable_from).into());
        }

        self.store_renewal(context, renew, old_enrolment)
    }

    /// Stores the certificate of a permitted renewal.
    pub(super) fn store_renewal(
        &mut self,
        context: &Context<'_>,
        renew: &Renew,
        old_enrolment: Option<Enrolment>,
    ) -> RuleResult<Accepted> {
        self.check_agent_ca(&renew.certificate)?;

        let newest = old_enrolment.as_ref().map(|old| Fingerprint::of(&old.certificate.der));
        if old_enrolment.is_none() {
            self.meta.enrolled += 1;
        }

        // Keep the presented certificate renewable, in case this response is lost.
        let presented = context.command.certificate.map(|presented| presented.fingerprint);
        let mut earlier = old_enrolment.as_ref().map(earlier_certificates).unwrap_or_default();
        if let Some(presented) = presented {
            let is_listed = old_enrolment.as_ref().is_some_and(|old| old.lists(&presented));
            if !is_listed {
                earlier.insert(0, presented);
                earlier.truncate(limits::MAX_EARLIER_CERTIFICATES);
            }
        }

        let enrolment = Enrolment {
            device: renew.device,
            certificate: renew.certificate.clone(),
            token: old_enrolment.as_ref().and_then(|old| old.token),
            enrolled_at: old_enrolment.map(|old| old.enrolled_at).unwrap_or_default(),
            request_id: context.command.request_id,
            earlier,
        };

        let details = if self.is_adopted(context, renew.device)? {
            self.end_adoption(renew.device)?;
            certificate_details(&renew.certificate)
                .with_all(Detail::PresentedCertificate, presented)
                .with(Detail::Cause, AuditCode::Restore)
        } else {
            renewal_details(&renew.certificate, newest, presented)
        };
        self.put_enrolment(&enrolment)?;

        let action = context.command.body.audit_action();
        self.record(context, action, AuditOutcome::Ok, (renew.device, details).into());
        Ok(Accepted::Enrolled(enrolment_response(&enrolment)))
    }

    /// Returns true if the device's record comes from an enrolment with a token.
    pub(super) fn has_enrolled(&self, device: DeviceId) -> Result<bool, StoreError> {
        Ok(enrolment_from(&self.txn, device)?
            .is_some_and(|enrolment| enrolment.enrolled_at.is_set()))
    }

    /// Rejects any command of an agent whose device record may belong to another machine. That is
    /// the case if several machines shared the record under version 0.1.0, or if a certificate of
    /// the configured agent CA names the id of an enrolled device.
    pub(super) fn refuse_foreign_record(&mut self, context: &Context<'_>) -> RuleResult<()> {
        let Actor::Agent(id) = context.command.actor else { return Ok(()) };
        if self.device(id)?.is_some_and(|device| device.is_shared) {
            return Err(Rejection::DeviceIdShared.into());
        }

        // The CA number 0 stands for the configured agent CA.
        let is_configured =
            context.command.certificate.is_some_and(|presented| presented.agent_ca == Some(0));
        if is_configured && (id.is_assigned() || self.has_enrolled(id)?) {
            return Err(Rejection::DeviceIdTaken.into());
        }

        Ok(())
    }

    /// Rejects a device certificate from an unknown or withdrawn agent CA. The signing node may not
    /// yet have learnt of the newest CA, or of the withdrawal of this one.
    pub(super) fn check_agent_ca(&mut self, certificate: &DeviceCertificate) -> RuleResult<()> {
        let number = certificate.agent_ca;
        let exists = self.txn.get(Table::Keyring, &keys::agent_ca(number))?.is_some();
        if exists && !agent_ca_withdrawn(&self.txn, number)? {
            Ok(())
        } else {
            Err(Rejection::UnknownAgentCa(number).into())
        }
    }

    pub(super) fn repeat_enrolment(
        &mut self,
        context: &Context<'_>,
        action: AuditAction,
        enrolment: &Enrolment,
    ) -> Accepted {
        let details = certificate_details(&enrolment.certificate);
        self.record(context, action, AuditOutcome::Repeated, (enrolment.device, details).into());
        Accepted::Enrolled(Enrolled { repeated: true, ..enrolment_response(enrolment) })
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

/// Returns true if a device may renew with the certificate that it presents. The certificate must
/// be listed in the device's enrolment, or come from the configured CA. An unlisted certificate of
/// the cluster's own CA is refused: either it was signed with a stolen CA key, or a restore has
/// lost its record.
fn may_renew(context: &Context<'_>, enrolment: Option<&Enrolment>) -> bool {
    let Some(presented) = cluster_issued_certificate(context) else { return true };
    enrolment.is_some_and(|enrolment| enrolment.lists(&presented))
}

/// Returns the certificates with which the device can still renew after its next certificate is
/// issued. The device needs them if the response with the new certificate, or its new private key,
/// is lost.
pub(super) fn earlier_certificates(enrolment: &Enrolment) -> Vec<Fingerprint> {
    let newest = Fingerprint::of(&enrolment.certificate.der);
    std::iter::once(newest)
        .chain(enrolment.earlier.iter().copied())
        .take(limits::MAX_EARLIER_CERTIFICATES)
        .collect()
}

pub(super) fn enrolment_response(enrolment: &Enrolment) -> Enrolled {
    Enrolled {
        certificate: enrolment.certificate.der.clone(),
        not_after: enrolment.certificate.not_after,
        agent_ca: enrolment.certificate.agent_ca,
        repeated: false,
    }
}

/// Returns the audit details that name an issued certificate.
pub(super) fn certificate_details(certificate: &DeviceCertificate) -> AuditDetails {
    AuditDetails::of(Detail::Certificate, Fingerprint::of(&certificate.der))
}

/// Returns the audit details of a device certificate renewal. They name the issued certificate, and
/// the presented one unless that is the device's newest.
fn renewal_details(
    certificate: &DeviceCertificate,
    newest: Option<Fingerprint>,
    presented: Option<Fingerprint>,
) -> AuditDetails {
    let Some(presented) = presented else { return certificate_details(certificate) };
    if newest == Some(presented) {
        return certificate_details(certificate);
    }

    let cause = if newest.is_some() { AuditCode::OlderCertificate } else { AuditCode::OtherCa };
    certificate_details(certificate)
        .with(Detail::PresentedCertificate, presented)
        .with(Detail::Cause, cause)
}
