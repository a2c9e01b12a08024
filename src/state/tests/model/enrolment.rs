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
    pub(in crate::tests) times: u32,
    request: RequestId,
    /// The newest installation.
    current: ModelInstallation,
    /// The earlier installations, newest first.
    replaced: Vec<ModelInstallation>,
}

#[derive(Debug, Clone)]
struct ModelInstallation {
    id: Fingerprint,
    certificates: Vec<Fingerprint>,
    group: Option<GroupName>,
    /// Whether the installation has reported since it was replaced.
    reported: bool,
}

impl ModelInstallation {
    fn new(id: Fingerprint, group: Option<GroupName>) -> Self {
        Self { id, certificates: vec![id], group, reported: false }
    }
}

impl ModelEnrolment {
    fn all(&self) -> impl Iterator<Item = &ModelInstallation> {
        std::iter::once(&self.current).chain(&self.replaced)
    }

    fn holder(&self, shown: Fingerprint) -> Option<&ModelInstallation> {
        self.all().find(|one| one.id == shown || one.certificates.contains(&shown))
    }

    /// Returns all installations, as a new one replaces them.
    fn replace(&self) -> Vec<ModelInstallation> {
        self.all().map(|one| ModelInstallation { reported: false, ..one.clone() }).collect()
    }

    pub(super) fn groups_mut(&mut self) -> impl Iterator<Item = &mut Option<GroupName>> {
        std::iter::once(&mut self.current).chain(&mut self.replaced).map(|one| &mut one.group)
    }
}

impl Model {
    /// Returns the newest certificate of a device.
    pub(in crate::tests) fn newest_certificate(&self, d: DeviceId) -> Option<Fingerprint> {
        self.enrolments.get(&d).map(|known| Fingerprint::of(&known.certificate.der))
    }

    /// Returns the `n`th certificate issued to a device, counting from the newest.
    pub(in crate::tests) fn certificate_of(&self, d: DeviceId, n: u8) -> Option<Fingerprint> {
        let known = self.enrolments.get(&d)?;
        known.all().flat_map(|one| &one.certificates).nth(n.into()).copied()
    }

    /// Returns the installation that sends a command, its group, and whether it was replaced.
    pub(super) fn sender(
        &self,
        command: &Command,
        d: DeviceId,
    ) -> (Fingerprint, Option<GroupName>, bool) {
        let shown = command.certificate.map_or(Fingerprint::of(&[]), |shown| shown.fingerprint);
        let Some(known) = self.enrolments.get(&d) else { return (shown, None, false) };
        match known.holder(shown) {
            Some(one) => (one.id, one.group.clone(), one.id != known.current.id),
            None => (shown, None, false),
        }
    }

    /// Returns true if the device, or a certificate of one of its installations, is denied.
    pub(super) fn is_installation_denied(&self, d: DeviceId, id: Option<Fingerprint>) -> bool {
        let all = self.enrolments.get(&d).into_iter().flat_map(ModelEnrolment::all);
        let own = all.filter(|one| Some(one.id) == id).flat_map(|one| one.certificates.clone());
        let mut subjects = own.chain(id).map(DenialSubject::Certificate);
        self.denied.contains_key(&DenialSubject::Identity(Actor::Agent(d)))
            || subjects.any(|subject| self.denied.contains_key(&subject))
    }

    pub(super) fn is_shared(&self, d: DeviceId) -> bool {
        self.devices.get(&d).is_some_and(|device| device.shared)
    }

    pub(super) fn has_enrolled_again(&self, d: DeviceId) -> bool {
        self.enrolments.get(&d).is_some_and(|known| !known.replaced.is_empty())
    }

