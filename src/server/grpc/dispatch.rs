//! Serves a table of RPC handlers. The transport, the limits on message sizes and on the work of a
//! device, and the conversion of errors exist once for all RPCs. A handler only decodes its request
//! and returns its responses.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use holdfast_auth::Caller;
use holdfast_client::rpc::{ErasedCodec, OutgoingMessage};
use holdfast_core::domain::Actor;
use holdfast_core::domain::limits::MAX_MESSAGE_BYTES;
use holdfast_proto::{StreamingRpc, UnaryRpc};
use holdfast_service::{Context, ServiceError};
use tonic::server::{Grpc, ServerStreamingService};
use tonic::service::Routes;
use tonic::{Extensions, Request, Response, Status};
use tracing::Instrument as _;

use super::status;

/// The responses of an RPC. An error ends the stream.
pub(super) type Responses<M = OutgoingMessage> = BoxStream<'static, Result<M, ServiceError>>;

/// A call in progress, up to the start of its responses.
type CallFuture<'a> = BoxFuture<'a, Result<Responses, CallError>>;

/// The state that the handlers of one table share.
pub(super) trait HandlerState: Send + Sync + 'static {
    /// Returns the caller of a request, or `None` if the request is not authenticated.
    fn authenticated_caller(&self, extensions: &Extensions) -> Option<Arc<Caller>>;
}

/// The implementation of one RPC on the shared state `S`.
pub(super) struct Handler<S> {
    pub(super) path: &'static str,
    pub(super) handle: fn(&S, Request<Bytes>) -> CallFuture<'_>,
}

/// The failure of a call before its first response.
pub(super) enum CallError {
    /// The request is not a valid protobuf message.
    Malformed(Status),
    Service(ServiceError),
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        Self::Malformed(status)
    }
}

impl From<ServiceError> for CallError {
    fn from(error: ServiceError) -> Self {
        Self::Service(error)
    }
}

/// Erases the type of a unary RPC's response. On the wire, that is a stream of one message.
pub(super) fn unary<Q: UnaryRpc>(response: Q::Response) -> Responses {
    single(OutgoingMessage::new(response))
}

fn single(message: OutgoingMessage) -> Responses {
    tokio_stream::once(Ok(message)).boxed()
}

/// Erases the type of a server-streaming RPC's responses.
pub(super) fn streaming<Q: StreamingRpc>(responses: Responses<Q::Response>) -> Responses {
    responses.map_ok(OutgoingMessage::new).boxed()
}

/// Builds a route for each handler. All other paths respond with `UNIMPLEMENTED`.
pub(super) fn routes<S: HandlerState>(
    state: S,
    context: &Arc<Context>,
    tables: &[&'static [Handler<S>]],
    max_request_bytes: usize,
) -> Routes {
    let state = Arc::new(state);
    let mut router = Routes::default().into_axum_router();

    for handler in tables.iter().copied().flatten() {
        let state = Arc::clone(&state);
        let context = Arc::clone(context);

        let service = tower::service_fn(move |request: axum::extract::Request| {
            let call = Call { handler, state: Arc::clone(&state), context: Arc::clone(&context) };
            let mut grpc = Grpc::new(ErasedCodec)
                .max_decoding_message_size(max_request_bytes)
                .max_encoding_message_size(MAX_MESSAGE_BYTES);
            async move { Ok::<_, Infallible>(grpc.server_streaming(call, request).await) }
        });
        router = router.route_service(handler.path, service);
    }

    router.into()
}

/// One call of a handler.
struct Call<S: 'static> {
    handler: &'static Handler<S>,
    state: Arc<S>,
    context: Arc<Context>,
}

/// Runs a handler. A call from a device is first throttled to the device's allowed rate of work. It
/// then runs in its own task, so that the device cannot cancel it: the call's audit records are
/// charged to the device only when the outcome is known.
async fn run_handler<S: HandlerState>(
    handler: &'static Handler<S>,
    state: Arc<S>,
    context: &Context,
    request: Request<Bytes>,
) -> Result<Responses, CallError> {
    let caller = state.authenticated_caller(request.extensions());
    let Some(&Actor::Agent(device)) = caller.as_deref().map(Caller::actor) else {
        return (handler.handle)(&state, request).await;
    };

    let address = caller.and_then(|caller| caller.address());
    context.throttle_device(device, address, request.get_ref().len()).await?;

    let call = async move { (handler.handle)(&state, request).await };
    tokio::spawn(call.in_current_span())
        .await
        .map_err(|_| ServiceError::Unexpected("the task of a device's call was aborted"))?
}

impl<S: HandlerState> ServerStreamingService<Bytes> for Call<S> {
    type Response = OutgoingMessage;
    type ResponseStream = BoxStream<'static, Result<OutgoingMessage, Status>>;
    type Future = BoxFuture<'static, Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        let handler = self.handler;
        let state = Arc::clone(&self.state);
        let context = Arc::clone(&self.context);

        Box::pin(async move {
            let outcome = run_handler(handler, state, &context, request).await;
            let to_status = move |error| status::report(&context, &error);
            match outcome {
                Ok(responses) => Ok(Response::new(responses.map_err(to_status).boxed())),
                Err(CallError::Service(error)) => Err(to_status(error)),
                Err(CallError::Malformed(status)) => Err(status),
            }
        })
    }
}
