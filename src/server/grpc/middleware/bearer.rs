//! Bearer token authentication middleware for the client port. It verifies the access token,
//! which is a provider's JWT, the session of `holdfast login` or the token of a service account,
//! and identifies the caller. A call with neither a client certificate nor a token is refused,
//! whatever its method.
//!
//! The token is removed from the request here, so no inner layer sees it. It is never logged.

use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context as Task, Poll};

use holdfast_auth::oidc::{TokenRejection, TokenVerifier, check_access};
use holdfast_auth::{Authorities, Caller, IdentityError, SessionKey, TokenError, identify_cached};
use holdfast_core::crypto::{CertificateError, service_token};
use holdfast_core::domain::Actor;
use holdfast_core::slots::{Slots, origin};
use holdfast_core::tls::PeerCertificates;
use http::header::AUTHORIZATION;
use http::{HeaderMap, Request, Response};
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric as _};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};
use zeroize::Zeroizing;

use super::device_proxy;
use crate::grpc::status;
use holdfast_service::{Context, ServiceError};

const SCHEME: &str = "bearer ";
/// The operation name in the audit record when the certificate presented with a token is on the
/// deny-list.
const TOKEN_CALL: &str = "AccessToken";
/// Maximum number of calls without a certificate that may wait for the check of their token. Even a
/// forged token can make its call wait, and a waiting call counts towards `limits.max_requests`.
const MAX_WAITING_CHECKS: usize = 128;
/// Maximum number of calls from one address that may wait for the check of their token.
const MAX_WAITING_CHECKS_PER_ADDRESS: usize = 32;

/// Request extension with a caller that has already been authenticated, by a token or by the
/// portal.
#[derive(Debug, Clone)]
pub(in crate::grpc) struct TokenCaller(pub(in crate::grpc) Arc<Caller>);

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResultLabels {
    result: &'static str,
}

/// Metric that counts presented access tokens by result: `OK` or the reason for the refusal.
#[derive(Debug, Clone, Default)]
pub struct TokenMetrics(Family<ResultLabels, Counter>);

impl TokenMetrics {
    /// Encodes the access token counter, `oidc_tokens`.
    pub(crate) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> std::fmt::Result {
        let help = "Access tokens presented, by result: OK or the reason for the refusal";
        self.0.encode(encoder.encode_descriptor("oidc_tokens", help, None, self.0.metric_type())?)
    }

    fn count(&self, result: &'static str) {
        self.0.get_or_create(&ResultLabels { result }).inc();
    }
}

/// Tower layer that adds bearer token authentication to a router by wrapping it in [`BearerAuth`].
#[derive(Clone)]
pub struct BearerAuthLayer {
    context: Arc<Context>,
    authorities: Arc<Authorities>,
    /// The verifier of OIDC access tokens; `None` if token authentication is disabled.
    tokens: watch::Receiver<Option<Arc<TokenVerifier>>>,
    metrics: TokenMetrics,
    /// The calls without a certificate that wait for the check of their token, by address.
    waiting: Slots<IpAddr>,
}

/// Creates a public API request on behalf of a caller that this server has already authenticated.
/// Used by the portal.
pub fn on_behalf_of<M>(caller: &Arc<Caller>, message: M) -> tonic::Request<M> {
    let mut request = tonic::Request::new(message);
    request.extensions_mut().insert(TokenCaller(Arc::clone(caller)));
    request
}

/// The reason why bearer authentication failed: the token, or the certificate presented with it.
enum AuthFailure {
    Token(TokenRejection),
    Other(ServiceError),
}

impl From<TokenError> for AuthFailure {
    fn from(error: TokenError) -> Self {
        Self::Token(error.into())
    }
}

impl BearerAuthLayer {
    /// Creates the bearer authentication layer. Tokens are verified by `tokens`. Certificates
    /// presented with a token are checked against `authorities` and the deny-list.
    pub fn new(
        context: Arc<Context>,
        authorities: Arc<Authorities>,
        tokens: watch::Receiver<Option<Arc<TokenVerifier>>>,
        metrics: TokenMetrics,
    ) -> Self {
        let waiting = Slots::new(MAX_WAITING_CHECKS, MAX_WAITING_CHECKS_PER_ADDRESS);
        Self { context, authorities, tokens, metrics, waiting }
    }

    /// Removes the bearer token from `headers` and authenticates it. Returns `None` if there is no
    /// token.
    pub async fn authenticate_headers(
        &self,
        headers: &mut HeaderMap,
        peer: &PeerCertificates,
    ) -> Option<Result<Arc<Caller>, Status>> {
        let token = take_token(headers)?;
        Some(self.authenticate(token, Some(peer)).await)
    }

