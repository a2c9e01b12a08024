//! Fixtures for logins, the groups of the identity provider, and links.

use super::*;

/// Returns the claims of a login that is in one group for each of these roles. A group has the name
/// of its role.
pub fn in_groups(roles: impl IntoIterator<Item = Role>) -> LoginClaims {
    LoginClaims::new("", "", roles.into_iter().map(Role::as_str))
}

/// Returns the command that grants a role to the group of the same name.
pub fn grant_to_group(role: Role) -> CommandBody {
    grant(&format!("group/{role}"), role)
}

/// Returns the roles that a group can have.
pub fn group_roles() -> impl Iterator<Item = Role> {
    Role::ALL.into_iter().filter(|role| *role != Role::DataMigration)
}

pub fn link(credentials: &[Actor]) -> CommandBody {
    CommandBody::LinkCredentials { credentials: credentials.iter().cloned().collect() }
}

/// Returns the command that appoints the holder of a certificate as an administrator.
pub fn appoint(name: &str, link: &[Actor], root_check: [u8; 32]) -> CommandBody {
    let (administrator, link) = (operator(name), link.iter().cloned().collect());
    CommandBody::AppointAdministrator(Appointment { administrator, link, root_check })
}
