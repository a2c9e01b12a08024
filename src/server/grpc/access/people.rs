//! The RPCs of `holdfast.v1.AdminService` for grants, credentials and the progress of the set-up.

use std::collections::BTreeSet;

use holdfast_auth::Permit;
use holdfast_core::domain::{Actor, FieldError, Grantee, Role, SettingGroup, Text, limits};
use holdfast_proto::v1;
use holdfast_service::ServiceError;
use holdfast_state::query::{self, CredentialFilter, CredentialStatus, PersonLookup};
use holdfast_state::{CommandBody, Grant, Person};

use crate::grpc::api::{Api, handlers};
use crate::grpc::authorizer::{ChangeRequest, parser};
use crate::grpc::page::Page;
use crate::grpc::{decode, encode};

handlers! {
    GrantRole(GrantRoleRequest);
    RevokeRole(RevokeRoleRequest) => replacing;
    ListGrants(ListGrantsRequest) => grants;
    ListCredentials(ListCredentialsRequest) => credentials;
    GetSetupProgress(GetSetupProgressRequest) => setup_progress;
    LinkCredentials(LinkCredentialsRequest);
    IssueServiceToken(IssueServiceTokenRequest);
    RevokeServiceToken(RevokeServiceTokenRequest);
    ListServiceTokens(ListServiceTokensRequest) => service_tokens;
}

/// The subject of a request for credentials.
pub(crate) enum CredentialSearch {
    Filter(CredentialFilter),
    /// The whole name of one person.
    Name(String),
}

impl Api {
    async fn grants(
        &self,
        permit: Permit,
        page: Page<(Grantee, Role)>,
    ) -> Result<v1::ListGrantsResponse, ServiceError> {
        let (after, limit) = (page.after.clone(), page.limit());
        let found = self
            .context
            .read_linearizable(&permit, move |view| query::grants(view, after, limit))
            .await?;
        let mut named = Vec::new();
        for grant in found {
            let name = grant.grantee.credential().map(|actor| self.context.login_name(&actor));
            named.push((grant, name.transpose()?.unwrap_or_default()));
        }
        let (grants, next_page_token) = page.cut(
            &named,
            |(grant, name)| v1::Grant { grantee_name: name.clone(), ..encode_grant(grant) },
            |(grant, _)| (grant.grantee.clone(), grant.role),
        );
        Ok(v1::ListGrantsResponse { grants, next_page_token })
    }

    async fn service_tokens(
        &self,
        permit: Permit,
        (): (),
    ) -> Result<v1::ListServiceTokensResponse, ServiceError> {
        let stored = self.context.read_linearizable(&permit, query::service_tokens).await?;
        let tokens = stored.into_iter().map(|token| v1::ServiceToken {
            token_id: token.id().to_string(),
            account: Actor::Service(token.account).to_string(),
            issued_by: token.issued_by.to_string(),
            issued_at_ms: token.issued_at.as_millis(),
            expires_at_ms: token.expires_at.as_millis(),
        });
        Ok(v1::ListServiceTokensResponse { tokens: tokens.collect() })
    }

    async fn credentials(
        &self,
        permit: Permit,
        (page, search): (Page<Actor>, CredentialSearch),
    ) -> Result<v1::ListCredentialsResponse, ServiceError> {
        let (after, limit) = (page.after.clone(), page.limit());
        let read = self.context.read_linearizable(&permit, move |view| {
            let (filter, selected) = match &search {
                CredentialSearch::Filter(filter) => (filter.clone(), false),
                CredentialSearch::Name(name) => match query::look_up_person(view, name)? {
                    PersonLookup::Selected(one) => (CredentialFilter::Only([one].into()), true),
                    PersonLookup::Candidates(all) => (CredentialFilter::Only(all), false),
                },
            };
            Ok((query::credentials(view, &filter, after.as_ref(), limit)?, selected))
        });
        let (found, selected) = read.await?;
        let (credentials, next_page_token) =
            page.cut(&found, encode_credential, |one| one.identity.clone());
        Ok(v1::ListCredentialsResponse { credentials, next_page_token, selected })
    }

