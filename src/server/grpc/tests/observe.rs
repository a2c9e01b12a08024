//! What is done around every call, whatever it is.

use std::convert::Infallible;

use holdfast_core::domain::limits::REQUEST_TIME;
use http::{Request, Response};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Bytes, Frame};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::{Layer as _, ServiceExt as _, service_fn};

use crate::grpc::{Observe, RpcMetrics};

/// Reads the message, and then takes its time.
async fn slow(request: Request<Body>) -> Result<Response<Body>, Infallible> {
    request.into_body().collect().await.unwrap();
    tokio::time::sleep(REQUEST_TIME * 2).await;
    Ok(Response::new(Body::empty()))
}

async fn answer(body: Body) -> Response<Body> {
    let observed = Observe::new(RpcMetrics::new(Default::default()), 1).layer(service_fn(slow));
    observed.oneshot(Request::new(body)).await.unwrap()
}

async fn call(body: Body) -> Code {
    Status::from_header_map(answer(body).await.headers()).map_or(Code::Ok, |status| status.code())
}

/// HTTP/2 puts no value that is called sensitive into its table of headers.
#[tokio::test(start_paused = true)]
async fn the_id_of_a_request_pushes_no_other_header_out_of_the_table() {
    assert!(answer(Body::empty()).await.headers()["x-request-id"].is_sensitive());
}

#[tokio::test(start_paused = true)]
async fn a_request_that_does_not_arrive_is_answered_in_time_and_one_that_did_may_take_longer() {
    let never = futures::stream::pending::<Result<Frame<Bytes>, Status>>();
    let began = tokio::time::Instant::now();
    assert_eq!(call(Body::new(StreamBody::new(never))).await, Code::Unavailable);
    assert_eq!(began.elapsed(), REQUEST_TIME);
    assert_eq!(call(Body::empty()).await, Code::Ok);
}
