//! The calls of `holdfast.v1.DeviceService` about the users of devices.

use holdfast_auth::Permit;
use holdfast_core::domain::{DeviceId, FieldError};
use holdfast_proto::v1;
use holdfast_service::ServiceError;
use holdfast_state::query::{self, PrimaryUserChange, UserSummary};
use holdfast_state::{CommandBody, UserChange, UserRemoval};

use crate::grpc::api::Api;
use crate::grpc::authorizer::{ChangeRequest, parser};
use crate::grpc::{decode, encode};

/// The characters that no Windows or POSIX account has.
const NOT_IN_ACCOUNTS: &str = r#""/\[]:;|=,+*?<>"#;

impl Api {
    pub(in crate::grpc) async fn users(
        &self,
        permit: Permit,
        device: DeviceId,
    ) -> Result<v1::ListDeviceUsersResponse, ServiceError> {
        let (excluded, domains) = self.context.self_service_rules()?;
        let now = self.context.cluster_time();
        let found = self
            .context
            .read_device(&permit, device, move |view| {
                query::device_users(view, device, &excluded, &domains, now)
            })
            .await?
            .ok_or(ServiceError::NoSuchDevice)?;
        Ok(v1::ListDeviceUsersResponse { users: found.iter().map(user).collect() })
    }
}

parser!(v1::ListDeviceUsersRequest, DeviceId, |request| {
    Ok(decode::id("device_id", &request.device_id)?)
});

parser!(v1::AssignUserRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    let change = UserChange {
        device: decode::id("device_id", &request.device_id)?,
        user: decode::named_user(request.user.unwrap_or_default())?,
    };
    check_assignable(&change)?;
    Ok((id, CommandBody::AssignUser(change)))
});

parser!(v1::RemoveUserRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    let device = decode::id("device_id", &request.device_id)?;
    let user = decode::named_user(request.user.unwrap_or_default())?;
    Ok((id, CommandBody::RemoveUser(UserRemoval { device, user })))
});

/// Rejects a name that cannot be an account. A removal accepts it, because a device may report it.
fn check_assignable(change: &UserChange) -> Result<(), FieldError> {
    for (field, part) in [("user.domain", change.user.domain()), ("user.name", change.user.name())]
    {
        if let Some(found) = part.chars().find(|c| NOT_IN_ACCOUNTS.contains(*c)) {
            let what = format!("must not contain `{found}`, which no account has");
            return Err(FieldError::new(field, what));
        }
    }
    Ok(())
}

/// Encodes an announced change of the primary user.
pub(in crate::grpc) fn encode_change(change: &PrimaryUserChange) -> v1::PrimaryUserChange {
    v1::PrimaryUserChange {
        user: Some(encode::user(&change.user)),
        replaced: change.replaced.as_ref().map(encode::user),
        due_at_ms: change.due_at.as_millis(),
    }
}

fn user(summary: &UserSummary) -> v1::DeviceUser {
    let entry = &summary.entry;
    v1::DeviceUser {
        user: Some(encode::user(&entry.user)),
        assigned: entry.is_assigned(),
        configured: entry.is_configured,
        primary: entry.is_primary,
        removed: entry.is_removed,
        last_login_ms: entry.last_login.unwrap_or_default().as_millis(),
        active_days: summary.active_days,
        self_service: summary.has_self_service,
        ambiguous: summary.is_ambiguous,
    }
}
