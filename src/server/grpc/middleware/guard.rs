//! Middleware for both ports that enforces the deny-list on open calls, and per-caller concurrency
//! limits.
//!
//! A caller that is denied while a call is open gets PERMISSION_DENIED as soon as the node has
//! applied the denial and polled for it (see `background_tasks.rs` for the interval). The same
//! happens if the caller's CA is no longer trusted. On the client port, no caller can exceed its
//! limit of concurrent calls.
//!
//! Calls of the public API are authorised by the request authorizer, which also checks the
//! deny-list. This layer checks the deny-list for calls that bypass the authorizer (health,
//! reflection, the peer port), and again for every open call whenever the list changes.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as Task, Poll};

use bytes::Bytes;
use futures::Stream as _;
use holdfast_auth::{Authorities, Caller, IdentityError, Operation, identify_cached};
use holdfast_core::crypto::CertificateError;
use holdfast_core::tls::PeerCertificates;
use http::{HeaderMap, Request, Response};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tokio_stream::wrappers::WatchStream;
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

use super::bearer::TokenCaller;
use super::caller_limits::{CallSlot, CallerLimits};
use super::observe::is_health_check;
use crate::grpc::status;
use holdfast_service::{Context, DenialChanges, ServiceError};

/// Path prefixes of calls that check the deny-list themselves, so that a refusal is audited under
/// the name of the requested operation.
const SELF_CHECKING_PATHS: [&str; 3] =
    ["/holdfast.v1.", "/holdfast.peer.v1.UnsealService/", "/holdfast.peer.v1.RenewalService/"];
/// The operation name in the audit record for a refused call that was already open or is not part
/// of the public API.
const OPEN_CALL: &str = "OpenCall";

/// Tower layer that enforces the deny-list and per-caller concurrency limits on a router by
/// wrapping it in [`CallGuard`].
#[derive(Clone)]
pub struct CallGuardLayer {
    context: Arc<Context>,
    authorities: Arc<Authorities>,
    /// The per-caller concurrency limits; `None` if this port has none.
    limits: Option<CallerLimits>,
}

/// A caller, and the certificates of its connection, if any. The certificates either authenticate
/// the caller or accompany its access token.
#[derive(Clone)]
struct IdentifiedCaller {
    caller: Arc<Caller>,
    peer: Option<PeerCertificates>,
}

impl CallGuardLayer {
    /// Creates the call guard layer, without concurrency limits. Callers are authenticated against
    /// `authorities`, and checked against the deny-list of `context`.
    pub fn new(context: Arc<Context>, authorities: Arc<Authorities>) -> Self {
        Self { context, authorities, limits: None }
    }

    /// Adds per-caller concurrency limits.
    pub fn with_caller_limits(self, limits: CallerLimits) -> Self {
        Self { limits: Some(limits), ..self }
    }

    /// Identifies a request's caller by its token or certificate. Returns `None` if that fails; the
    /// call is then passed on to its handler, which refuses it.
    fn identify_caller(&self, request: &Request<Body>) -> Option<IdentifiedCaller> {
        let peer = request.extensions().get::<PeerCertificates>();
        if let Some(TokenCaller(caller)) = request.extensions().get() {
            let peer = peer.filter(|peer| !peer.chain().is_empty()).cloned();
            return Some(IdentifiedCaller { caller: Arc::clone(caller), peer });
        }

        let caller = self.identify(peer?).ok()?;
        Some(IdentifiedCaller { caller, peer: peer.cloned() })
    }

    fn identify(&self, peer: &PeerCertificates) -> Result<Arc<Caller>, IdentityError> {
        identify_cached(peer, &self.authorities, self.context.cluster(), self.context.now())
    }

    /// Returns the gRPC status that refuses a caller who is denied or whose certificate is no
    /// longer trusted, or `None` if the call may continue. A denial is counted for the audit log.
    fn refusal(&self, identified: &IdentifiedCaller) -> Option<Status> {
        self.check_caller(identified, |caller| self.context.refuse_denied(caller, OPEN_CALL))
    }

