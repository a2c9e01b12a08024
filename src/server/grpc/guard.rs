//! Around every call of both ports: a caller who is denied while a call is open gets PERMISSION_DENIED, as soon as the
//! node has applied the denial and looked (`server/chores.rs` says how often). The same happens if the caller's CA is no longer trusted.
//! At the client port no caller can have more than its share of open calls.
//!
//! What a call of the public API may do is the gate's affair, which asks the deny-list too. This layer asks it for calls
//! that have no gate (health, reflection, the peer port), and again for every open call whenever the list changes.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as Task, Poll};

use bytes::Bytes;
use futures::Stream as _;
use holdfast_auth::{Authorities, Caller, IdentityError, identify_once};
use holdfast_core::crypto::CertificateError;
use holdfast_core::tls::PeerCertificates;
use http::{HeaderMap, Request, Response};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tokio_stream::wrappers::WatchStream;
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

use super::bearer::TokenCaller;
use super::observe::is_probe;
use super::shares::{Place, Shares};
use super::status;
use crate::service::{Context, ServiceError};

/// Paths of calls that look at the list themselves, so that the refusal is recorded under the name of what was asked.
const GATED: [&str; 2] = ["/holdfast.v1.", "/holdfast.peer.v1.UnsealService/"];
/// What was refused, in audit records, if it was no call of the public API, or one that was open already.
const OPEN_CALL: &str = "OpenCall";

/// Wraps a router in [`Guarded`].
#[derive(Clone)]
pub struct Guard {
    context: Arc<Context>,
    authorities: Arc<Authorities>,
    /// None where nobody's calls are bounded.
    shares: Option<Shares>,
}

/// Who calls, and the certificates of the connection, if it has any: they prove who calls, or belong to who shows a token.
#[derive(Clone)]
struct Identified {
    caller: Arc<Caller>,
    peer: Option<PeerCertificates>,
}

impl Guard {
    /// Callers are proven by `authorities`, and looked for in the deny-list of `context`.
    pub fn new(context: Arc<Context>, authorities: Arc<Authorities>) -> Self {
        Self { context, authorities, shares: None }
    }

    /// The same, where each caller has a share of all calls.
    pub fn with_shares(self, shares: Shares) -> Self {
        Self { shares: Some(shares), ..self }
    }

    /// Who calls. Whoever can't be told is left to the call itself, which refuses them.
    fn caller(&self, request: &Request<Body>) -> Option<Identified> {
        let peer = request.extensions().get::<PeerCertificates>();
        if let Some(TokenCaller(caller)) = request.extensions().get() {
            let peer = peer.filter(|peer| !peer.chain().is_empty()).cloned();
            return Some(Identified { caller: Arc::clone(caller), peer });
        }
        let caller = self.identify(peer?).ok()?;
        Some(Identified { caller, peer: peer.cloned() })
    }

    fn identify(&self, peer: &PeerCertificates) -> Result<Arc<Caller>, IdentityError> {
        identify_once(peer, &self.authorities, self.context.cluster(), self.context.now())
    }

    /// Why a caller is refused, if it is; counted for the audit chain.
    fn refusal(&self, known: &Identified) -> Option<Status> {
        self.check(known, |caller| self.context.refuse_denied(caller, OPEN_CALL))
    }

    /// The same, not counted.
    fn why_denied(&self, known: &Identified) -> Option<Status> {
        self.check(known, |caller| self.context.check_denied(caller))
    }

    /// Asks for a caller, and for whom the certificate names that a token came with. The CA behind it still has to be believed; what a
    /// certificate allowed to begin may outlast it.
    fn check(
        &self,
        known: &Identified,
        check_denied: impl Fn(&Caller) -> Result<(), ServiceError>,
    ) -> Option<Status> {
        let expired = IdentityError::Certificate(CertificateError::Expired);
        let vouched = match known.peer.as_ref().map(|peer| self.identify(peer)) {
            Some(Ok(holder)) if holder.actor() != known.caller.actor() => check_denied(&holder),
            Some(Err(error)) if error != IdentityError::Expired && error != expired => {
                Err(error.into())
            }
            _ => Ok(()),
        };
        self.status(vouched.and_then(|()| check_denied(&known.caller)))
    }

    fn status(&self, checked: Result<(), ServiceError>) -> Option<Status> {
        let error = checked.err()?;
        if let ServiceError::Store(fault) = &error {
            self.context.report_fault(fault);
        }
        Some(status::from_error(&error, self.context.now()))
    }

