//! The calls of `holdfast.v1.AdminService` about logins at the portal.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_auth::Permit;
use holdfast_auth::directory::{AccountQuery, Directory};
use holdfast_core::domain::{Actor, FieldError, Fingerprint, RequestId, SettingGroup, Text};
use holdfast_proto::v1;
use holdfast_service::ServiceError;
use holdfast_state::query;
use tokio::sync::watch;

use crate::grpc::api::{Api, handlers};
use crate::grpc::authorizer::parser;
use crate::grpc::decode;

/// The portal that this server serves.
pub(crate) struct OwnPortal {
    pub(crate) url: String,
    /// The fingerprint of the portal's current certificate.
    pub(crate) fingerprint: watch::Receiver<Fingerprint>,
}

/// What the API needs to know about this server's portal and its logins.
#[derive(Default)]
pub struct LoginServices {
    /// `None` if the portal is disabled.
    pub(crate) portal: Option<OwnPortal>,
    /// The client of Active Directory, if people log in with it.
    pub(crate) directory: watch::Sender<Option<Arc<Directory>>>,
}

handlers! {
    CreateLoginLink(CreateLoginLinkRequest) => create_login_link;
    UnlockLogin(UnlockLoginRequest) => unlock_login;
}

impl Api {
    async fn create_login_link(
        &self,
        permit: Permit,
        (id, digest): (RequestId, [u8; 32]),
    ) -> Result<v1::CreateLoginLinkResponse, ServiceError> {
        let own_portal = self.logins.portal.as_ref().ok_or_else(|| {
            let problem = "is not set on this server: call a server that serves the portal";
            FieldError::new("portal_listen", problem)
        })?;

        let link = self.context.create_login_link(&permit, id, digest).await?;

        let store = self.context.consensus().state_store();
        let settings = query::settings(store, &[SettingGroup::Portal])?;
        let url = settings.get("portal.url").unwrap_or(&own_portal.url);

        let Actor::Operator(name) = &link.person else {
            return Err(ServiceError::Unexpected("a login link does not belong to a certificate"));
        };
        let user: String = form_urlencoded::byte_serialize(name.to_string().as_bytes()).collect();
        let fingerprint = *own_portal.fingerprint.borrow();
        Ok(v1::CreateLoginLinkResponse {
            // The link's number goes into the URL's fragment, because browsers never send a
            // fragment to a server, neither in the request nor in `Referer`.
            url_prefix: format!("{url}/login/link?user={user}#{}.", link.number),
            expires_ms: link.ends_at().as_millis(),
            portal_fingerprint: Bytes::copy_from_slice(fingerprint.as_bytes()),
        })
    }

    async fn unlock_login(
        &self,
        permit: Permit,
        (id, name): (RequestId, Text),
    ) -> Result<v1::UnlockLoginResponse, ServiceError> {
        let directory = self.logins.directory.borrow().clone().ok_or_else(|| {
            let problem =
                "is not set: Holdfast pauses only the logins of Active Directory accounts";
            FieldError::new("directory.controllers", problem)
        })?;

        let actor = name.as_str().parse();
        let account_query = match &actor {
            Ok(Actor::Oidc(login)) => AccountQuery::Sid(login.subject()),
            Ok(_) | Err(_) => AccountQuery::Name(name.as_str()),
        };
        let account = directory
            .find(account_query, self.context.now())
            .await
            .map_err(|error| ServiceError::Directory(error.to_string()))?
            .ok_or_else(|| FieldError::new("account", "is not the name of a person in the domain"))?
            .account;

        let pauses = self.context.unlock_login(&permit, id, &account).await?;

        // Report a pause on the self-service port only if that port is set up and accepts this
        // account at all.
        let store = self.context.consensus().state_store();
        let settings = query::settings(store, &[SettingGroup::Portal])?;
        let has_self_service = settings.get("portal.self_service_url").is_some()
            && account.lockout.self_service_limit() > 0;

        Ok(v1::UnlockLoginResponse {
            login: account.caller.actor().to_string(),
            display_name: account.caller.claims().display_name.to_string(),
            internal_port_paused: pauses.internal,
            self_service_port_paused: pauses.self_service && has_self_service,
        })
    }
}

parser!(v1::CreateLoginLinkRequest, (RequestId, [u8; 32]), |request| {
    let id = decode::request_id(&request.request_id)?;
    let digest = <[u8; 32]>::try_from(request.digest.as_ref())
        .map_err(|_| FieldError::new("digest", "must have 32 bytes"))?;
    Ok((id, digest))
});

parser!(v1::UnlockLoginRequest, (RequestId, Text), |request| {
    Ok((decode::request_id(&request.request_id)?, decode::name("account", request.account)?))
});