    /// Checks the caller against the deny-list, and also the holder of the certificate presented
    /// with a token. The certificate's CA must still be trusted, but a call may outlast the expiry
    /// of the certificate with which it began.
    fn check_caller(
        &self,
        identified: &IdentifiedCaller,
        check_denied: impl Fn(&Caller) -> Result<(), ServiceError>,
    ) -> Option<Status> {
        let expired = IdentityError::Certificate(CertificateError::Expired);
        let certificate_check = match identified.peer.as_ref().map(|peer| self.identify(peer)) {
            Some(Ok(holder)) if holder.actor() != identified.caller.actor() => {
                check_denied(&holder)
            }
            Some(Err(error)) if error != IdentityError::Expired && error != expired => {
                Err(error.into())
            }
            _ => Ok(()),
        };

        self.refusal_status(certificate_check.and_then(|()| check_denied(&identified.caller)))
    }

    fn refusal_status(&self, outcome: Result<(), ServiceError>) -> Option<Status> {
        outcome.err().map(|error| status::report(&self.context, &error))
    }

    /// Watches the deny-list for one direction of a call. Only the response direction counts a
    /// refusal for the audit log, so that the refusal is not counted twice.
    fn watch(&self, identified: &IdentifiedCaller, path: &str, side: Side) -> DenialWatch {
        let guard = self.clone();
        let identified = identified.clone();
        let lock_operation = operation_for_lost_devices(path);
        let check_denied = move |context: &Context, caller: &Caller| {
            if let Some(operation) = lock_operation
                && context.is_exempt_from_denial(caller, operation)?
            {
                return Ok(());
            }
            match side {
                Side::Request => context.check_denied(caller),
                Side::Response => context.refuse_denied(caller, OPEN_CALL),
            }
        };

        DenialWatch {
            changes: WatchStream::from_changes(self.context.denial_changes()),
            refusal: Box::new(move || {
                guard.check_caller(&identified, |caller| check_denied(&guard.context, caller))
            }),
        }
    }
}

/// Returns the operation at `path` if a lost device may call it.
fn operation_for_lost_devices(path: &str) -> Option<Operation> {
    let method = path.strip_prefix("/holdfast.v1.DeviceService/")?;
    let mut operations = Operation::ALL.iter().copied();
    operations.find(|operation| operation.is_for_lost_devices() && operation.name() == method)
}

impl<S> Layer<S> for CallGuardLayer {
    type Service = CallGuard<S>;

    fn layer(&self, inner: S) -> CallGuard<S> {
        CallGuard { inner, guard: self.clone() }
    }
}

/// Middleware that ends calls when their caller is denied, and applies per-caller concurrency
/// limits.
#[derive(Clone)]
pub struct CallGuard<S> {
    inner: S,
    guard: CallGuardLayer,
}

type CallFuture<E> = Pin<Box<dyn Future<Output = Result<Response<Body>, E>> + Send>>;

impl<S> Service<Request<Body>> for CallGuard<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = CallFuture<S::Error>;

    fn poll_ready(&mut self, cx: &mut Task<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let identified = self.guard.identify_caller(&request);
        let path = request.uri().path();

        let mut slot = None;
        if let Some(limits) = &self.guard.limits
            && !is_health_check(path)
        {
            slot =
                limits.try_acquire_slot(identified.as_ref().map(|identified| &*identified.caller));
            if slot.is_none() {
                let answer = status::overloaded().into_http();
                return Box::pin(std::future::ready(Ok(answer)));
            }
        }

        let Some(identified) = identified else {
            let response = self.inner.call(request);
            return Box::pin(async move {
                let response = response.await;
                drop(slot);
                response
            });
        };

        // Subscribe before checking the deny-list, so that no change is missed in between.
        let request_watch = self.guard.watch(&identified, path, Side::Request);
        let response_watch = self.guard.watch(&identified, path, Side::Response);

        // Leave the check to the handler if it checks the deny-list itself. A caller with many open
        // calls is checked here anyway, so that a denied caller cannot flood the handlers.
        let is_self_checking = SELF_CHECKING_PATHS.iter().any(|prefix| path.starts_with(prefix));
        let has_many_calls = || slot.as_ref().is_some_and(CallSlot::exceeds_denied_limit);
        let needs_check = !is_self_checking || has_many_calls();
        if needs_check && let Some(status) = self.guard.refusal(&identified) {
            return Box::pin(std::future::ready(Ok(status.into_http())));
        }

        let request =
            request.map(|body| Body::new(GuardedBody::new(body, request_watch, Side::Request)));
        let response = self.inner.call(request);

        Box::pin(async move {
            let response = response.await?;
            drop(slot);
            Ok(response
                .map(|body| Body::new(GuardedBody::new(body, response_watch, Side::Response))))
        })
    }
}