    /// Watches one side of a call. Only one side of it is counted as refused.
    fn watch(&self, known: &Identified, side: Side) -> Watch {
        let (guard, known) = (self.clone(), known.clone());
        Watch {
            changes: WatchStream::from_changes(self.context.denial_changes()),
            refusal: Box::new(move || match side {
                Side::Request => guard.why_denied(&known),
                Side::Response => guard.refusal(&known),
            }),
        }
    }
}

impl<S> Layer<S> for Guard {
    type Service = Guarded<S>;

    fn layer(&self, inner: S) -> Guarded<S> {
        Guarded { inner, guard: self.clone() }
    }
}

/// A router whose calls end when their caller is denied, and of which each has its share.
#[derive(Clone)]
pub struct Guarded<S> {
    inner: S,
    guard: Guard,
}

type CallFuture<E> = Pin<Box<dyn Future<Output = Result<Response<Body>, E>> + Send>>;

impl<S> Service<Request<Body>> for Guarded<S>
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
        let known = self.guard.caller(&request);
        let path = request.uri().path();
        let mut place = None;
        if let Some(shares) = self.guard.shares.as_ref().filter(|_| !is_probe(path)) {
            place = shares.take(known.as_ref().map(|known| &*known.caller));
            if place.is_none() {
                let answer = status::overloaded().into_http();
                return Box::pin(std::future::ready(Ok(answer)));
            }
        }
        let Some(known) = known else {
            let response = self.inner.call(request);
            return Box::pin(async move {
                let response = response.await;
                drop(place);
                response
            });
        };
        // Before the list is asked, so that no change comes between.
        let asked = self.guard.watch(&known, Side::Request);
        let answered = self.guard.watch(&known, Side::Response);
        let looks_itself = GATED.iter().any(|gated| path.starts_with(gated))
            && !place.as_ref().is_some_and(Place::is_many);
        if !looks_itself && let Some(status) = self.guard.refusal(&known) {
            return Box::pin(std::future::ready(Ok(status.into_http())));
        }
        let request = request.map(|body| Body::new(Watched::new(body, asked, Side::Request)));
        let response = self.inner.call(request);
        Box::pin(async move {
            let response = response.await?;
            drop(place);
            Ok(response.map(|body| Body::new(Watched::new(body, answered, Side::Response))))
        })
    }
}

/// Tells when the deny-list has come to name a caller.
struct Watch {
    changes: WatchStream<(u64, u64)>,
    refusal: Box<dyn Fn() -> Option<Status> + Send>,
}

impl Watch {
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

/// A body that ends when its caller is denied.
struct Watched {
    /// Gone once it was cut off, and with it whatever made it.
    inner: Option<Body>,
    watch: Watch,
    side: Side,
}

impl Watched {
    const fn new(body: Body, watch: Watch, side: Side) -> Self {
        Self { inner: Some(body), watch, side }
    }
}

impl HttpBody for Watched {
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
        // What has come to its end in this very moment may say how.
        if let Poll::Ready(Some(Ok(frame))) = &frame
            && frame.is_trailers()
        {
            return Poll::Ready(Some(Ok(Frame::trailers(
                frame.trailers_ref().cloned().unwrap_or_default(),
            ))));
        }
        self.inner = None;
        Poll::Ready(Some(match self.side {
            Side::Request => Err(status),
            Side::Response => {
                let mut trailers = HeaderMap::new();
                status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
            }
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that can't go on has failed")]
mod tests {
    use std::net::SocketAddr;

    use holdfast_core::crypto::testing::{Made, Order, TestCa, days_from_now, operator};

    use super::*;
    use crate::service::tests::harness::Bench;

    #[tokio::test]
    async fn an_open_call_outlasts_its_certificate_but_not_the_ca_behind_it() {
        let (bench, operators) = (Bench::ready().await, TestCa::new("operator"));
        let (node, agent) = (bench.ca.authority(), TestCa::new("agent").authority());
        let authorities = Authorities::new(node, agent, operators.authority()).unwrap();
        let guard = Guard::new(Arc::clone(&bench.context), Arc::new(authorities));
        let refused = |made: &Made| {
            let address = SocketAddr::from(([127, 0, 0, 1], 1));
            let peer = PeerCertificates::new(vec![made.certificate.to_vec()], address);
            // As it was known when the call began.
            let caller = Arc::new(Caller::proven(operator("alice"), days_from_now(1), ""));
            guard.refusal(&Identified { caller, peer: Some(peer) }).map(|status| status.code())
        };
        let order = || Order::actor(&operator("alice"));
        assert_eq!(refused(&operators.make(&order().expired())), None);
        let other = TestCa::new("other").make(&order());
        assert_eq!(refused(&other), Some(tonic::Code::Unauthenticated));
    }
}
