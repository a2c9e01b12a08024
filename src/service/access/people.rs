//! Use cases that concern people: their groups at a login, and their names.

use holdfast_auth::Caller;
use holdfast_core::domain::{Actor, LoginClaims, ProviderGroup};
use holdfast_state::{CommandBody, query};

use super::sessions::LOGIN_OPERATION;
use crate::context::new_request_id;
use crate::proposing::Proposer;
use crate::{Context, ServiceError};

impl Context {
    /// Completes the authentication of a person who has logged in: keeps only the groups that have
    /// a grant, so that sessions and commands stay small, and determines whether the person has a
    /// role.
    ///
    /// # Errors
    /// Fails with [`ServiceError::CatchingUp`] instead of finding no role in outdated grants.
    pub fn resolve_groups(&self, caller: Caller) -> Result<Caller, ServiceError> {
        let (store, asserted) = (self.consensus().state_store(), &caller.claims().groups);
        // Active Directory ignores the case of names.
        let ignores_case = matches!(caller.actor(), Actor::Oidc(login) if login.issuer().is_none());
        let lower = |group: &ProviderGroup| group.as_str().to_lowercase();
        let mut groups = query::granted_groups(store)?;
        groups.retain(|granted| {
            asserted.contains(granted)
                || ignores_case && asserted.iter().any(|own| lower(own) == lower(granted))
        });
        let claims = LoginClaims { groups, ..caller.claims().clone() };
        let has_role = !query::granted(store, caller.actor(), &claims)?.is_empty();
        if !has_role {
            self.check_can_deny()?;
        }
        Ok(caller.with_granted_groups(claims.groups, has_role))
    }

    /// Records the names of a person who has authenticated and has no access, so that an
    /// administrator can find them by name, and so that their former groups no longer count.
    ///
    /// # Errors
    /// Fails if the person is on the deny-list or has reached the login rate limit.
    pub async fn record_login(&self, caller: &Caller) -> Result<(), ServiceError> {
        self.refuse_denied(caller, LOGIN_OPERATION)?;
        let proposer = Proposer::for_caller(caller, LOGIN_OPERATION);
        self.propose_as(proposer, new_request_id(), CommandBody::RecordLogin).await.map(drop)
    }

    /// Returns the display name with which a login was last used, from the local state. The name is
    /// empty for any other actor, and for a login that was never used.
    pub fn login_name(&self, actor: &Actor) -> Result<String, ServiceError> {
        let login = query::known_login(self.consensus().state_store(), actor)?;
        Ok(login.map(|login| login.display_name.to_string()).unwrap_or_default())
    }
}
