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
        self.unknown
            .iter()
            .map(|unknown| format!("BUT {}", unknown.note))
            .fold(self.changed.text_output(), TextOutput::line)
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
/// The cluster has no list of access token users or of individual certificates, so it cannot check
/// these two kinds of subject, and they never cause a warning.
pub(crate) async fn unknown_subject(
    client: &Client,
    subject: &DenialSubject,
) -> Result<Vec<UnknownName>, ClientError> {
    let DenialSubject::Identity(actor) = subject else { return Ok(Vec::new()) };

    let note = match actor {
        Actor::Operator(name) => warn_if_operator_unknown(&client.grants().await?, name.as_str()),
        Actor::Agent(device) if !knows_device(client, *device).await? => {
            Some("no device with this id has returned since the restore: check the id".to_owned())
        }
        Actor::Node(node) => {
            let members = client.status().await?.members;
            let is_unknown = members
                .iter()
                .filter_map(|member| member.node.as_ref())
                .all(|spec| spec.node_id != node.get());
            is_unknown.then(|| "no member has this node id".to_owned())
        }
        Actor::Service(_) => {
            let grants = client.grants().await?;
            let name = actor.to_string();
            let is_unknown = grants.iter().all(|grant| grant.grantee != name);
            is_unknown.then(|| "no service account of this name has a role".to_owned())
        }
        Actor::Agent(_) | Actor::Oidc(_) => None,
    };

    let Some(note) = note else { return Ok(Vec::new()) };
    let name = subject.to_string();
    Ok(vec![UnknownName { note: format!("{name} is not known here: {note}"), name }])
}

/// Returns a warning text if no grant names the operator, or `None` if one does. Names are
/// case-sensitive.
fn warn_if_operator_unknown(grants: &[v1::Grant], name: &str) -> Option<String> {
    if grants.iter().any(|grant| grant.grantee == name) {
        return None;
    }

    let note = match grants.iter().find(|grant| grant.grantee.eq_ignore_ascii_case(name)) {
        Some(similar) => {
            let other = &similar.grantee;
            format!("the operator with a role is operator/{other}, who is NOT denied by this")
        }
        None => {
            "no operator of this name has a role; `holdfast user list` lists the roles".to_owned()
        }
    };
    Some(note)
}

async fn knows_device(client: &Client, device: DeviceId) -> Result<bool, ClientError> {
    let allow_stale = false;
    match client.device(device, allow_stale).await {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn note_for_unknown_operator_names_a_match_that_differs_in_case() {
        let grants = [v1::Grant { grantee: "bob".to_owned(), ..Default::default() }];
        assert_eq!(warn_if_operator_unknown(&grants, "bob"), None);
        assert!(
            warn_if_operator_unknown(&grants, "Bob").unwrap().contains("operator/bob, who is NOT")
        );
        assert!(warn_if_operator_unknown(&grants, "eve").unwrap().contains("has a role"));
    }
}
