//! Middleware around every call: request id, tracing span, a limit on concurrent requests, a
//! timeout for receiving the request, and metrics.
//!
//! It does not decode messages or identify callers, and it never logs a payload.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use holdfast_core::domain::limits;
use http::{HeaderValue, Request, Response};
use http_body_util::BodyExt as _;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use tokio::sync::{Semaphore, oneshot};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::{Layer, Service};
use tracing::Instrument as _;
use tracing::field::Empty;

use crate::grpc::status;

/// Header that carries a request's id for logging. A client may set it, and it is echoed in the
/// response.
const REQUEST_ID: &str = "x-request-id";

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct MethodLabels {
    method: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CallLabels {
    method: String,
    code: &'static str,
}

/// Prometheus metrics of gRPC calls: counts and durations by method, calls in flight, and calls
/// refused for overload.
#[derive(Debug, Clone)]
pub struct RpcMetrics {
    methods: Arc<BTreeSet<String>>,
    calls: Family<CallLabels, Counter>,
    durations: Family<MethodLabels, Histogram>,
    in_flight: Gauge,
    pub(crate) shed: Counter,
}

fn histogram() -> Histogram {
    // 0.25 ms to 8 s covers everything from a local read to a proposal that times out with an
    // unknown outcome.
    Histogram::new(prometheus_client::metrics::histogram::exponential_buckets(0.000_25, 2.0, 16))
}

impl RpcMetrics {
    /// Creates the metrics for `methods`, each given as `package.Service/Method`. Any other path is
    /// counted as `other`, so that a caller cannot create arbitrary labels.
    pub fn new(methods: BTreeSet<String>) -> Self {
        Self {
            methods: Arc::new(methods),
            calls: Family::default(),
            durations: Family::new_with_constructor(histogram as fn() -> Histogram),
            in_flight: Gauge::default(),
            shed: Counter::default(),
        }
    }

    /// Registers the gRPC call metrics in `registry`.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("rpc", "Calls by method and status code", self.calls.clone());
        registry.register(
            "rpc_duration_seconds",
            "Time until the response began, by method",
            self.durations.clone(),
        );
        registry.register("rpc_in_flight", "Calls being served", self.in_flight.clone());
        registry.register("rpc_shed", "Calls refused for overload", self.shed.clone());
    }

    fn method(&self, path: &str) -> String {
        let name = path.strip_prefix('/').unwrap_or(path);
        if self.methods.contains(name) { name.to_owned() } else { "other".to_owned() }
    }

    fn record_call(&self, method: String, code: Code, duration: Duration) {
        let labels = CallLabels { method: method.clone(), code: code_name(code) };
        self.calls.get_or_create(&labels).inc();
        self.durations.get_or_create(&MethodLabels { method }).observe(duration.as_secs_f64());
    }
}

/// Returns the canonical gRPC name of a status code.
pub(in crate::grpc) fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

/// Tower layer that adds request ids, tracing, metrics and a total concurrency limit to a router by
/// wrapping it in [`Observed`].
#[derive(Debug, Clone)]
pub struct ObserveLayer {
    metrics: RpcMetrics,
    slots: Arc<Semaphore>,
}

impl ObserveLayer {
    /// Creates a layer that allows at most `max_requests` concurrent calls across all connections.
    pub fn new(metrics: RpcMetrics, max_requests: usize) -> Self {
        let slots = Arc::new(Semaphore::new(max_requests.min(Semaphore::MAX_PERMITS)));
        Self { metrics, slots }
    }
}

impl<S> Layer<S> for ObserveLayer {
    type Service = Observed<S>;

    fn layer(&self, inner: S) -> Observed<S> {
        Observed { inner, observe: self.clone() }
    }
}

/// Middleware that instruments calls and limits their concurrency.
#[derive(Debug, Clone)]
pub struct Observed<S> {
    inner: S,
    observe: ObserveLayer,
}

type CallFuture<E> = Pin<Box<dyn Future<Output = Result<Response<Body>, E>> + Send>>;

