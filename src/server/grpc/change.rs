//! `holdfast.v1.ChangeService`: pending changes.

use std::collections::BTreeSet;

use holdfast_auth::Permit;
use holdfast_core::domain::{
    Actor, AuditDetails, DenialSubject, Detail, DeviceId, FieldError, SettingGroup, Settings,
};
use holdfast_proto::v1;
use holdfast_state::{CommandBody, PendingChange, query};

use super::api::{Api, handlers};
use super::authorizer::{ChangeRequest, parser};
use super::decode;
use super::page::Page;
use holdfast_service::ServiceError;

handlers! {
    ListChanges(ListChangesRequest) => changes;
    ApproveChange(ApproveChangeRequest);
    CancelChange(CancelChangeRequest);
}

impl Api {
    async fn changes(
        &self,
        permit: Permit,
        page: Page<u64>,
    ) -> Result<v1::ListChangesResponse, ServiceError> {
        let (after, limit) = (page.after.unwrap_or(0), page.limit());
        let read = self.context.read_linearizable(&permit, move |view| {
            let settings = query::settings(view, &SettingGroup::ALL)?;
            let mut found = Vec::new();
            for change in query::pending_changes(view, after, limit)? {
                found.push((query::describe_change(view, &change)?, change));
            }
            Ok((found, settings))
        });
        let (found, settings) = read.await?;
        let mut named = Vec::new();
        for (description, change) in found {
            let proposer = self.context.display_name(&change.command.actor, change.proposed_at)?;
            let mut encoded = encode_change(&change, &settings, proposer, description);
            encoded.details.extend(self.describe_people(&change.command.body)?);
            named.push(encoded);
        }
        let (changes, next_page_token) = page.cut(&named, Clone::clone, |change| change.change_id);
        Ok(v1::ListChangesResponse { changes, next_page_token })
    }

    /// Describes the logins that a pending change concerns by their names, and the links that it
    /// ends. An identity alone tells the approver nothing.
    fn describe_people(&self, body: &CommandBody) -> Result<Vec<String>, ServiceError> {
        let named: BTreeSet<Actor> = match body {
            CommandBody::Grant { grantee, .. } => grantee.credential().into_iter().collect(),
            CommandBody::Allow { subject: DenialSubject::Identity(actor) } => {
                [actor.clone()].into()
            }
            CommandBody::LinkCredentials { credentials } => credentials.clone(),
            CommandBody::EraseUser(erase) => erase.person.logins.clone(),
            _ => BTreeSet::new(),
        };
        let (mut lines, mut linked) = (Vec::new(), BTreeSet::new());
        for actor in &named {
            linked.extend(query::credentials_of(self.context.consensus().state_store(), actor)?);
            match (actor, self.context.login_name(actor)?.as_str()) {
                (Actor::Oidc(_), "") => lines.push(format!("{actor} has no known name")),
                (Actor::Oidc(_), name) => lines.push(format!("{actor} has the name {name}")),
                // The summary of a link may be too short for all of its credentials.
                (Actor::Operator(_), _) => lines.push(format!("{actor} is a certificate")),
                _ => {}
            }
        }
        let effect = match body {
            CommandBody::LinkCredentials { .. } => "no longer counts as this person",
            _ => "is the same person",
        };
        lines.extend(linked.difference(&named).map(|other| format!("{other} {effect}")));
        Ok(lines)
    }
}

parser!(v1::ListChangesRequest, Page<u64>, |request| {
    Ok(Page::read(request.page_size, &request.page_token)?)
});

parser!(v1::ApproveChangeRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    Ok((id, CommandBody::ApproveChange(change_id(request.change_id)?)))
});

parser!(v1::CancelChangeRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    Ok((id, CommandBody::CancelChange(change_id(request.change_id)?)))
});

pub(super) fn change_id(id: u64) -> Result<u64, FieldError> {
    if id == 0 { Err(FieldError::new("change_id", "must be 1 or more")) } else { Ok(id) }
}

/// Returns the devices that the command of a pending change is about.
fn devices_of(body: &CommandBody) -> Vec<DeviceId> {
    match body {
        CommandBody::ChangeDeviceState(change) => vec![change.device],
        CommandBody::AssignUser(change) => vec![change.device],
        CommandBody::MergeDevice { old, new, .. } => vec![*old, *new],
        CommandBody::AddToGroup { device, .. }
        | CommandBody::RemoveFromGroup { device, .. }
        | CommandBody::DeleteDevice { device, .. }
        | CommandBody::UnmergeDevice { old: device }
        | CommandBody::EndInheritance { device: Some(device), .. } => vec![*device],
        _ => Vec::new(),
    }
}

fn encode_change(
    change: &PendingChange,
    settings: &Settings,
    proposer_name: String,
    query::ChangeDescription { title, notes }: query::ChangeDescription,
) -> v1::PendingChange {
    let details = match &change.command.body {
        CommandBody::EditSettings(edits) => {
            settings.describe_proposal(&settings.clone().with(edits))
        }
        _ => Vec::new(),
    };
    let proposed = |one: &AuditDetails| v1::ProposedSetting {
        key: one.get(Detail::Setting).unwrap_or_default().to_owned(),
        value: one
            .get(Detail::OldValue)
            .or(one.get(Detail::KeptValue))
            .unwrap_or_default()
            .to_owned(),
        proposed: one.get(Detail::NewValue).map(str::to_owned),
    };
    v1::PendingChange {
        title,
        notes,
        settings: details.iter().map(proposed).collect(),
        details: details.iter().map(ToString::to_string).collect(),
        proposer_name,
        device_ids: devices_of(&change.command.body).iter().map(ToString::to_string).collect(),
        change_id: change.id,
        summary: change.summary.to_string(),
        proposed_by: change.command.actor.to_string(),
        proposed_at_ms: change.proposed_at.as_millis(),
        effective_at_ms: change.effective_at().as_millis(),
        is_erasure: matches!(change.command.body, CommandBody::EraseUser(_)),
        needs_approval: change.needs_approval(),
    }
}