    /// Counts a login whose claims were rejected, and returns its status.
    pub fn reject_login(&self, rejection: TokenRejection, remote: SocketAddr) -> Status {
        self.refuse(AuthFailure::Token(rejection), Some(remote))
    }

    /// Authenticates a token. An invalid token is refused and there is no fallback to the
    /// certificate, because a caller that presents a token intends it to be used.
    async fn authenticate(
        &self,
        token: Result<Zeroizing<String>, TokenError>,
        peer: Option<&PeerCertificates>,
    ) -> Result<Arc<Caller>, Status> {
        match self.verify(token, peer).await {
            Ok(caller) => {
                self.metrics.count("OK");
                Ok(Arc::new(caller))
            }
            Err(failure) => Err(self.refuse(failure, peer.map(PeerCertificates::remote))),
        }
    }

    fn refuse(&self, failure: AuthFailure, remote: Option<SocketAddr>) -> Status {
        let error = match failure {
            AuthFailure::Token(TokenRejection { error, subject }) => {
                self.metrics.count(error.reason());
                let address = remote.map(|remote| remote.ip().to_canonical());
                self.context.count_rejected_token(subject, address, &error);
                ServiceError::Unauthenticated(IdentityError::Token(error))
            }
            AuthFailure::Other(error) => {
                self.metrics.count("CERTIFICATE");
                error
            }
        };

        self.status(&error)
    }

    async fn verify(
        &self,
        token: Result<Zeroizing<String>, TokenError>,
        peer: Option<&PeerCertificates>,
    ) -> Result<Caller, AuthFailure> {
        let token = token?;
        let now = self.context.now();

        let certified_peer = peer.filter(|peer| !peer.chain().is_empty());
        let certificate = match certified_peer {
            Some(peer) => self
                .identify_certificate_holder(peer)?
                .certificate()
                .map(|presented| presented.fingerprint),
            None => None,
        };

        let caller = match SessionKey::from_access_token(&token) {
            Some(key) => {
                let session = self.context.session(&key).await.map_err(AuthFailure::Other)?;
                session.ok_or(TokenError::Expired)?.caller
            }
            None if service_token::has_prefix(&token) => self
                .context
                .service_account(&token)
                .await
                .map_err(AuthFailure::Other)?
                .ok_or(TokenError::ServiceToken)?,
            None => {
                let tokens = self.tokens.borrow().clone().ok_or(TokenError::Off)?;
                let caller = tokens
                    .authenticate(&token, certificate, now)
                    .await
                    .map_err(AuthFailure::Token)?;
                let caller = self.context.resolve_groups(caller).map_err(AuthFailure::Other)?;
                check_access(caller).map_err(AuthFailure::Token)?
            }
        };

        Ok(match peer {
            Some(peer) => caller.with_address(peer.remote()),
            None => caller,
        })
    }

    /// Identifies the holder of the certificate presented with a token, who must be a user and not
    /// on the deny-list.
    fn identify_certificate_holder(
        &self,
        peer: &PeerCertificates,
    ) -> Result<Arc<Caller>, AuthFailure> {
        let cluster = self.context.cluster();
        let now = self.context.now();
        let holder = identify_cached(peer, &self.authorities, cluster, now)
            .map_err(|error| AuthFailure::Other(error.into()))?;
        if !matches!(holder.actor(), Actor::Operator(_)) {
            return Err(TokenError::ForeignCertificate.into());
        }

        self.context.refuse_denied(&holder, TOKEN_CALL).map_err(AuthFailure::Other)?;
        Ok(holder)
    }

    /// Converts an error to a gRPC status, and reports it if it is a storage fault.
    pub fn status(&self, error: &ServiceError) -> Status {
        if let ServiceError::Store(fault) = error {
            self.context.report_fault(fault);
        }
        status::from_error(error, self.context.now())
    }

    /// Returns the status for a call with neither a certificate nor a token.
    fn missing_credentials(&self) -> Status {
        let missing = IdentityError::Certificate(CertificateError::Missing);
        self.status(&ServiceError::Unauthenticated(missing))
    }
}

/// Removes the bearer token from a call's headers. Returns `None` if there is none.
fn take_token(headers: &mut HeaderMap) -> Option<Result<Zeroizing<String>, TokenError>> {
    let has_several = headers.get_all(AUTHORIZATION).iter().count() > 1;
    let value = headers.remove(AUTHORIZATION)?;
    if has_several {
        return Some(Err(TokenError::Malformed("there are several of them")));
    }

    if let Ok(text) = value.to_str()
        && let Some((scheme, token)) = text.split_at_checked(SCHEME.len())
        && scheme.eq_ignore_ascii_case(SCHEME)
    {
        return Some(Ok(Zeroizing::new(token.trim().to_owned())));
    }
    Some(Err(TokenError::Malformed("authorization has to be `Bearer` and a token")))
}

