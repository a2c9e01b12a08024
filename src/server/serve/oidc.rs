//! Authentication with OIDC access tokens on the client port.

use std::sync::Arc;
use std::time::Duration;

use holdfast_auth::oidc::TokenVerifier;
use holdfast_core::tls::AnonymousLimits;
use tokio::task::JoinSet;

use super::Server;
use crate::error::ServeError;
use crate::grpc::{BearerAuthLayer, TokenMetrics};

/// Maximum number of concurrent client port connections without a client certificate.
/// `ANONYMOUS_CONNECTION_DIVISOR` also limits them to a fraction of all connections. This reserves
/// capacity for clients with a certificate.
const MAX_ANONYMOUS_CONNECTIONS: usize = 256;
const ANONYMOUS_CONNECTION_DIVISOR: usize = 4;
/// Maximum number of concurrent client port connections without a client certificate from one
/// address. Many users may share an address.
const MAX_ANONYMOUS_CONNECTIONS_PER_ADDRESS: usize = 64;
/// Maximum age of a client port connection without a client certificate. It does not exceed the
/// maximum age of an access token.
const ANONYMOUS_CONNECTION_TTL: Duration = Duration::from_secs(15 * 60);

impl Server {
    /// Spawns the task that refreshes the OIDC provider's keys, if a provider is configured.
    /// Returns the token verifier and its metrics.
    pub(super) fn spawn_oidc_key_refresh(
        &self,
        background: &mut JoinSet<()>,
    ) -> Result<(Option<Arc<TokenVerifier>>, TokenMetrics), ServeError> {
        let metrics = TokenMetrics::default();
        let Some(oidc) = &self.config.oidc else { return Ok((None, metrics)) };
        let own = self.config.self_service.as_ref();
        let claims = own.map(|own| own.claims.clone()).unwrap_or_default();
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

    /// Returns the limits on connections without a client certificate. Without an OIDC provider,
    /// such connections are not accepted at all.
    pub(super) fn anonymous_limits(&self) -> AnonymousLimits {
        let part = (self.config.limits.max_connections / ANONYMOUS_CONNECTION_DIVISOR).max(1);
        AnonymousLimits {
            max_connections: part.min(MAX_ANONYMOUS_CONNECTIONS),
            max_per_address: MAX_ANONYMOUS_CONNECTIONS_PER_ADDRESS,
            max_age: Some(ANONYMOUS_CONNECTION_TTL),
        }
    }
}
