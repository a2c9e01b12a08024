//! Authentication with OIDC access tokens on the client port.

use std::sync::Arc;

use holdfast_auth::oidc::TokenVerifier;
use tokio::task::JoinSet;

use super::Server;
use crate::error::ServeError;
use crate::grpc::{BearerAuthLayer, TokenMetrics};

impl Server {
    /// Spawns the task that refreshes the OIDC provider's keys, if a provider is configured.
    /// Returns the token verifier and its metrics.
    pub(super) fn spawn_oidc_key_refresh(
        &self,
        background: &mut JoinSet<()>,
    ) -> Result<(Option<Arc<TokenVerifier>>, TokenMetrics), ServeError> {
        let metrics = TokenMetrics::default();
        let Some(oidc) = &self.config.oidc else { return Ok((None, metrics)) };
        let claims = self.config.account_claims();
        let tokens = Arc::new(oidc.tokens(claims).map_err(ServeError::Provider)?);
        background.spawn(Arc::clone(&tokens).refresh_loop());
        Ok((Some(tokens), metrics))
    }

    pub(super) fn bearer(
        &self,
        tokens: Option<Arc<TokenVerifier>>,
        metrics: TokenMetrics,
    ) -> BearerAuthLayer {
        let authorities = Arc::clone(&self.credentials.authorities);
        BearerAuthLayer::new(Arc::clone(&self.context), authorities, tokens, metrics)
    }
}
