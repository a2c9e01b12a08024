//! The reference model of the deny-list.

use super::*;

impl Model {
    pub(super) fn is_denied(&self, actor: &Actor, shown: Option<PresentedCertificate>) -> bool {
        self.denied.keys().any(|subject| match subject {
            DenialSubject::Identity(denied) => denied == actor,
            DenialSubject::Certificate(denied) => {
                shown.is_some_and(|shown| shown.fingerprint == *denied)
            }
            DenialSubject::AgentCa(_) => false,
        })
    }

    pub(super) fn withdrawn(&self, agent_ca: u32) -> bool {
        self.denied.contains_key(&DenialSubject::AgentCa(agent_ca))
    }

    /// Returns true if these grants include an administrator, other than `except`, who is not
    /// denied.
    pub(super) fn has_administrator(
        &self,
        grants: &BTreeMap<(String, Role), DeviceScope>,
        except: Option<&str>,
    ) -> bool {
        grants.keys().any(|(name, role)| {
            *role == Role::Administrator
                && !name.starts_with("group/")
                && Some(name.as_str()) != except
                && !self.is_denied(&Actor::Operator(name.parse().unwrap()), None)
        })
    }

    pub(super) fn refuse_denied(&self, command: &Command) -> Result<(), Rejection> {
        let is_repeat = matches!(command.body, CommandBody::Deny { .. })
            && matches!(self.seen(command), RequestMatch::Same(_));
        if !is_repeat && self.is_denied(&command.actor, command.certificate) {
            return Err(Rejection::CertificateDenied(command.actor.clone()));
        }

        let signed_by = command.certificate.and_then(|shown| shown.agent_ca);
        if let Some(number) = signed_by.filter(|number| !is_repeat && self.withdrawn(*number)) {
            return Err(Rejection::AgentCaWithdrawn(number));
        }

        if let (Actor::Agent(id), Some(0)) = (&command.actor, signed_by)
            && self.enrolments.get(id).is_some_and(|known| known.token.is_some())
        {
            return Err(Rejection::DeviceIdTaken);
        }

        Ok(())
    }

    /// Denies the subject if a reason is given, and otherwise allows it.
    pub(super) fn deny(
        &mut self,
        position: Position,
        command: &Command,
        subject: &DenialSubject,
        reason: Option<&Text>,
    ) -> Outcome {
        let (action, action_name) = match reason {
            Some(_) => (AuditAction::Deny, "deny"),
            None => (AuditAction::Allow, "allow"),
        };

        match self.seen(command) {
            RequestMatch::Same(index) => {
                return Ok(Accepted::Done { changed: self.requests[index].changed });
            }
            RequestMatch::Other => {
                self.require_role(command, &[Role::Administrator], action)?;
                return Err(Rejection::RequestIdReused);
            }
            RequestMatch::New => self.require_role(command, &[Role::Administrator], action)?,
        }

        let known = self.denied.contains_key(subject);
        let changed = known != reason.is_some();
        if changed && let Some(reason) = reason {
            self.may_be_denied(command, subject)?;
            self.denied.insert(subject.clone(), reason.clone());
        } else if changed {
            self.denied.remove(subject);
        }

        self.log(position, command, action_name, "ok", None, None);
        self.remember(command, None, changed);
        Ok(Accepted::Done { changed })
    }

    fn may_be_denied(&self, command: &Command, subject: &DenialSubject) -> Result<(), Rejection> {
        let alone =
            |name: &OperatorName| !self.has_administrator(&self.grants, Some(name.as_str()));

        match (subject, &command.actor) {
            (DenialSubject::Identity(Actor::Operator(name)), _) if alone(name) => {
                Err(Rejection::LastAdministrator)
            }
            (DenialSubject::Identity(denied @ Actor::Operator(_)), actor) if denied == actor => {
                Err(Rejection::SecondPersonRequired)
            }
            (DenialSubject::Certificate(denied), Actor::Operator(name))
                if command.certificate.is_some_and(|shown| shown.fingerprint == *denied)
                    && alone(name) =>
            {
                Err(Rejection::LastAdministrator)
            }
            (DenialSubject::Identity(Actor::Node(node)), _) if self.members.contains(node) => {
                let mut others = self.members.iter().filter(|member| *member != node);
                let denied = others.any(|member| self.is_denied(&Actor::Node(*member), None));
                if denied || self.members.len() < 3 {
                    return Err(Rejection::TooManyNodesDenied);
                }
                Ok(())
            }
            (DenialSubject::Identity(Actor::Agent(id)), _) if !self.devices.contains_key(id) => {
                Err(Rejection::UnknownDevice)
            }
            (DenialSubject::AgentCa(number), _) => match self.agent_cas.len() as u32 {
                newest if *number > newest => Err(Rejection::UnknownAgentCa(*number)),
                newest if *number == newest => Err(Rejection::LastAgentCa(*number)),
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }
}