/// Runs the check of a token. The check takes a slot only if it cannot complete immediately. A
/// flood of forged tokens can therefore fill the slots without affecting the tokens that need no
/// waiting.
async fn limit_waiting<T>(
    waiting: &Slots<IpAddr>,
    address: IpAddr,
    check: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let mut check = pin!(check);
    if let Some(outcome) = futures::future::poll_immediate(&mut check).await {
        return outcome;
    }
    let _slot = waiting.take(address).map_err(|_| status::overloaded())?;
    check.await
}

impl<S> Layer<S> for BearerAuthLayer {
    type Service = BearerAuth<S>;

    fn layer(&self, inner: S) -> BearerAuth<S> {
        BearerAuth { inner, bearer: self.clone() }
    }
}

/// Middleware that authenticates callers by bearer token.
#[derive(Clone)]
pub struct BearerAuth<S> {
    inner: S,
    bearer: BearerAuthLayer,
}

type CallFuture<E> = Pin<Box<dyn Future<Output = Result<Response<Body>, E>> + Send>>;

impl<S> Service<Request<Body>> for BearerAuth<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = CallFuture<S::Error>;

    fn poll_ready(&mut self, cx: &mut Task<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let token = take_token(request.headers_mut());
        let peer = request.extensions().get::<PeerCertificates>().cloned();

        if let Some(peer) = peer.as_ref().filter(|peer| peer.is_via_device_proxy()) {
            let BearerAuthLayer { context, authorities, .. } = &self.bearer;
            let path = request.uri().path();
            let has_token = token.is_some();
            if let Err(error) = device_proxy::check(context, authorities, peer, path, has_token) {
                return Box::pin(std::future::ready(Ok(self.bearer.status(&error).into_http())));
            }
        }

        let Some(token) = token else {
            if peer.is_none_or(|peer| peer.chain().is_empty()) {
                let status = self.bearer.missing_credentials();
                return Box::pin(std::future::ready(Ok(status.into_http())));
            }
            return Box::pin(self.inner.call(request));
        };

        // Call the instance that `poll_ready` reported as ready, not its clone.
        let next = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, next);
        let bearer = self.bearer.clone();

        Box::pin(async move {
            let check = bearer.authenticate(token, peer.as_ref());
            let outcome = match peer.as_ref().filter(|peer| peer.chain().is_empty()) {
                Some(peer) => limit_waiting(&bearer.waiting, origin(peer.remote()), check).await,
                None => check.await,
            };

            match outcome {
                Ok(caller) => {
                    if let Some(peer) = &peer {
                        peer.mark_authenticated();
                    }
                    request.extensions_mut().insert(TokenCaller(caller));
                    inner.call(request).await
                }
                Err(status) => Ok(status.into_http()),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[tokio::test]
    async fn only_token_checks_that_wait_are_limited() {
        use futures::future::{pending, poll_immediate, ready};

        let waiting = Slots::new(9, 1);
        let address = IpAddr::from([192, 0, 2, 1]);
        let wait = || Box::pin(limit_waiting::<()>(&waiting, address, pending()));

        let mut first = wait();
        assert!(poll_immediate(&mut first).await.is_none());

        let refused = poll_immediate(wait()).await.unwrap().unwrap_err();
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
        limit_waiting(&waiting, address, ready(Ok(()))).await.unwrap();

        drop(first);
        assert!(poll_immediate(wait()).await.is_none());
    }

    fn taken(values: &[&str]) -> Option<Result<String, TokenError>> {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(AUTHORIZATION, HeaderValue::from_str(value).unwrap());
        }

        let token = take_token(&mut headers);
        assert!(headers.is_empty(), "it goes no further");
        token.map(|token| token.map(|token| token.to_string()))
    }

    #[test]
    fn single_bearer_token_is_accepted_and_anything_else_is_malformed() {
        assert_eq!(taken(&[]), None);
        assert_eq!(taken(&["Bearer a.b.c"]), Some(Ok("a.b.c".to_owned())));
        assert_eq!(taken(&["bearer a.b.c"]), Some(Ok("a.b.c".to_owned())));
        for bad in [["Basic YTpi"].as_slice(), &["a.b.c"], &[""], &["Bearer a", "Bearer a"]] {
            assert!(matches!(taken(bad), Some(Err(TokenError::Malformed(_)))), "{bad:?}");
        }
    }
}
