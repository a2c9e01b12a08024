//! Warns if the cluster does not know the name in a command. A mistyped name is accepted, because a certificate may come from
//! another CA and a device may call later; so whoever typed it has to be told.

use holdfast_client::console::{CliError, Sheet, Show};
use holdfast_client::views::ChangedView;
use holdfast_client::{Client, ClientError, ErrorKind};
use holdfast_core::domain::{Actor, DenialSubject, DeviceId, GroupName};
use holdfast_proto::v1;
use serde::Serialize;

use crate::Context;

/// A name that the cluster does not know.
#[derive(Debug, Serialize)]
pub struct Unknown {
    name: String,
    /// What that means, for a person.
    note: String,
}

/// Something that was changed, with the names in it that nobody is known by.
#[derive(Debug, Serialize)]
pub(crate) struct NamedView {
    #[serde(flatten)]
    changed: ChangedView,
    unknown: Vec<Unknown>,
}

impl Show for NamedView {
    fn sheet(&self) -> Sheet {
        let notes = self.unknown.iter().map(|unknown| format!("BUT {}", unknown.note));
        notes.fold(self.changed.sheet(), Sheet::line)
    }
}

/// Prints what was done, and which names in it are unknown. That these can't be looked up is said, and undoes nothing.
pub fn print(
    context: &Context,
    changed: ChangedView,
    unknown: Result<Vec<Unknown>, ClientError>,
) -> Result<(), CliError> {
    let unknown = unknown.unwrap_or_else(|error| {
        let what = "it is done, but whether anybody is known by that name can't be looked up";
        context.printer.progress(format!("{what}: {error}"));
        Vec::new()
    });
    context.printer.print(&NamedView { changed, unknown })
}

/// Whom a denial is for, if the cluster knows nobody of that name. Nothing is known of people with access tokens and of single
/// certificates, so that nothing is said of them.
pub(crate) async fn unknown_subject(
    client: &Client,
    subject: &DenialSubject,
) -> Result<Vec<Unknown>, ClientError> {
    let DenialSubject::Identity(actor) = subject else { return Ok(Vec::new()) };
    let note = match actor {
        Actor::Operator(name) => unknown_operator(&client.grants().await?, name.as_str()),
        Actor::Agent(device) if !knows_device(client, *device).await? => Some(
            "no device of this id has called, and none has enrolled or may: check the id"
                .to_owned(),
        ),
        Actor::Node(node) => {
            let members = client.status(false).await?.members;
            let is_it = |member: &v1::MemberStatus| {
                member.node.as_ref().is_some_and(|known| known.node_id == node.get())
            };
            (!members.iter().any(is_it)).then(|| "no server of this number is a member".to_owned())
        }
        Actor::Agent(_) | Actor::Oidc(_) => None,
    };
    let name = subject.to_string();
    Ok(note
        .map(|note| Unknown { note: format!("{name} is not known here: {note}"), name })
        .into_iter()
        .collect())
}

/// What to say of an operator without a role; names are told apart by case.
fn unknown_operator(grants: &[v1::Grant], name: &str) -> Option<String> {
    if grants.iter().any(|grant| grant.operator == name) {
        return None;
    }
    let similar = grants.iter().find(|grant| grant.operator.eq_ignore_ascii_case(name));
    Some(similar.map_or_else(
        || "no operator of this name has a role; `holdfast grant list` shows who has".to_owned(),
        |grant| {
            let other = &grant.operator;
            format!("the operator with a role is operator/{other}, who is NOT denied by this")
        },
    ))
}

async fn knows_device(client: &Client, device: DeviceId) -> Result<bool, ClientError> {
    match client.device(device, false).await {
        Ok(_) => return Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    // One that has enrolled and not called since has the group or the token that it came with.
    if !client.device_groups(device).await?.is_empty() {
        return Ok(true);
    }
    let id = device.to_string();
    Ok(client.tokens().await?.iter().any(|token| token.device_id == id))
}

/// Those groups in which there is no device that has called.
pub(crate) async fn unknown_groups(
    client: &Client,
    groups: impl IntoIterator<Item = &GroupName>,
) -> Result<Vec<Unknown>, ClientError> {
    let mut unknown = Vec::new();
    for group in groups {
        if !has_device(client, group).await? {
            let name = group.to_string();
            let note = format!("no device that has called is in group {name}: check the name");
            unknown.push(Unknown { name, note });
        }
    }
    Ok(unknown)
}

async fn has_device(client: &Client, group: &GroupName) -> Result<bool, ClientError> {
    let mut page_token = String::new();
    loop {
        let group = group.to_string();
        let message =
            v1::ListDevicesRequest { page_size: 1, page_token, group, ..Default::default() };
        let page = client.devices_page(message).await?;
        if !page.devices.is_empty() {
            return Ok(true);
        }
        if page.next_page_token.is_empty() {
            return Ok(false);
        }
        page_token = page.next_page_token;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operator_without_a_role_is_named_with_who_is_called_nearly_so() {
        let grants = [v1::Grant { operator: "bob".to_owned(), ..Default::default() }];
        assert_eq!(unknown_operator(&grants, "bob"), None);
        assert!(unknown_operator(&grants, "Bob").unwrap().contains("operator/bob, who is NOT"));
        assert!(unknown_operator(&grants, "eve").unwrap().contains("has a role"));
    }
}
