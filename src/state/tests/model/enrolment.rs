//! The reference model of enrolment.

use super::*;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::tests) struct ModelToken {
    pub(in crate::tests) id: TokenId,
    pub(in crate::tests) digest: [u8; 32],
    pub(in crate::tests) binding: TokenBinding,
    pub(in crate::tests) used: u32,
    pub(in crate::tests) end: u64,
    pub(in crate::tests) revoked: bool,
}

#[derive(Debug, Clone)]
pub(in crate::tests) struct ModelEnrolment {
    pub(in crate::tests) certificate: DeviceCertificate,
    pub(in crate::tests) token: Option<TokenId>,
    request: RequestId,
    /// The device's certificates, newest first.
    certificates: Vec<Fingerprint>,
}

impl Model {
    /// Returns the newest certificate of a device.
    pub(in crate::tests) fn newest_certificate(&self, device: DeviceId) -> Option<Fingerprint> {
        self.enrolments.get(&device).map(|known| Fingerprint::of(&known.certificate.der))
    }

    /// Returns the `n`th certificate issued to a device, counting from the newest.
    pub(in crate::tests) fn certificate_of(&self, device: DeviceId, n: u8) -> Option<Fingerprint> {
        let known = self.enrolments.get(&device)?;
        known.certificates.get(usize::from(n)).copied()
    }

    /// Returns true if the device, or a certificate that its enrolment lists, is denied.
    pub(super) fn is_device_denied(&self, device: DeviceId) -> bool {
        let certificates =
            self.enrolments.get(&device).into_iter().flat_map(|known| known.certificates.clone());
        let mut subjects = certificates
            .map(DenialSubject::Certificate)
            .chain([DenialSubject::Identity(Actor::Agent(device))]);
        subjects.any(|subject| self.denied.contains_key(&subject))
    }

    fn administrator(&self, command: &Command, action: AuditAction) -> Result<(), Rejection> {
        self.require_role(command, &[Role::Administrator], action)
    }

    pub(super) fn create_agent_ca(
        &mut self,
        position: Position,
        command: &Command,
        new: &NewAgentCa,
    ) -> Outcome {
        let ca = &new.ca;
        let known = self.agent_cas.iter().any(|known| known.number == ca.number);
        if !matches!(self.seen(command), RequestMatch::New) {
            return if known {
                Ok(Accepted::Done { changed: false })
            } else {
                Err(Rejection::RequestIdReused)
            };
        }

        self.administrator(command, AuditAction::AgentCa)?;
        if self.sealed.is_some() {
            return Err(Rejection::Sealed);
        }
        if new.root_check != [self.root; 32] {
            return Err(Rejection::KeyringChanged);
        }

        let next = self.agent_cas.len() as u32 + 1;
        if ca.number != next || next > 100 {
            return Err(Rejection::AgentCaNumber(next));
        }
        let usable = (1..next).filter(|number| !self.withdrawn(*number)).count() as u32;
        if usable >= 16 {
            return Err(Rejection::TooManyAgentCas(usable));
        }

        self.agent_cas.push(ca.clone());
        self.log(position, command, "agent-ca", "ok", None, None);
        self.remember(command, None, true);
        Ok(Accepted::Done { changed: true })
    }

    /// Returns the original response to a repeated request, or `None` if the request is new and
    /// permitted.
    fn replay_or_require_administrator(
        &self,
        command: &Command,
        action: AuditAction,
    ) -> Result<Option<Accepted>, Rejection> {
        match self.seen(command) {
            RequestMatch::Same(index) => {
                return Ok(Some(Accepted::Done { changed: self.requests[index].changed }));
            }
            RequestMatch::Other => {
                self.administrator(command, action)?;
                return Err(Rejection::RequestIdReused);
            }
            RequestMatch::New => self.administrator(command, action)?,
        }
        Ok(None)
    }

