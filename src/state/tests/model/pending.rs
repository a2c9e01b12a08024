//! The reference model of the pending changes that grants and denials cause. No step of this model
//! approves a change or lets its delay pass: `tests/controls` and `tests/people.rs` do that.

use super::*;

impl Model {
    /// Updates the confirmed part of a grant whose scope is now `after`, or that was revoked.
    /// Returns false if the grant needs a confirmation.
    pub(super) fn confirm(&mut self, grant: (String, Role), after: Option<&DeviceScope>) -> bool {
        let earlier = self.confirmed.remove(&grant);
        let Some(after) = after else { return true };
        let roles = [Role::HelpDesk, Role::AdvancedHelpDesk, Role::Administrator];
        let confirmed = match earlier {
            _ if self.keys.is_empty() || !roles.contains(&grant.1) => Some(after.clone()),
            Some(earlier) if !earlier.is_limited() => Some(after.clone()),
            // The steps limit a grant to one group at most.
            Some(earlier) if !after.is_limited() || earlier == *after => Some(earlier),
            _ => None,
        };
        let is_whole = confirmed.as_ref() == Some(after);
        self.confirmed.extend(confirmed.map(|scope| (grant, scope)));
        is_whole
    }

    /// Stores the command as a pending change, unless an equal one is pending.
    pub(super) fn propose(&mut self, position: Position, command: &Command) -> Held {
        if let Some(&(_, held)) = self.pending.iter().find(|(one, _)| one.body == command.body) {
            self.log(position, command, "change-propose", "repeated", None, None);
            return held;
        }
        self.void_changes(position, command);
        self.changes += 1;
        let effective_at = Timestamp::from_millis(self.time + 24 * 3_600_000);
        let held = Held { id: self.changes, effective_at, needs_approval: false };
        self.pending.push((command.clone(), held));
        self.log(position, command, "change-propose", "ok", None, None);
        held
    }

    /// Discards the pending change about the command's subject, and those whose proposer is no
    /// longer an administrator.
    pub(super) fn void_changes(&mut self, position: Position, command: &Command) {
        for (proposal, held) in std::mem::take(&mut self.pending) {
            if subject_of(&proposal.body) == subject_of(&command.body)
                || !self.has(&proposal, Role::Administrator)
                || self.is_denied(&proposal.actor, proposal.certificate)
            {
                self.log(position, command, "change-cancel", "ok", None, None);
            } else {
                self.pending.push((proposal, held));
            }
        }
    }

    /// Returns whether lifting this denial waits, because it may concern an administrator.
    pub(super) fn is_allowing_held(&self, subject: &DenialSubject) -> bool {
        let is_administrator = match subject {
            DenialSubject::Identity(Actor::Operator(name)) => {
                self.grants.contains_key(&(name.to_string(), Role::Administrator))
            }
            DenialSubject::Identity(Actor::Oidc(_)) | DenialSubject::Certificate(_) => true,
            DenialSubject::Identity(_) | DenialSubject::AgentCa(_) => false,
        };
        is_administrator && !self.keys.is_empty()
    }
}

fn subject_of(body: &CommandBody) -> Option<String> {
    match body {
        CommandBody::Grant { grantee, role, .. } | CommandBody::Revoke { grantee, role } => {
            Some(format!("{role} of {grantee}"))
        }
        CommandBody::Deny { subject, .. } | CommandBody::Allow { subject } => {
            Some(subject.to_string())
        }
        _ => None,
    }
}
