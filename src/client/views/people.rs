//! The output of the grants, and of the people who have them.

use std::collections::BTreeSet;

use holdfast_core::wording::{Form, named};
use holdfast_proto::v1;
use serde::Serialize;

use super::role;
use crate::console::{Show, TextOutput, dash, time};

/// The grants, and the credentials to which they apply.
#[derive(Debug, Serialize)]
pub struct PeopleView {
    pub grants: Vec<GrantView>,
    pub credentials: Vec<CredentialView>,
}

#[derive(Debug, Serialize)]
pub struct GrantView {
    /// The name in a certificate, the identity of a login, or `group/NAME`.
    pub grantee: String,
    /// The display name of a login, or the name of a group of Active Directory; may be empty.
    pub grantee_name: String,
    pub role: &'static str,
    pub granted_by: String,
    pub granted_at_ms: u64,
    /// The device groups that the role grant is limited to; empty if it covers all devices.
    pub groups: Vec<String>,
}

/// A certificate name or a login.
#[derive(Debug, Serialize)]
pub struct CredentialView {
    pub identity: String,
    /// The name in the certificate, or the display name of the login.
    pub name: String,
    /// The other credentials of the same person.
    pub linked_to: Vec<String>,
    /// Whether this certificate still has to be linked. Until then, its holder and a login cannot
    /// approve each other's requests, because they may be the same person.
    pub needs_link: bool,
    /// The roles of the person, and of the groups with which the login was last used.
    pub roles: BTreeSet<&'static str>,
    /// When the login was last used, to within a day; 0 for a certificate.
    pub seen_at_ms: u64,
    pub denied: bool,
}

impl From<v1::Grant> for GrantView {
    fn from(grant: v1::Grant) -> Self {
        Self {
            role: role(grant.role),
            grantee: grant.grantee,
            grantee_name: grant.grantee_name,
            granted_by: grant.granted_by,
            granted_at_ms: grant.granted_at_ms,
            groups: grant.groups,
        }
    }
}

impl From<v1::Credential> for CredentialView {
    fn from(mut credential: v1::Credential) -> Self {
        credential.person.retain(|other| *other != credential.identity);
        Self {
            roles: credential.grants.iter().map(|grant| role(grant.role)).collect(),
            identity: credential.identity,
            name: credential.name,
            linked_to: credential.person,
            needs_link: credential.needs_link,
            seen_at_ms: credential.seen_at_ms,
            denied: credential.denied,
        }
    }
}

impl CredentialView {
    /// Returns the credential's row in the table of people.
    fn table_row(&self) -> [String; 5] {
        let mut roles: Vec<_> = self.roles.iter().copied().collect();
        if self.denied {
            roles.insert(0, "DENIED");
        }

        let links = if self.needs_link {
            "NOT LINKED".to_owned()
        } else {
            dash(&self.linked_to.join(", "))
        };

        [
            dash(&self.name),
            dash(&roles.join(", ")),
            self.identity.clone(),
            links,
            time(self.seen_at_ms),
        ]
    }
}

impl PeopleView {
    pub fn new(grants: Vec<v1::Grant>, credentials: Vec<v1::Credential>) -> Self {
        Self {
            grants: grants.into_iter().map(GrantView::from).collect(),
            credentials: credentials.into_iter().map(CredentialView::from).collect(),
        }
    }
}

impl Show for PeopleView {
    fn text_output(&self) -> TextOutput {
        if self.grants.is_empty() && self.credentials.is_empty() {
            return TextOutput::new()
                .line("nobody has this name; a login is known after its first use");
        }

        let grants = self.grants.iter().map(|grant| {
            [
                named(&grant.grantee_name, &grant.grantee, Form::Exact),
                grant.role.to_owned(),
                if grant.groups.is_empty() { "all".to_owned() } else { grant.groups.join(", ") },
                dash(&grant.granted_by),
                time(grant.granted_at_ms),
            ]
        });

        let people = self.credentials.iter().map(CredentialView::table_row);

        let mut output = TextOutput::new();
        if !self.grants.is_empty() {
            let columns = ["grantee", "role", "devices", "granted by", "granted"];
            output = output.table(columns, grants).line("");
        }
        output =
            output.table(["name", "roles", "credential", "same person as", "last login"], people);

        if self.credentials.iter().any(|credential| credential.needs_link) {
            output = output.line(
                "a certificate that is not linked and a login cannot approve \
                 each other's requests: see `holdfast user link --help`",
            );
        }

        output
    }
}