    /// Returns true if a report reveals that two machines share the id: another installation has
    /// reported although its enrolment was replaced.
    pub(super) fn reveals_shared_id(&mut self, command: &Command, d: DeviceId) -> bool {
        let known = self.enrolments.get_mut(&d);
        let (Some(shown), Some(known)) = (command.certificate, known) else { return false };
        let is_own = |one: &ModelInstallation| one.certificates.contains(&shown.fingerprint);
        if !known.all().any(is_own) {
            return false;
        }
        if known.replaced.iter().any(|one| one.reported && !is_own(one)) {
            return true;
        }
        for one in &mut known.replaced {
            one.reported |= is_own(one);
        }
        false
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
        let good = (1..next).filter(|number| !self.withdrawn(*number)).count() as u32;
        if good >= 16 {
            return Err(Rejection::TooManyAgentCas(good));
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
            RequestMatch::Same(n) => {
                return Ok(Some(Accepted::Done { changed: self.requests[n].changed }));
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
            again: !known.replaced.is_empty(),
            repeated: true,
        }))
    }

    pub(super) fn enrol(&mut self, position: Position, command: &Command, e: &Enrol) -> Outcome {
        if !matches!(command.actor, Actor::Node(_)) {
            let actor = command.actor.clone();
            return Err(Rejection::NotGranted { actor, action: AuditAction::Enrol });
        }
        let right = |token: &ModelToken| token.id == e.token && token.digest == e.token_digest;
        let token_index = self.tokens.iter().position(right).ok_or(Rejection::UnknownToken)?;
        let itself = Actor::Agent(e.device);
        if self.denied.contains_key(&DenialSubject::Identity(itself.clone())) {
            return Err(Rejection::CertificateDenied(itself));
        }
        let known = self.enrolments.get(&e.device).cloned();
        if let Some(known) = &known
            && known.token == Some(e.token)
            && known.request == command.request_id
            && known.certificate.public_key == e.certificate.public_key
        {
            if let Some(stored) = self.enrolments.get_mut(&e.device) {
                stored.replaced.iter_mut().for_each(|one| one.reported = false);
            }
            return self.repeated(position, command, known, "enrol");
        }
        let token = &self.tokens[token_index];
        if matches!(token.binding, TokenBinding::Device(own) if own != e.device) {
            return Err(Rejection::TokenForeignDevice);
        }
        if token.revoked {
            return Err(Rejection::TokenRevoked);
        }
        if token.used == token.binding.count() {
            return Err(Rejection::TokenUsed);
        }
        if self.time > token.end {
            return Err(Rejection::TokenExpired(Timestamp::from_millis(token.end)));
        }
        if self.is_shared(e.device) {
            return Err(Rejection::DeviceIdShared);
        }
        self.check_agent_ca(e.certificate.agent_ca)?;
        let mut group = None;
        if let TokenBinding::Group { name, .. } = token.binding.clone() {
            self.check_group_limit(e.device, &name)?;
            let groups = self.token_groups.entry(e.device).or_default();
            if !groups.contains(&name) {
                groups.push(name.clone());
            }
            group = Some(name);
        }
        self.tokens[token_index].used += 1;
        let writer = self.devices.get(&e.device).and_then(|device| device.writer);
        let replaced = match &known {
            Some(known) => known.replace(),
            None => writer.into_iter().map(|id| ModelInstallation::new(id, None)).collect(),
        };
        let again = !replaced.is_empty();
        self.count_again(e.device, again);
        let enrolment = ModelEnrolment {
            certificate: e.certificate.clone(),
            token: Some(e.token),
            times: known.map_or(0, |known| known.times) + 1,
            request: command.request_id,
            current: ModelInstallation::new(Fingerprint::of(&e.certificate.der), group),
            replaced,
        };
        self.enrolments.insert(e.device, enrolment);
        let action = if again { "enrol-again" } else { "enrol" };
        self.log(position, command, action, "ok", None, None);
        Ok(enrolled_response(&e.certificate, again))
    }

    pub(super) fn renew(&mut self, position: Position, command: &Command, r: &Renew) -> Outcome {
        match &command.actor {
            Actor::Agent(own) if *own == r.device => {}
            // Moving to a new id is tested in tests/identity.
            Actor::Agent(shared) if self.is_shared(*shared) && !r.expired => {
                return Err(Rejection::UnknownCertificate);
            }
            Actor::Agent(_) => return Err(Rejection::ForeignDevice),
            other => {
                let actor = other.clone();
                let action = if r.expired { AuditAction::RenewExpired } else { AuditAction::Renew };
                return Err(Rejection::NotGranted { actor, action });
            }
        }
        if r.expired {
            return self.renew_expired(position, command, r);
        }
        let known = self.enrolments.get(&r.device).cloned();
        if let Some(known) = &known
            && known.request == command.request_id
            && known.certificate.public_key == r.certificate.public_key
        {
            return self.repeated(position, command, known, "renew");
        }
        if self.is_shared(r.device) {
            return Err(Rejection::DeviceIdShared);
        }
        let (id, _, is_replaced) = self.sender(command, r.device);
        if let Some(shown) = command.certificate {
            let lists =
                |known: &ModelEnrolment| known.current.certificates.contains(&shown.fingerprint);
            if is_replaced || shown.agent_ca > Some(0) && !known.as_ref().is_some_and(lists) {
                return Err(Rejection::UnknownCertificate);
            }
        }
        let same =
            known.as_ref().filter(|known| command.certificate.is_none() || known.current.id == id);
        let (mut current, replaced, token) = match same {
            Some(known) => (known.current.clone(), known.replaced.clone(), known.token),
            None => {
                let certificates =
                    command.certificate.iter().map(|shown| shown.fingerprint).collect();
                let new = ModelInstallation { certificates, ..ModelInstallation::new(id, None) };
                (new, known.as_ref().map(ModelEnrolment::replace).unwrap_or_default(), None)
            }
        };
        let again = known.is_some() && same.is_none();
        current.certificates.insert(0, Fingerprint::of(&r.certificate.der));
        current.certificates.truncate(5);
        let begin = r.old_not_before.as_millis();
        let due = begin + (r.old_not_after.as_millis() - begin) / 3 * 2;
        let signed_by = command.certificate.and_then(|shown| shown.agent_ca);
        let newest = self.agent_cas.last();
        let moves = signed_by.zip(newest).is_some_and(|(by, newest)| by != newest.number);
        if self.time < due && !moves {
            return Err(Rejection::RenewalTooEarly(Timestamp::from_millis(due)));
        }
        self.check_agent_ca(r.certificate.agent_ca)?;
        let enrolment = ModelEnrolment {
            certificate: r.certificate.clone(),
            token,
            times: known.as_ref().map_or(0, |known| known.times),
            request: command.request_id,
            current,
            replaced,
        };
        self.enrolments.insert(r.device, enrolment);
        self.count_again(r.device, again);
        self.log(position, command, if again { "enrol-again" } else { "renew" }, "ok", None, None);
        Ok(enrolled_response(&r.certificate, false))
    }

    fn renew_expired(&mut self, position: Position, command: &Command, r: &Renew) -> Outcome {
        let shown = command.certificate.filter(|shown| shown.agent_ca > Some(0));
        let (Some(mut known), Some(shown)) = (self.enrolments.get(&r.device).cloned(), shown)
        else {
            return Err(Rejection::UnknownCertificate);
        };
        let old = known.certificate.clone();
        if known.request == command.request_id && old.public_key == r.certificate.public_key {
            return self.repeated(position, command, &known, "renew-expired");
        }
        if self.is_shared(r.device) {
            return Err(Rejection::DeviceIdShared);
        }
        if shown.fingerprint != Fingerprint::of(&old.der) {
            return Err(Rejection::CertificateSuperseded);
        }
        match self.time.saturating_sub(old.not_after.as_millis()) {
            0 if self.time >= old.not_before.as_millis() => {
                return Err(Rejection::CertificateNotExpired(old.not_after));
            }
            ago if ago > 365 * 86_400_000 => return Err(Rejection::RenewalTooLate(old.not_after)),
            _ => self.check_agent_ca(r.certificate.agent_ca)?,
        }
        (known.certificate, known.request) = (r.certificate.clone(), command.request_id);
        known.current.certificates.insert(0, Fingerprint::of(&r.certificate.der));
        known.current.certificates.truncate(5);
        self.enrolments.insert(r.device, known);
        self.log(position, command, "renew-expired", "ok", None, None);
        Ok(enrolled_response(&r.certificate, false))
    }

    fn count_again(&mut self, d: DeviceId, again: bool) {
        self.enrolled_again += u64::from(again);
        if let Some(device) = self.devices.get_mut(&d) {
            device.again |= again;
        }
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

fn enrolled_response(certificate: &DeviceCertificate, again: bool) -> Accepted {
    Accepted::Enrolled(Enrolled {
        certificate: certificate.der.clone(),
        not_after: certificate.not_after,
        agent_ca: certificate.agent_ca,
        again,
        repeated: false,
    })
}
