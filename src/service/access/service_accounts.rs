//! The authentication of service accounts.

use holdfast_auth::Caller;
use holdfast_core::crypto::service_token;
use holdfast_core::domain::{LoginClaims, SettingGroup};
use holdfast_state::query;

use crate::{Context, ServiceError};

impl Context {
    /// Returns the service account of a bearer token, or `None` if the token is unknown, revoked or
    /// expired. The local state may have missed a revocation. That is harmless, because the caller
    /// then has no roles when its command is applied or its read is served.
    pub async fn service_account(&self, token: &str) -> Result<Option<Caller>, ServiceError> {
        let digest = service_token::digest(token);
        let store = self.consensus().state_store();
        let id = service_token::id(&digest);

        // An unknown token may have just been created at another server, so catch up before
        // rejecting it.
        if query::service_token(store, id)?.is_none() {
            self.read_barrier().await?;
        }

        let Some(stored) = query::service_token(store, id)? else { return Ok(None) };
        if stored.digest != digest || self.cluster_time() >= stored.expires_at {
            return Ok(None);
        }

        let settings = query::settings(store, &[SettingGroup::Login])?;
        let claims = LoginClaims {
            service_token: Some(id),
            lacks_second_factor: settings.requires_second_factor(),
            ..LoginClaims::default()
        };
        Ok(Some(Caller::from_service_token(stored.account, stored.expires_at, claims)))
    }
}