impl<S> Service<Request<Body>> for Observed<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = CallFuture<S::Error>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let start_time = Instant::now();
        let metrics = self.observe.metrics.clone();
        let method = metrics.method(request.uri().path());
        let id = request_id(&request);
        request.headers_mut().insert(REQUEST_ID, id.clone());

        let slot = if is_health_check(request.uri().path()) {
            None
        } else if let Ok(slot) = Arc::clone(&self.observe.slots).try_acquire_owned() {
            Some(slot)
        } else {
            metrics.shed.inc();
            metrics.record_call(method, Code::ResourceExhausted, start_time.elapsed());
            let response = with_id(status::overloaded().into_http(), id);
            return Box::pin(std::future::ready(Ok(response)));
        };

        let span = tracing::info_span!(
            "rpc",
            request_id = id.to_str().unwrap_or_default(),
            method = %method,
            caller = Empty,
            action = Empty,
        );

        metrics.in_flight.inc();
        let guard = InFlight(metrics.in_flight.clone());
        let (request, arrived) = track_body_arrival(request);
        let response = self.inner.call(request);

        let call = async move {
            let response = tokio::select! {
                biased;
                response = response => response?,
                () = request_timeout(arrived) => status::incomplete().into_http(),
            };
            drop((slot, guard));

            let status = Status::from_header_map(response.headers());
            let code = status.as_ref().map_or(Code::Ok, Status::code);
            if status.is_some_and(|status| status::is_overloaded(&status)) {
                metrics.shed.inc();
            }

            tracing::debug!(
                outcome = code_name(code),
                took_us = u64::try_from(start_time.elapsed().as_micros()).unwrap_or(u64::MAX),
                "call done"
            );
            metrics.record_call(method, code, start_time.elapsed());

            Ok(with_id(response, id))
        };

        Box::pin(call.instrument(span))
    }
}

/// Returns true if `path` is a gRPC health check. Health checks must be answered under any load,
/// because they are what directs clients to other servers.
pub(super) fn is_health_check(path: &str) -> bool {
    path.starts_with("/grpc.health.")
}

/// Returns the request together with a receiver that closes when the request body is dropped, which
/// happens once it has been read to its end.
fn track_body_arrival(request: Request<Body>) -> (Request<Body>, oneshot::Receiver<Infallible>) {
    let (waiting, arrived) = oneshot::channel();
    let request = request.map(|body| {
        Body::new(body.map_frame(move |frame| {
            // The closure owns the sender, so the channel closes when the body is dropped.
            let _until_it_is_read = &waiting;
            frame
        }))
    });
    (request, arrived)
}

/// Completes only if the request message does not arrive within the time limit. A client that
/// starts a call and then sends nothing would otherwise hold a slot indefinitely.
async fn request_timeout(arrived: oneshot::Receiver<Infallible>) {
    if tokio::time::timeout(limits::REQUEST_BODY_TIMEOUT, arrived).await.is_ok() {
        std::future::pending::<()>().await;
    }
}

/// Guard that decrements the gauge of calls in flight when a call is answered or cancelled.
struct InFlight(Gauge);

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// Returns the client's request id if it is short and contains only safe characters, and otherwise
/// generates one.
fn request_id(request: &Request<Body>) -> HeaderValue {
    if let Some(id) = request.headers().get(REQUEST_ID)
        && is_plain_id(id)
    {
        return id.clone();
    }

    HeaderValue::from_str(&holdfast_core::runtime::random_uuid().to_string())
        .unwrap_or(HeaderValue::from_static("none"))
}

/// Returns true if a client's request id is short and contains only safe characters.
fn is_plain_id(id: &HeaderValue) -> bool {
    (1..=64).contains(&id.len())
        && id.as_bytes().iter().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(b))
}

fn with_id(mut response: Response<Body>, mut id: HeaderValue) -> Response<Body> {
    // Mark the id as sensitive to keep it out of the HPACK table. An id never repeats, so it would
    // only evict headers that do repeat.
    id.set_sensitive(true);
    response.headers_mut().insert(REQUEST_ID, id);
    response
}
