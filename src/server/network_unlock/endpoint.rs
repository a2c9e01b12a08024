//! Accepts the connections of the port for network unlock, and answers one request on each.
//!
//! A request is *held* if the local state knows its binding and permits its address. Held requests
//! have their own slots and rate, which a caller without a bound disk cannot use up. Every other
//! connection can be evicted by a new connection. Whether a request is held affects only these
//! limits, never the answer.
//!
//! A caller's mistakes are counted but not logged, because anyone could otherwise fill the log.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::response::{IntoResponse as _, Response};
use holdfast_core::crypto::tang::{self, ExchangeRequest, Point, TangError};
use holdfast_core::domain::{BindingId, NetworkUnlockScope};
use holdfast_core::slots::{Slots, origin};
use holdfast_core::tls::{EvictableSlots, Eviction, Lease};
use holdfast_service::{Context, NetworkUnlockService, Sealing, ServiceError};
use holdfast_state::Rejection;
use http::header::CONTENT_TYPE;
use http::{Method, Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::limits::{Rate, Throttle, UnlockLimits};

/// Maximum size of a request's head, in bytes. Hyper permits no lower limit.
const MAX_HEAD_BYTES: usize = 8192;
/// Delay after a failed accept, so that the loop neither spins nor fills the log.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// All addresses outside the permitted networks share a smaller connection limit: the normal limit
/// divided by this number.
const OUTSIDE_DIVISOR: usize = 16;
/// Maximum number of held requests for one binding. A URL is visible in the network, and replaying
/// it must not use up the slots of other machines.
const MAX_HELD_PER_BINDING: usize = 8;
/// The connections that are accepted per second, and in a burst.
const ACCEPT_RATE: Rate = Rate { per_second: 4000, burst: 4096 };
/// The held requests that are decided per second, and in a burst.
const HELD_RATE: Rate = Rate { per_second: 500, burst: 4096 };
/// The other well-formed requests that are decided per second, and in a burst.
const OTHER_RATE: Rate = Rate { per_second: 100, burst: 100 };

holdfast_core::named_enum! {
    /// How a request has ended, as the label `result` of the metric.
    enum UnlockResult {
        Answered = "answered",
        Refused = "refused",
        /// The request was invalid, too large or too slow.
        Malformed = "malformed",
        /// The path or the binding does not exist.
        Unknown = "unknown",
        /// No decision was possible in time.
        Unavailable = "unavailable",
        /// A limit on connections was reached.
        Overloaded = "overloaded",
        /// The connection came from an address in `client_proxies`.
        Proxy = "proxy",
        /// The caller disconnected, as clevis does once another server has answered.
        Abandoned = "abandoned",
    }
}

/// The state that the connections of the port share.
pub(crate) struct UnlockEndpoint {
    pub(super) context: Arc<Context>,
    pub(super) service: NetworkUnlockService,
    /// The settings as this server has last applied them.
    pub(crate) scope: Mutex<NetworkUnlockScope>,
    pub(crate) results: Family<[(&'static str, &'static str); 1], Counter>,
    pub(crate) held: Gauge,
    proxies: Vec<IpAddr>,
    limits: UnlockLimits,
    held_slots: Slots<IpAddr>,
    binding_slots: Slots<BindingId>,
    held_rate: Throttle,
    other_rate: Throttle,
}

/// The other end of a connection. No header can change its address.
struct Caller {
    remote: SocketAddr,
    is_inside: bool,
    /// The connection's evictable slot. It is released once the request is held.
    lease: Mutex<Option<Lease>>,
}

/// Decreases a gauge when it is dropped.
struct Decrement<'a>(&'a Gauge);

impl Drop for Decrement<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl UnlockEndpoint {
    pub(crate) fn new(
        context: Arc<Context>,
        sealing: Arc<Sealing>,
        scope: NetworkUnlockScope,
        proxies: Vec<IpAddr>,
        limits: UnlockLimits,
    ) -> Self {
        let endpoint = Self {
            service: NetworkUnlockService::new(Arc::clone(&context), sealing),
            context,
            scope: Mutex::new(scope),
            results: Family::default(),
            held: Gauge::default(),
            proxies,
            limits,
            held_slots: Slots::new(limits.connections, per_address(limits.connections)),
            binding_slots: Slots::new(usize::MAX, MAX_HELD_PER_BINDING),
            held_rate: Throttle::new(HELD_RATE),
            other_rate: Throttle::new(OTHER_RATE),
        };

        // Create every series with the value zero, so that monitoring sees its first increase.
        for result in UnlockResult::ALL {
            endpoint.counter(result).inc_by(0);
        }

        endpoint
    }

    fn counter(&self, result: UnlockResult) -> Counter {
        self.results.get_or_create(&[("result", result.as_str())]).clone()
    }

