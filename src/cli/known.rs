//! Warns if the cluster does not know a name given in a command. Unknown names are accepted,
//! because a certificate may come from another CA and a device may return after a restore. A typo
//! would therefore go unnoticed without a warning.

use holdfast_client::console::{CliError, Show, TextOutput};
use holdfast_client::views::ChangedView;
use holdfast_client::{Client, ClientError, ErrorKind};
use holdfast_core::domain::{Actor, DenialSubject, DeviceId};
use holdfast_proto::v1;
use serde::Serialize;

use crate::Context;

/// An identity that was given in a command but that the cluster does not know.
#[derive(Debug, Serialize)]
pub(crate) struct UnknownName {
    name: String,
    /// A warning for the user that explains why the name counts as unknown.
    note: String,
}

/// The result of a change, with the names in it that the cluster does not know.
#[derive(Debug, Serialize)]
pub(crate) struct NamedView {
    #[serde(flatten)]
    changed: ChangedView,
    unknown: Vec<UnknownName>,
}

impl Show for NamedView {
    fn text_output(&self) -> TextOutput {
        let notes = self.unknown.iter().map(|unknown| format!("BUT {}", unknown.note));
        notes.fold(self.changed.text_output(), TextOutput::line)
    }
}

/// Prints the result of a change and its unknown names. A failed lookup is reported, but does not
/// undo the change.
pub(crate) fn print(
    context: &Context,
    changed: ChangedView,
    unknown: Result<Vec<UnknownName>, ClientError>,
) -> Result<(), CliError> {
    let unknown = unknown.unwrap_or_else(|error| {
        let problem = "the change was applied, but the name could not be checked";
        context.printer.progress(format!("{problem}: {error}"));
        Vec::new()
    });
    context.printer.print(&NamedView { changed, unknown })
}

/// Returns a warning if the cluster does not know the subject of a denial; otherwise an empty list.
/// The cluster has no list of access token users or of individual certificates, so those are never
/// reported.
pub(crate) async fn unknown_subject(
    client: &Client,
    subject: &DenialSubject,
) -> Result<Vec<UnknownName>, ClientError> {
    let DenialSubject::Identity(actor) = subject else { return Ok(Vec::new()) };

    let note = match actor {
        Actor::Operator(name) => unknown_operator(&client.grants().await?, name.as_str()),
        Actor::Agent(device) if !knows_device(client, *device).await? => {
            Some("no device with this id has returned since the restore: check the id".to_owned())
        }
        Actor::Node(node) => {
            let members = client.status(false).await?.members;
            let has_id = |member: &v1::MemberStatus| {
                member.node.as_ref().is_some_and(|known| known.node_id == node.get())
            };
            (!members.iter().any(has_id)).then(|| "no member has this node id".to_owned())
        }
        Actor::Service(_) => {
            let grants = client.grants().await?;
            let name = actor.to_string();
            let is_unknown = grants.iter().all(|grant| grant.grantee != name);
            is_unknown.then(|| "no service account of this name has a role".to_owned())
        }
        Actor::Agent(_) | Actor::Oidc(_) => None,
    };

    let name = subject.to_string();
    let unknown =
        note.map(|note| UnknownName { note: format!("{name} is not known here: {note}"), name });
    Ok(unknown.into_iter().collect())
}

/// Returns a warning text if no grant names the operator, or `None` if one does. Names are
/// case-sensitive.
fn unknown_operator(grants: &[v1::Grant], name: &str) -> Option<String> {
    if grants.iter().any(|grant| grant.grantee == name) {
        return None;
    }

    let similar = grants.iter().find(|grant| grant.grantee.eq_ignore_ascii_case(name));
    Some(similar.map_or_else(
        || "no operator of this name has a role; `holdfast user list` lists the roles".to_owned(),
        |grant| {
            let other = &grant.grantee;
            format!("the operator with a role is operator/{other}, who is NOT denied by this")
        },
    ))
}

async fn knows_device(client: &Client, device: DeviceId) -> Result<bool, ClientError> {
    match client.device(device, false).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        result => result.map(|_| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn note_for_unknown_operator_names_a_match_that_differs_in_case() {
        let grants = [v1::Grant { grantee: "bob".to_owned(), ..Default::default() }];
        assert_eq!(unknown_operator(&grants, "bob"), None);
        assert!(unknown_operator(&grants, "Bob").unwrap().contains("operator/bob, who is NOT"));
        assert!(unknown_operator(&grants, "eve").unwrap().contains("has a role"));
    }
}
