//! Middleware that serves `EnrolmentService` on the client port, to callers without credentials.
//!
//! These calls bypass authentication and the call limits of authenticated callers, so neither kind
//! of caller can use up the other's capacity. Each connection may have one call at a time, and the
//! number of anonymous connections is limited. A caller with credentials does not find the service.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as Task, Poll};

use holdfast_auth::Caller;
use holdfast_core::slots::Slots;
use holdfast_core::tls::PeerCertificates;
use holdfast_proto::v1::enrolment_service_server::SERVICE_NAME;
use holdfast_service::{Context, EnrolmentService, Sealing};
use http::header::AUTHORIZATION;
use http::{Request, Response};
use tonic::body::Body;
use tonic::service::Routes;
use tower::{Layer, Service};

use super::observe::{ObserveLayer, Observed, RpcMetrics};
use crate::grpc::enrolment::ANONYMOUS_HANDLERS;
use crate::grpc::{dispatch, status};

/// Maximum size, in bytes, of a request from a caller that is not yet authenticated.
const MAX_ENROLMENT_MESSAGE_BYTES: usize = 16 * 1024;

impl dispatch::HandlerState for EnrolmentService {
    fn authenticated_caller(&self, _: &tonic::Extensions) -> Option<Arc<Caller>> {
        None
    }
}

/// Tower layer that adds the enrolment service to a router by wrapping it in [`WithEnrolment`].
#[derive(Clone)]
pub struct EnrolmentLayer {
    service: Observed<Routes>,
    /// The running calls, by the remote address and port of their connection.
    calls: Slots<SocketAddr>,
}

impl EnrolmentLayer {
    /// Creates the layer. Its calls are counted in `metrics`.
    pub fn new(context: &Arc<Context>, sealing: Arc<Sealing>, metrics: RpcMetrics) -> Self {
        let enrolment = EnrolmentService::new(Arc::clone(context), sealing);
        let routes = dispatch::routes(
            enrolment,
            context,
            &[ANONYMOUS_HANDLERS],
            MAX_ENROLMENT_MESSAGE_BYTES,
        );

        // Set no total limit, because idle callers could fill it and lock out real devices. The
        // total is still bounded, because each connection has one call at a time and excess
        // anonymous connections are evicted.
        let service = ObserveLayer::new(metrics, usize::MAX).layer(routes);
        Self { service, calls: Slots::new(usize::MAX, 1) }
    }
}

impl<S> Layer<S> for EnrolmentLayer {
    type Service = WithEnrolment<S>;

    fn layer(&self, inner: S) -> WithEnrolment<S> {
        WithEnrolment { inner, enrolment: self.clone() }
    }
}

/// Middleware that answers anonymous calls of the enrolment service, and passes on all others.
#[derive(Clone)]
pub struct WithEnrolment<S> {
    inner: S,
    enrolment: EnrolmentLayer,
}

impl<S> Service<Request<Body>> for WithEnrolment<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = futures::future::Either<
        S::Future,
        Pin<Box<dyn Future<Output = Result<Response<Body>, S::Error>> + Send>>,
    >;

    fn poll_ready(&mut self, cx: &mut Task<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let Some(remote) = enrolling_caller(&request) else {
            return futures::future::Either::Left(self.inner.call(request));
        };

        let Ok(slot) = self.enrolment.calls.take(remote) else {
            let refusal = std::future::ready(Ok(status::overloaded().into_http()));
            return futures::future::Either::Right(Box::pin(refusal));
        };
        // `poll_ready` can be skipped, because a router is always ready.
        let response = self.enrolment.service.call(request);

        futures::future::Either::Right(Box::pin(async move {
            let _slot = slot;
            response.await.map_err(|never| match never {})
        }))
    }
}

/// Returns the caller's address if the request is for the enrolment service and has no credentials.
fn enrolling_caller(request: &Request<Body>) -> Option<SocketAddr> {
    let method = request.uri().path().strip_prefix('/')?.strip_prefix(SERVICE_NAME)?;
    let peer = request.extensions().get::<PeerCertificates>()?;
    let is_anonymous = peer.chain().is_empty() && !request.headers().contains_key(AUTHORIZATION);
    if !method.starts_with('/') || !is_anonymous {
        return None;
    }
    Some(peer.remote())
}
