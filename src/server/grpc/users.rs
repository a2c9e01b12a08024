//! The calls of `holdfast.v1.DeviceService` about the users of installations.

use holdfast_auth::Permit;
use holdfast_core::domain::{DeviceId, FieldError};
use holdfast_proto::v1;
use holdfast_service::ServiceError;
use holdfast_state::query::{self, InstallationSummary, UserSummary};
use holdfast_state::{CommandBody, UserChange};

use super::api::Api;
use super::authorizer::{ChangeRequest, parser};
use super::{decode, encode};

/// The characters that no Windows or POSIX account has.
const NOT_IN_ACCOUNTS: &str = r#""/\[]:;|=,+*?<>"#;

impl Api {
    pub(super) async fn users(
        &self,
        permit: Permit,
        device: DeviceId,
    ) -> Result<v1::ListDeviceUsersResponse, ServiceError> {
        let (domains, now) = (self.context.self_service_rules()?.1, self.context.cluster_time());
        let found = self
            .context
            .read_device(&permit, device, move |view| {
                query::installations(view, device, &domains, now)
            })
            .await?
            .ok_or(ServiceError::NoSuchDevice)?;
        Ok(v1::ListDeviceUsersResponse { installations: found.iter().map(installation).collect() })
    }
}

parser!(v1::ListDeviceUsersRequest, DeviceId, |request| {
    Ok(decode::id("device_id", &request.device_id)?)
});

parser!(v1::AssignUserRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    let change = user_change(&request.device_id, &request.installation_id, request.user)?;
    check_assignable(&change)?;
    Ok((id, CommandBody::AssignUser(change)))
});

parser!(v1::RemoveUserRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    let change = user_change(&request.device_id, &request.installation_id, request.user)?;
    Ok((id, CommandBody::RemoveUser(change)))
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

fn user_change(
    device: &str,
    installation: &str,
    user: Option<v1::User>,
) -> Result<UserChange, FieldError> {
    Ok(UserChange {
        device: decode::id("device_id", device)?,
        installation: decode::id("installation_id", installation)?,
        user: decode::named_user(user.unwrap_or_default())?,
    })
}

fn installation(installation: &InstallationSummary) -> v1::Installation {
    v1::Installation {
        installation_id: installation.id.to_string(),
        host_name: installation.host_name.to_string(),
        current: installation.is_current,
        users: installation.users.iter().map(user).collect(),
    }
}

fn user(summary: &UserSummary) -> v1::InstallationUser {
    let entry = &summary.entry;
    v1::InstallationUser {
        user: Some(encode::user(&entry.user)),
        assigned: entry.is_assigned,
        configured: entry.is_configured,
        primary: summary.is_primary,
        removed: entry.is_removed,
        last_login_ms: entry.last_login.unwrap_or_default().as_millis(),
        login_days: entry.login_days,
        self_service: summary.has_self_service,
        ambiguous: summary.is_ambiguous,
    }
}
