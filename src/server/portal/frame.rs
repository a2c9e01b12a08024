//! The page layout for the logged-in user.

use holdfast_client::console::time;
use holdfast_core::domain::{Actor, Right, Role};

use super::Portal;
use super::person::PortalUser;
use super::response::Failure;

/// The data for a page's layout: the user, their permissions, and notices.
#[derive(Debug, Clone, Default)]
pub(super) struct Frame {
    /// The name of the logged-in user.
    pub(super) who: String,
    /// The CSRF token for the user's forms.
    pub(super) token: String,
    pub(super) finds_keys: bool,
    pub(super) reads_approvals: bool,
    pub(super) approves: bool,
    pub(super) reads_devices: bool,
    pub(super) reads_audit: bool,
    pub(super) reads_grants: bool,
    /// Whether the user must name the end user for a disclosure.
    pub(super) names_user: bool,
    /// The formatted time until which mass recovery lifts the disclosure quotas; empty if it is not
    /// active, or if the user has no role.
    pub(super) mass_recovery: String,
}

impl Frame {
    /// Returns the start page for a user who cannot search for keys.
    pub(super) const fn home(&self) -> &'static str {
        match self {
            Self { reads_devices: true, .. } => "/reports",
            Self { reads_audit: true, .. } => "/audit",
            _ => "/me",
        }
    }
}

impl Portal {
    pub(super) fn frame(&self, person: &PortalUser) -> Result<Frame, Failure> {
        let failed = |error| Failure::from(self.bearer.status(&error));
        let roles = self.context.roles(&person.caller).map_err(failed)?;
        let may = |right: Right| right.roles().iter().any(|role| roles.contains(role));
        let until = self.context.mass_recovery_until().map_err(failed)?;
        // Lifted quotas would tell an attacker when to call the help desk.
        let until = until.filter(|_| !roles.is_empty());
        Ok(Frame {
            who: match person.caller.actor() {
                Actor::Oidc(person) => person.subject().to_owned(),
                actor => actor.to_string(),
            },
            token: person.csrf_token.clone(),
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