    /// Accepts connections until the future is dropped. Their tasks end with the runtime.
    pub(crate) async fn serve(self: Arc<Self>, listener: TcpListener) {
        let rate = Throttle::new(ACCEPT_RATE);
        let max_connections = self.limits.connections;
        let max_outside = max_connections.div_ceil(OUTSIDE_DIVISOR);
        let inside = EvictableSlots::new(max_connections, per_address(max_connections));
        let outside = EvictableSlots::new(max_outside, per_address(max_outside));

        loop {
            rate.wait().await;
            let (stream, remote) = match listener.accept().await {
                Ok((stream, from)) => {
                    (stream, SocketAddr::new(from.ip().to_canonical(), from.port()))
                }
                Err(error) => {
                    tracing::warn!(
                        %error,
                        event = "network_unlock.accept_failed",
                        "accepting a connection on the port for network unlock failed"
                    );
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };

            // Refuse proxies: a proxy's own address may be in the permitted networks although its
            // callers are not.
            if self.proxies.contains(&remote.ip()) {
                self.counter(UnlockResult::Proxy).inc();
                continue;
            }

            let is_inside = self.scope.lock().admits(remote.ip());
            let slots = if is_inside { &inside } else { &outside };
            let is_proxy = false;
            let Ok((lease, eviction)) = slots.take(origin(remote), is_proxy) else {
                self.counter(UnlockResult::Overloaded).inc();
                continue;
            };

            let caller = Caller { remote, is_inside, lease: Mutex::new(Some(lease)) };
            tokio::spawn(Arc::clone(&self).serve_connection(stream, caller, eviction));

            // Yield, so that an evicted connection closes its socket before the next connection is
            // accepted.
            tokio::task::yield_now().await;
        }
    }

    /// Serves one request. If the caller disconnects, Hyper cancels the work on the request.
    async fn serve_connection(
        self: Arc<Self>,
        stream: TcpStream,
        caller: Caller,
        eviction: Eviction,
    ) {
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(self.limits.step_timeout)
            .max_buf_size(MAX_HEAD_BYTES)
            .keep_alive(false)
            .serve_connection(
                TokioIo::new(stream),
                service_fn(|request| self.respond(request, &caller)),
            );

        let result = tokio::select! {
            Ok(()) = eviction => UnlockResult::Overloaded,
            served = connection => match served {
                Ok(()) => return,
                Err(error) if error.is_parse() || error.is_timeout() => UnlockResult::Malformed,
                Err(_) => UnlockResult::Abandoned,
            },
        };
        self.counter(result).inc();
    }

    /// Returns the response. An error has no body, because the caller must not learn the reason.
    async fn respond(
        &self,
        request: Request<Incoming>,
        caller: &Caller,
    ) -> Result<Response, Infallible> {
        let answer = match self.read_request(request).await {
            Ok(exchange) => self.decide(&exchange, caller).await,
            Err(failure) => Err(failure),
        };
        self.counter(answer.err().unwrap_or(UnlockResult::Answered)).inc();

        Ok(match answer {
            Ok(point) => ([(CONTENT_TYPE, tang::CONTENT_TYPE)], point.to_jwk()).into_response(),
            Err(UnlockResult::Refused) => StatusCode::FORBIDDEN.into_response(),
            Err(UnlockResult::Malformed) => StatusCode::BAD_REQUEST.into_response(),
            Err(UnlockResult::Unknown) => StatusCode::NOT_FOUND.into_response(),
            Err(_) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
        })
    }

    async fn read_request(
        &self,
        request: Request<Incoming>,
    ) -> Result<ExchangeRequest, UnlockResult> {
        let (head, body) = request.into_parts();
        let body = to_bytes(Body::new(body), tang::MAX_REQUEST_BYTES);
        let Ok(Ok(body)) = timeout(self.limits.step_timeout, body).await else {
            return Err(UnlockResult::Malformed);
        };

        match ExchangeRequest::parse(head.uri.path(), &body) {
            Ok(request) if head.method == Method::POST => Ok(request),
            Err(TangError::Path) => Err(UnlockResult::Unknown),
            Ok(_) | Err(TangError::Jwk | TangError::OffCurve) => Err(UnlockResult::Malformed),
        }
    }

    async fn decide(
        &self,
        request: &ExchangeRequest,
        caller: &Caller,
    ) -> Result<Point, UnlockResult> {
        let is_known =
            self.service.knows(request).map_err(|error| self.classify_and_report(&error))?;

        // A request that gets a slot of its binding is held. If the binding has no free slot, the
        // request is treated like one that is not held.
        let binding_slot = if is_known && caller.is_inside {
            self.binding_slots.take(request.binding).ok()
        } else {
            None
        };
        let (rate, limit, _held) = if binding_slot.is_some() {
            let slot = self
                .held_slots
                .take(origin(caller.remote))
                .map_err(|_| UnlockResult::Overloaded)?;

            // Release the evictable slot, so that no new connection can evict a held request.
            *caller.lease.lock() = None;
            self.held.inc();
            (&self.held_rate, self.limits.hold_timeout, Some((Decrement(&self.held), slot)))
        } else {
            (&self.other_rate, self.limits.step_timeout, None)
        };

        let answer = async {
            rate.wait().await;
            // The future is boxed so that an idle connection does not pay for its size.
            Box::pin(self.service.answer(request, caller.remote.ip())).await
        };
        timeout(limit, answer)
            .await
            .map_err(|_| UnlockResult::Unavailable)?
            .map_err(|error| self.classify_and_report(&error))
    }

    /// Classifies an error. A fault of this server is logged and reported like that of an RPC.
    fn classify_and_report(&self, error: &ServiceError) -> UnlockResult {
        match error {
            ServiceError::Rejected(Rejection::UnknownBinding) => UnlockResult::Unknown,
            ServiceError::Rejected(_) => UnlockResult::Refused,
            _ => {
                crate::grpc::report_error(&self.context, error);
                UnlockResult::Unavailable
            }
        }
    }
}

/// Returns how many of `total` slots one address may use. The share is large, because a whole site
/// may be behind one NAT address.
const fn per_address(total: usize) -> usize {
    total.div_ceil(2)
}
