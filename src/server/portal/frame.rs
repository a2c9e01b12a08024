//! What is around each page for who is logged in.

use holdfast_client::console::time;
use holdfast_core::domain::{Actor, Right, Role};

use super::Portal;
use super::answer::Failure;
use super::person::Person;

/// What is around a page.
#[derive(Debug, Clone, Default)]
pub(super) struct Frame {
    /// Who is logged in.
    pub(super) who: String,
    /// What their forms come with.
    pub(super) token: String,
    pub(super) finds_keys: bool,
    pub(super) reads_approvals: bool,
    pub(super) approves: bool,
    pub(super) reads_devices: bool,
    pub(super) reads_audit: bool,
    pub(super) reads_grants: bool,
    /// Whether they have to say for whom a key is.
    pub(super) names_user: bool,
    /// Until when quotas are lifted; empty if they are not.
    pub(super) mass_recovery: String,
}

impl Frame {
    /// Where somebody begins who doesn't look for keys.
    pub(super) const fn home(&self) -> &'static str {
        match self {
            Self { reads_devices: true, .. } => "/reports",
            Self { reads_audit: true, .. } => "/audit",
            _ => "/me",
        }
    }
}

impl Portal {
    pub(super) fn frame(&self, person: &Person) -> Result<Frame, Failure> {
        let failed = |error| Failure::from(self.bearer.status(&error));
        let roles = self.context.roles(&person.caller).map_err(failed)?;
        let may = |right: Right| right.roles().iter().any(|role| roles.contains(role));
        let until = self.context.mass_recovery_until().map_err(failed)?;
        Ok(Frame {
            who: match person.caller.actor() {
                Actor::Oidc(person) => person.subject().to_owned(),
                actor => actor.to_string(),
            },
            token: person.form.clone(),
            finds_keys: may(Right::FindKeys),
            reads_approvals: may(Right::ReadApprovals),
            approves: may(Right::ApproveDisclosures),
            reads_devices: may(Right::ReadDevices),
            reads_audit: may(Right::ReadAudit),
            reads_grants: may(Right::ReadGrants),
            names_user: !roles.contains(&Role::AdvancedHelpDesk),
            mass_recovery: until.map(|until| time(until.as_millis())).unwrap_or_default(),
        })
    }
}
