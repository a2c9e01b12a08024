//! Tests of the middleware that wraps every call.

use std::convert::Infallible;

use holdfast_core::domain::limits::REQUEST_BODY_TIMEOUT;
use http::{Request, Response};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Bytes, Frame};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::{Layer as _, ServiceExt as _, service_fn};

use crate::grpc::{ObserveLayer, RpcMetrics};

/// A handler that reads the request and then responds slowly.
async fn slow(request: Request<Body>) -> Result<Response<Body>, Infallible> {
    request.into_body().collect().await.unwrap();
    tokio::time::sleep(REQUEST_BODY_TIMEOUT * 2).await;
    Ok(Response::new(Body::empty()))
}

async fn answer(body: Body) -> Response<Body> {
    let observed =
        ObserveLayer::new(RpcMetrics::new(Default::default()), 1).layer(service_fn(slow));
    observed.oneshot(Request::new(body)).await.unwrap()
}

async fn call(body: Body) -> Code {
    Status::from_header_map(answer(body).await.headers()).map_or(Code::Ok, |status| status.code())
}

/// HTTP/2 never adds a value that is marked as sensitive to its HPACK table.
#[tokio::test(start_paused = true)]
async fn request_id_header_is_kept_out_of_the_hpack_table() {
    assert!(answer(Body::empty()).await.headers()["x-request-id"].is_sensitive());
}

#[tokio::test(start_paused = true)]
async fn incomplete_request_times_out_but_a_complete_one_may_take_longer() {
    let never = futures::stream::pending::<Result<Frame<Bytes>, Status>>();
    let began = tokio::time::Instant::now();

    assert_eq!(call(Body::new(StreamBody::new(never))).await, Code::Unavailable);
    assert_eq!(began.elapsed(), REQUEST_BODY_TIMEOUT);

    assert_eq!(call(Body::empty()).await, Code::Ok);
}
