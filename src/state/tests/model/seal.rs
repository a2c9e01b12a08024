//! The reference model of sealing and unsealing.

use super::*;

impl Model {
    pub(super) fn seal(&mut self, position: Position, command: &Command, reason: &Text) -> Outcome {
        if let Some(answer) =
            self.replay_or_authorize(command, &[Role::Administrator], AuditAction::Seal)?
        {
            return Ok(answer);
        }

        let changed = self.sealed.is_none();
        if changed {
            self.sealed = Some((command.actor.clone(), reason.clone()));
        }
        self.seals += 1;

        self.log(position, command, "seal", "ok", None, None);
        self.remember(command, None, changed);
        Ok(Accepted::Done { changed })
    }

    pub(super) fn unseal(
        &mut self,
        position: Position,
        command: &Command,
        unseal: &Unseal,
    ) -> Outcome {
        let roles = match unseal.by {
            UnsealedBy::Order => [Role::Administrator].as_slice(),
            UnsealedBy::Shares { .. } => &[
                Role::HelpDesk,
                Role::AdvancedHelpDesk,
                Role::ReportReader,
                Role::Auditor,
                Role::Administrator,
            ],
            UnsealedBy::Peer { node, giver } => {
                return self.transfer_root_key(position, command, unseal, node, giver);
            }
        };

        if let Some(answer) = self.replay_or_authorize(command, roles, AuditAction::Unseal)? {
            return Ok(answer);
        }

        if unseal.seals != self.seals {
            return Err(Rejection::SealedAgain);
        }

        let changed = self.sealed.take().is_some();
        self.log(position, command, "unseal", "ok", None, None);
        self.remember(command, None, changed);
        Ok(Accepted::Done { changed })
    }

    /// Models the transfer of the root key from one node to another.
    fn transfer_root_key(
        &mut self,
        position: Position,
        command: &Command,
        unseal: &Unseal,
        node: NodeId,
        giver: NodeId,
    ) -> Outcome {
        let are_two_members = self.members.is_superset(&[node, giver].into()) && node != giver;
        if command.actor != Actor::Node(node) || !are_two_members {
            let actor = command.actor.clone();
            return Err(Rejection::NotGranted { actor, action: AuditAction::Unseal });
        }
        if self.is_denied(&Actor::Node(giver), None) {
            return Err(Rejection::CertificateDenied(Actor::Node(giver)));
        }

        if self.sealed.is_some() {
            return Err(Rejection::Sealed);
        }
        if unseal.seals != self.seals {
            return Err(Rejection::SealedAgain);
        }

        match self.seen(command) {
            RequestMatch::Other => return Err(Rejection::RequestIdReused),
            RequestMatch::Same(_) => {}
            RequestMatch::New => {
                self.log(position, command, "unseal", "ok", None, None);
                self.remember(command, None, false);
            }
        }

        Ok(Accepted::Done { changed: false })
    }

    /// Returns the original response to a repeated change. A new change must be permitted, and
    /// returns `None`.
    pub(super) fn replay_or_authorize(
        &self,
        command: &Command,
        roles: &[Role],
        action: AuditAction,
    ) -> Result<Option<Accepted>, Rejection> {
        match self.seen(command) {
            RequestMatch::Same(index) => {
                Ok(Some(Accepted::Done { changed: self.requests[index].changed }))
            }
            RequestMatch::Other => {
                self.require_role(command, roles, action)?;
                Err(Rejection::RequestIdReused)
            }
            RequestMatch::New => self.require_role(command, roles, action).map(|()| None),
        }
    }
}
