//! Middleware that refuses clients of 0.1.0, except for the calls of its enrolled agents.
//!
//! Protobuf ignores a removed field, so another request of such a client could be carried out with
//! a meaning that its sender did not intend. The check protects against mistakes, and grants nothing.

use std::task::{Context, Poll};

use futures::future::{Either, Ready, ready};
use holdfast_core::compatibility::API_PRODUCT;
use holdfast_proto::{Rpc as _, v1};
use http::header::USER_AGENT;
use http::{Request, Response};
use tonic::body::Body;
use tower::Service;

use super::device_proxy::is_device_call;
use crate::grpc::status;

/// A service that passes only the calls of a supported API version to the service that it wraps.
#[derive(Clone)]
pub struct ApiVersionCheck<S>(pub S);

impl<S> Service<Request<Body>> for ApiVersionCheck<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if is_supported(&request) {
            Either::Left(self.0.call(request))
        } else {
            Either::Right(ready(Ok(status::client_too_old().into_http())))
        }
    }
}

fn is_supported(request: &Request<Body>) -> bool {
    let user_agent = request.headers().get(USER_AGENT).and_then(|value| value.to_str().ok());
    let path = request.uri().path();
    user_agent.is_some_and(|products| products.split(' ').any(|one| one == API_PRODUCT))
        || !path.starts_with("/holdfast.v1.")
        || is_device_call(path)
        || path == v1::RenewExpiredCertificateRequest::PATH
}
