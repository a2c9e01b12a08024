//! `holdfast.v1.ChangeService`: pending changes.

use holdfast_auth::Permit;
use holdfast_core::domain::{DeviceId, FieldError, SettingGroup, Settings};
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
            Ok((query::pending_changes(view, after, limit)?, settings))
        });
        let (found, settings) = read.await?;
        let mut named = Vec::new();
        for change in &found {
            named.push(encode_change(
                change,
                &settings,
                self.context.display_name(&change.command.actor, change.proposed_at)?,
            ));
        }
        let (changes, next_page_token) = page.cut(&named, Clone::clone, |change| change.change_id);
        Ok(v1::ListChangesResponse { changes, next_page_token })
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

fn change_id(id: u64) -> Result<u64, FieldError> {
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
) -> v1::PendingChange {
    let details = match &change.command.body {
        CommandBody::EditSettings(edits) => {
            settings.describe_proposal(&settings.clone().with(edits))
        }
        _ => Vec::new(),
    };
    v1::PendingChange {
        details: details.iter().map(ToString::to_string).collect(),
        proposer_name,
        device_ids: devices_of(&change.command.body).iter().map(ToString::to_string).collect(),
        change_id: change.id,
        summary: change.summary.to_string(),
        proposed_by: change.command.actor.to_string(),
        proposed_at_ms: change.proposed_at.as_millis(),
        effective_at_ms: change.effective_at().as_millis(),
        needs_approval: change.needs_approval(),
    }
}