    pub(super) fn issue_token(
        &mut self,
        position: Position,
        command: &Command,
        issue: &IssueToken,
    ) -> Outcome {
        if let Some(answer) =
            self.replay_or_require_administrator(command, AuditAction::TokenIssue)?
        {
            return Ok(answer);
        }

        if self.tokens.iter().any(|token| token.id == issue.id) {
            return Err(Rejection::TokenExists);
        }

        self.tokens.push(ModelToken {
            id: issue.id,
            digest: issue.digest,
            binding: issue.binding.clone(),
            used: 0,
            end: self.time + issue.ttl_ms,
            revoked: false,
        });

        self.log(position, command, "token-issue", "ok", None, None);
        self.remember(command, None, true);
        Ok(Accepted::Done { changed: true })
    }

    pub(super) fn revoke_token(
        &mut self,
        position: Position,
        command: &Command,
        id: TokenId,
    ) -> Outcome {
        if let Some(answer) =
            self.replay_or_require_administrator(command, AuditAction::TokenRevoke)?
        {
            return Ok(answer);
        }

        let token = self.tokens.iter_mut().find(|token| token.id == id);
        let token = token.ok_or(Rejection::UnknownToken)?;
        let changed = !token.revoked;
        token.revoked = true;

        self.log(position, command, "token-revoke", "ok", None, None);
        self.remember(command, None, changed);
        Ok(Accepted::Done { changed })
    }

    fn repeated(
        &mut self,
        position: Position,
        command: &Command,
        known: &ModelEnrolment,
        action: &'static str,
    ) -> Outcome {
        self.log(position, command, action, "repeated", None, None);
        Ok(Accepted::Enrolled(Enrolled {
            certificate: known.certificate.der.clone(),
            not_after: known.certificate.not_after,
            agent_ca: known.certificate.agent_ca,
            repeated: true,
        }))
    }

    pub(super) fn enrol(
        &mut self,
        position: Position,
        command: &Command,
        enrol: &Enrol,
    ) -> Outcome {
        if !matches!(command.actor, Actor::Node(_)) {
            let actor = command.actor.clone();
            return Err(Rejection::NotGranted { actor, action: AuditAction::Enrol });
        }

        let is_named =
            |token: &ModelToken| token.id == enrol.token && token.digest == enrol.token_digest;
        let token_index = self.tokens.iter().position(is_named).ok_or(Rejection::UnknownToken)?;
        let itself = Actor::Agent(enrol.device);
        if self.denied.contains_key(&DenialSubject::Identity(itself.clone())) {
            return Err(Rejection::CertificateDenied(itself));
        }

        let known = self.enrolments.get(&enrol.device).cloned();
        if let Some(known) = &known
            && known.token == Some(enrol.token)
            && known.certificate.public_key == enrol.certificate.public_key
        {
            if self.denied.contains_key(&DenialSubject::Certificate(known.certificates[0])) {
                return Err(Rejection::CertificateDenied(itself));
            }
            return self.repeated(position, command, known, "enrol");
        }

        let token = &self.tokens[token_index];
        if token.revoked {
            return Err(Rejection::TokenRevoked);
        }
        if token.used == token.binding.count {
            return Err(Rejection::TokenUsed);
        }
        if self.time > token.end {
            return Err(Rejection::TokenExpired(Timestamp::from_millis(token.end)));
        }

        if self.enrolments.contains_key(&enrol.device) || self.devices.contains_key(&enrol.device) {
            return Err(Rejection::DeviceIdTaken);
        }
        self.check_agent_ca(enrol.certificate.agent_ca)?;

        self.groups.insert(enrol.device, [token.binding.group.clone()].into());
        self.tokens[token_index].used += 1;
        self.devices.insert(
            enrol.device,
            ModelDevice { first_seen: self.time, last_contact: self.time, ..Default::default() },
        );

        let enrolment = ModelEnrolment {
            certificate: enrol.certificate.clone(),
            token: Some(enrol.token),
            request: command.request_id,
            certificates: vec![Fingerprint::of(&enrol.certificate.der)],
        };
        self.enrolments.insert(enrol.device, enrolment);

        self.log(position, command, "enrol", "ok", None, None);
        Ok(enrolled_response(&enrol.certificate))
    }

