//! The monitoring port: `/metrics`, `/livez` and `/readyz` over plain HTTP/1, for use on an
//! internal network. It is read-only and exposes no secrets or personal data.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use super::readiness::Readiness;

/// Maximum number of concurrent connections to the monitoring port. A monitoring system needs only
/// a few.
const MAX_CONNECTIONS: usize = 64;
/// Timeout for reading a request's headers on the monitoring port.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after the monitoring port fails to accept a connection, so that the accept loop does not
/// spin.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
const OPENMETRICS: HeaderValue =
    HeaderValue::from_static("application/openmetrics-text; version=1.0.0; charset=utf-8");
const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

/// The data sources of the monitoring endpoints.
pub(super) struct MonitoringEndpoints {
    pub(super) registry: Registry,
    pub(super) readiness: Readiness,
}

/// Serves the monitoring endpoints until the future is dropped.
pub(super) async fn serve(listener: TcpListener, pages: MonitoringEndpoints) {
    let pages = Arc::new(pages);
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));

    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(
                    %error,
                    event = "monitoring.accept_failed",
                    "accepting a connection on the HTTP port failed"
                );
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };

        // If all slots are taken, close the connection by dropping it.
        let Ok(slot) = Arc::clone(&slots).try_acquire_owned() else { continue };
        let pages = Arc::clone(&pages);
        tokio::spawn(async move {
            let answer = service_fn(|request| {
                let response = pages.handle(&request);
                async move { Ok::<_, Infallible>(response) }
            });

            let outcome = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEADER_TIMEOUT)
                .serve_connection(TokioIo::new(stream), answer)
                .await;
            if let Err(error) = outcome {
                tracing::debug!(%error, "a connection on the HTTP port ended early");
            }

            drop(slot);
        });
    }
}

impl MonitoringEndpoints {
    fn handle(&self, request: &Request<Incoming>) -> Response<Full<Bytes>> {
        if request.method() != Method::GET && request.method() != Method::HEAD {
            return build_response(StatusCode::METHOD_NOT_ALLOWED, TEXT, "only GET\n".to_owned());
        }

        match request.uri().path() {
            "/livez" => build_response(StatusCode::OK, TEXT, "ok\n".to_owned()),
            "/readyz" => self.respond_with_readiness(),
            "/metrics" => self.respond_with_metrics(),
            _ => {
                build_response(StatusCode::NOT_FOUND, TEXT, "/metrics /livez /readyz\n".to_owned())
            }
        }
    }

    fn respond_with_readiness(&self) -> Response<Full<Bytes>> {
        let (status, mut text) = match self.readiness.check() {
            Ok(()) => (StatusCode::OK, "ready\n".to_owned()),
            Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
        };

        for note in self.readiness.notes() {
            text.push_str(&note);
            text.push('\n');
        }
        build_response(status, TEXT, text)
    }

    fn respond_with_metrics(&self) -> Response<Full<Bytes>> {
        let mut text = String::new();
        match prometheus_client::encoding::text::encode(&mut text, &self.registry) {
            Ok(()) => build_response(StatusCode::OK, OPENMETRICS, text),
            Err(error) => {
                tracing::error!(
                    %error,
                    event = "monitoring.metrics_encoding_failed",
                    "the metrics can't be written"
                );
                build_response(StatusCode::INTERNAL_SERVER_ERROR, TEXT, "no metrics\n".to_owned())
            }
        }
    }
}

fn build_response(
    status: StatusCode,
    content_type: HeaderValue,
    text: String,
) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(text)));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}