/// Watches one direction of an open call, and detects when its caller is added to the deny-list or
/// its CA is no longer trusted.
struct DenialWatch {
    changes: WatchStream<DenialChanges>,
    refusal: Box<dyn Fn() -> Option<Status> + Send>,
}

impl DenialWatch {
    fn poll(&mut self, task: &mut Task<'_>) -> Option<Status> {
        while let Poll::Ready(Some(_)) = Pin::new(&mut self.changes).poll_next(task) {
            let refusal = (self.refusal)();
            if refusal.is_some() {
                return refusal;
            }
        }
        None
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Request,
    Response,
}

/// An HTTP request or response body that is cut off with an error status when its caller is denied.
struct GuardedBody {
    /// The wrapped HTTP body; `None` once it has been cut off. Dropping the body also drops its
    /// producer.
    inner: Option<Body>,
    watch: DenialWatch,
    side: Side,
}

impl GuardedBody {
    const fn new(body: Body, watch: DenialWatch, side: Side) -> Self {
        Self { inner: Some(body), watch, side }
    }
}

impl HttpBody for GuardedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        task: &mut Task<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let refusal = self.watch.poll(task);
        let Some(inner) = &mut self.inner else { return Poll::Ready(None) };
        let frame = Pin::new(inner).poll_frame(task);
        let Some(status) = refusal else { return frame };

        // If the call finished at this very moment, let its own trailers through.
        if let Poll::Ready(Some(Ok(frame))) = &frame
            && frame.is_trailers()
        {
            let trailers = frame.trailers_ref().cloned().unwrap_or_default();
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }

        self.inner = None;
        if self.side == Side::Request {
            return Poll::Ready(Some(Err(status)));
        }

        // A gRPC response carries its status in the trailers.
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers)?;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a panic fails the test")]
mod tests {
    use std::net::SocketAddr;

    use holdfast_core::crypto::testing::{
        CertificateSpec, TestCa, TestCertificate, days_from_now, operator,
    };

    use super::*;
    use holdfast_service::testing::Bench;

    #[tokio::test]
    async fn open_call_survives_certificate_expiry_but_not_loss_of_trust_in_its_ca() {
        let bench = Bench::ready().await;
        let operators = TestCa::new("operator");
        let node = bench.ca.authority();
        let agent = TestCa::new("agent").authority();
        let authorities = Authorities::new(node, agent, operators.authority()).unwrap();
        let guard = CallGuardLayer::new(Arc::clone(&bench.context), Arc::new(authorities));

        let refusal_code = |issued: &TestCertificate| {
            let address = SocketAddr::from(([127, 0, 0, 1], 1));
            let peer = PeerCertificates::new(vec![issued.certificate.to_vec()], address);
            // The caller as identified when the call began.
            let caller = Arc::new(Caller::authenticated(operator("alice"), days_from_now(1), ""));
            guard
                .refusal(&IdentifiedCaller { caller, peer: Some(peer) })
                .map(|status| status.code())
        };
        let alice_spec = || CertificateSpec::actor(&operator("alice"));

        assert_eq!(refusal_code(&operators.issue(&alice_spec().expired())), None);
        let other = TestCa::new("other").issue(&alice_spec());
        assert_eq!(refusal_code(&other), Some(tonic::Code::Unauthenticated));
    }
}