    pub(super) fn renew(
        &mut self,
        position: Position,
        command: &Command,
        renew: &Renew,
    ) -> Outcome {
        match &command.actor {
            Actor::Agent(id) if *id == renew.device => {}
            Actor::Agent(_) => return Err(Rejection::ForeignDevice),
            other => {
                let actor = other.clone();
                let action =
                    if renew.expired { AuditAction::RenewExpired } else { AuditAction::Renew };
                return Err(Rejection::NotGranted { actor, action });
            }
        }

        if renew.expired {
            return self.renew_expired(position, command, renew);
        }

        let known = self.enrolments.get(&renew.device).cloned();
        if let Some(known) = &known
            && known.request == command.request_id
            && known.certificate.public_key == renew.certificate.public_key
        {
            return self.repeated(position, command, known, "renew");
        }

        let token = known.as_ref().and_then(|known| known.token);
        let mut certificates = known.map(|known| known.certificates).unwrap_or_default();
        if let Some(shown) =
            command.certificate.filter(|shown| !certificates.contains(&shown.fingerprint))
        {
            if shown.agent_ca > Some(0) {
                return Err(Rejection::UnknownCertificate);
            }
            certificates.insert(0, shown.fingerprint);
        }
        certificates.insert(0, Fingerprint::of(&renew.certificate.der));
        certificates.truncate(5);

        let begin = renew.old_not_before.as_millis();
        let due = begin + (renew.old_not_after.as_millis() - begin) / 3 * 2;
        let signed_by = command.certificate.and_then(|shown| shown.agent_ca);
        let newest = self.agent_cas.last();
        let moves = signed_by.zip(newest).is_some_and(|(issuer, newest)| issuer != newest.number);
        if self.time < due && !moves {
            return Err(Rejection::RenewalTooEarly(Timestamp::from_millis(due)));
        }
        self.check_agent_ca(renew.certificate.agent_ca)?;

        let enrolment = ModelEnrolment {
            certificate: renew.certificate.clone(),
            token,
            request: command.request_id,
            certificates,
        };
        self.enrolments.insert(renew.device, enrolment);

        self.log(position, command, "renew", "ok", None, None);
        Ok(enrolled_response(&renew.certificate))
    }

    fn renew_expired(&mut self, position: Position, command: &Command, renew: &Renew) -> Outcome {
        let shown = command.certificate.filter(|shown| shown.agent_ca > Some(0));
        let (Some(mut known), Some(shown)) = (self.enrolments.get(&renew.device).cloned(), shown)
        else {
            return Err(Rejection::UnknownCertificate);
        };

        let old = known.certificate.clone();
        if known.request == command.request_id && old.public_key == renew.certificate.public_key {
            return self.repeated(position, command, &known, "renew-expired");
        }

        if shown.fingerprint != Fingerprint::of(&old.der) {
            return Err(Rejection::CertificateSuperseded);
        }
        match self.time.saturating_sub(old.not_after.as_millis()) {
            0 if self.time >= old.not_before.as_millis() => {
                return Err(Rejection::CertificateNotExpired(old.not_after));
            }
            ago if ago > 365 * 86_400_000 => return Err(Rejection::RenewalTooLate(old.not_after)),
            _ => self.check_agent_ca(renew.certificate.agent_ca)?,
        }

        known.certificate = renew.certificate.clone();
        known.request = command.request_id;
        known.certificates.insert(0, Fingerprint::of(&renew.certificate.der));
        known.certificates.truncate(5);
        self.enrolments.insert(renew.device, known);

        self.log(position, command, "renew-expired", "ok", None, None);
        Ok(enrolled_response(&renew.certificate))
    }

    fn check_agent_ca(&self, number: u32) -> Result<(), Rejection> {
        let known = self.agent_cas.iter().any(|ca| ca.number == number);
        if known && !self.withdrawn(number) {
            Ok(())
        } else {
            Err(Rejection::UnknownAgentCa(number))
        }
    }
}

fn enrolled_response(certificate: &DeviceCertificate) -> Accepted {
    Accepted::Enrolled(Enrolled {
        certificate: certificate.der.clone(),
        not_after: certificate.not_after,
        agent_ca: certificate.agent_ca,
        repeated: false,
    })
}