    async fn setup_progress(
        &self,
        permit: Permit,
        (): (),
    ) -> Result<v1::GetSetupProgressResponse, ServiceError> {
        let read = self.context.read_linearizable(&permit, |store| {
            let settings = query::settings(store, &[SettingGroup::Backup, SettingGroup::Portal])?;
            let location = crate::config::backup::location_id(&settings);
            let dismissed = settings.get("portal.checklist") == Some("hidden");
            Ok((query::setup_progress(store, location)?, dismissed))
        });
        let (progress, dismissed) = read.await?;
        let step = |step: query::SetupStep| v1::SetupStep {
            configured: step.is_configured,
            done: step.is_done,
        };
        Ok(v1::GetSetupProgressResponse {
            certificate: Some(step(progress.certificate)),
            login: Some(step(progress.login)),
            auditor: Some(step(progress.auditor)),
            backups: Some(step(progress.backups)),
            has_stored_key: progress.has_stored_key,
            mail: Some(step(progress.mail)),
            has_two_administrators: progress.has_colleague,
            dismissed,
            rehearsed: progress.is_rehearsed,
        })
    }
}

parser!(v1::GetSetupProgressRequest, (), |_request| Ok(()));

parser!(v1::GrantRoleRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    let grantee = decode::id("grantee", &request.grantee)?;
    let role = decode::role("role", request.role)?;
    let reach = decode::scope("groups", &request.groups, role)?;
    Grant::check(&grantee, role, &reach)?;
    Ok((id, CommandBody::Grant { grantee, role, reach }))
});

parser!(v1::RevokeRoleRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    let grantee = decode::id("grantee", &request.grantee)?;
    Ok((id, CommandBody::Revoke { grantee, role: decode::role("role", request.role)? }))
});

parser!(v1::ListGrantsRequest, Page<(Grantee, Role)>, |request| {
    Ok(Page::read(request.page_size, &request.page_token)?)
});

parser!(v1::ListCredentialsRequest, (Page<Actor>, CredentialSearch), |request| {
    let page = Page::read(request.page_size, &request.page_token)?;
    let search = Text::free("search", request.search)?.to_string();
    let filter = match (search.is_empty(), request.exact) {
        (true, true) => return Err(FieldError::new("search", "must not be empty").into()),
        (true, false) if request.without_role => CredentialFilter::WithoutRole,
        (false, _) if request.without_role => {
            return Err(FieldError::new("search", "must be empty with without_role").into());
        }
        (true, false) => CredentialFilter::Staff,
        (false, true) => return Ok((page, CredentialSearch::Name(search))),
        (false, false) => CredentialFilter::Containing(search),
    };
    Ok((page, CredentialSearch::Filter(filter)))
});

parser!(v1::LinkCredentialsRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    let credentials = request.credentials.iter().map(|one| decode::id("credentials", one));
    let credentials = credentials.collect::<Result<BTreeSet<Actor>, _>>()?;
    Person::check(&credentials)?;
    Ok((id, CommandBody::LinkCredentials { credentials }))
});

parser!(v1::IssueServiceTokenRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    let Ok(Actor::Service(account)) = request.account.parse() else {
        return Err(FieldError::new("account", "must be service/NAME").into());
    };
    let digest = <[u8; 32]>::try_from(request.digest.as_ref());
    let digest = digest.map_err(|_| FieldError::new("digest", "must have 32 bytes"))?;
    if !limits::SERVICE_TOKEN_TTL_MS.contains(&request.ttl_ms) {
        return Err(FieldError::new("ttl_ms", "must be from a minute to 366 days").into());
    }
    Ok((id, CommandBody::IssueServiceToken { account, digest, ttl_ms: request.ttl_ms }))
});

parser!(v1::RevokeServiceTokenRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    Ok((id, CommandBody::RevokeServiceToken(decode::id("token_id", &request.token_id)?)))
});

parser!(v1::ListServiceTokensRequest, (), |_request| Ok(()));

fn encode_grant(grant: &Grant) -> v1::Grant {
    v1::Grant {
        grantee: grant.grantee.to_string(),
        grantee_name: String::new(),
        role: encode::role(grant.role).into(),
        granted_by: grant.granted_by.to_string(),
        granted_at_ms: grant.granted_at.as_millis(),
        groups: encode::names(grant.reach.groups()),
    }
}

fn encode_credential(status: &CredentialStatus) -> v1::Credential {
    let name = match (&status.identity, &status.login) {
        (Actor::Operator(name), _) => name.to_string(),
        (_, Some(login)) => login.display_name.to_string(),
        (_, None) => String::new(),
    };
    v1::Credential {
        identity: status.identity.to_string(),
        name,
        person: status.person.iter().map(Actor::to_string).collect(),
        needs_link: status.needs_link,
        seen_at_ms: encode::millis(status.login.as_ref().map(|login| login.seen_at)),
        grants: status.grants.iter().map(encode_grant).collect(),
        denied: status.is_denied,
    }
}
