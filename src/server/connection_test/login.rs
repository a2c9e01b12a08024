//! The test of a login: a real login with settings that need not be in force.
//!
//! One administrator chooses the provider, and can make it assert anything. The result is therefore
//! only displayed: this module proposes no command. The caller keeps the state between the two
//! calls of a test, so any server can complete it.

use holdfast_auth::directory::{AccountQuery, Directory};
use holdfast_auth::oidc::{Login, LoginError, LoginKind, LoginSecret, TokenVerifier};
use holdfast_auth::{Caller, TokenError};
use holdfast_core::domain::{FieldError, Role, Timestamp};
use holdfast_proto::v1;
use holdfast_service::{Context, ServiceError};
use holdfast_state::query;

use crate::grpc::encode;

/// The provider's redirect that completes a login.
pub(super) struct LoginCallback {
    /// The secret of the login that is completed.
    pub(super) secret: LoginSecret,
    /// The query of the redirect.
    pub(super) query: String,
}

/// The input of a login test besides the settings.
#[derive(Default)]
pub(crate) struct LoginInput {
    /// The redirect, if a login is completed.
    pub(super) callback: Option<LoginCallback>,
    /// The name to look up in Active Directory; may be empty.
    pub(super) account: String,
}

impl LoginInput {
    pub(crate) fn parse(request: &v1::TestSettingsRequest) -> Result<Self, FieldError> {
        let account = request.login_account.clone();
        if request.login_callback.is_empty() {
            return Ok(Self { callback: None, account });
        }

        if !request.login_secret.starts_with(LoginSecret::TEST_PREFIX) {
            return Err(FieldError::new("login_secret", "is not that of a test: begin it again"));
        }

        let problem = "must be the whole address at which the login ended";
        let query = request.login_callback.split(['?', '#']).nth(1);
        let query = query.ok_or(FieldError::new("login_callback", problem))?.to_owned();
        let secret = LoginSecret::from_text(&request.login_secret);
        Ok(Self { callback: Some(LoginCallback { secret, query }), account })
    }
}

fn problem(setting: &str, text: impl ToString) -> v1::LoginProblem {
    v1::LoginProblem { text: text.to_string(), setting: setting.to_owned() }
}

/// Begins a login, or completes it with the `query` of the redirect and returns the person.
pub(super) async fn at_provider(
    login: &Login<'_>,
    tokens: &TokenVerifier,
    query: Option<String>,
    report: &mut v1::TestSettingsResponse,
    now: Timestamp,
) -> Result<Option<Caller>, LoginError> {
    report.steps.push("Login at the provider".into());
    let Some(query) = query else {
        report.login_url = login.url(LoginKind::New)?;
        report.login_secret = login.secret.as_text().into();
        report.warnings.push(format!(
            "if the provider does not know the client, check portal.client_id, and register the \
             redirect URI {} there",
            login.redirect_uri
        ));
        report.warnings.extend(login.advice_beforehand());
        return Ok(None);
    };

    let code = login.code(&query)?;

    report.steps.push("Client secret and ID token".into());
    let provider_login = login.redeem(tokens.fetcher(), &code, now).await?;
    report.warnings = login.warnings(&provider_login);

    let tested = report.login.get_or_insert_default();
    tested.claims =
        provider_login.claims().iter().map(|(name, value)| format!("{name} = {value}")).collect();
    if let Err(error) = login.check_age(&provider_login, LoginKind::New, now) {
        tested.problems.push(problem("portal.reauthentication", error));
    }

    let caller = login.caller(&provider_login, now).ok();
    if caller.is_none() {
        let text = "the claims identify nobody. Set oidc.subject_claim to a claim that never \
                    changes, and has 1 to 255 visible ASCII characters";
        tested.problems.push(problem("oidc.subject_claim", text));
    }

    Ok(caller)
}

/// Logs in as the service account, and looks a person up. The person's password is not tried,
/// because a test would bypass the limit on wrong passwords.
pub(super) async fn at_directory(
    directory: &Directory,
    name: &str,
    report: &mut v1::TestSettingsResponse,
    now: Timestamp,
) -> Result<Option<Caller>, String> {
    directory.test(|step| report.steps.push(step)).await?;
    if name.is_empty() {
        report.warnings.push("no account was named, so no groups and roles were checked".into());
        return Ok(None);
    }

    report.steps.push("Lookup of the account".into());
    match directory.find(AccountQuery::Name(name), now).await.map_err(|error| error.to_string())? {
        Some(entry) if entry.account.is_enabled => Ok(Some(entry.account.caller)),
        Some(_) => Err("the account is disabled or has expired".to_owned()),
        None => Err("the domain has no person with this name".to_owned()),
    }
}

/// Adds what the grants and the denials in force mean for the person to the report.
pub(super) fn describe_access(
    context: &Context,
    caller: Caller,
    report: &mut v1::TestSettingsResponse,
) -> Result<(), ServiceError> {
    let tested = report.login.get_or_insert_default();
    tested.identity = caller.actor().to_string();
    tested.display_name = caller.claims().display_name.to_string();
    tested.groups = caller.claims().groups.iter().map(ToString::to_string).collect();
    tested.accounts = caller.accounts().iter().map(ToString::to_string).collect();

    let caller = context.resolve_groups(caller)?;
    let store = context.consensus().state_store();
    let grants = query::granted(store, caller.actor(), caller.claims())?;
    tested.roles.extend(grants.iter().map(|(role, scope)| v1::Grant {
        role: encode::role(role).into(),
        groups: encode::names(scope.groups()),
        ..Default::default()
    }));

    if grants.is_empty() {
        tested.problems.push(match caller.no_role_error() {
            Some(omitted @ TokenError::GroupsOmitted) => problem("", omitted),
            Some(_) if tested.groups.is_empty() => problem(
                "oidc.group_claim",
                "this person has no role, and no groups. If a claim lists the groups, set \
                 oidc.group_claim to its name. Otherwise have the provider send them, which may \
                 need an entry in portal.scope, or grant a role to the person",
            ),
            _ => problem(
                "",
                "this person has no role. Grant one to the person or to one of the groups",
            ),
        });
    } else if grants.iter().all(|(role, _)| role != Role::Administrator) {
        report.warnings.push("this person is no administrator, and cannot change settings".into());
    }

    if caller.claims().lacks_second_factor {
        let text = "this login proves no second factor, so it can only read. Log in with one, and \
                    copy its value from the claim amr to oidc.second_factor_amr, or from the claim \
                    acr to oidc.second_factor_acr";
        tested.problems.push(problem("oidc.second_factor_amr", text));
    }

    if query::denial_of(store, caller.actor(), None)?.is_some() {
        tested.problems.push(problem("", "this person is denied. Allow the person first"));
    }

    Ok(())
}
