//! Tests of a server's health status and behaviour during shutdown.

use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;
use tonic_health::pb::HealthCheckResponse;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::{ServerReflectionRequest, ServerReflectionResponse};

use super::*;

/// A bidirectional streaming call that stays open until the client drops it.
struct OpenStream {
    questions: mpsc::UnboundedSender<ServerReflectionRequest>,
    answers: Streaming<ServerReflectionResponse>,
}

impl OpenStream {
    async fn begin(channel: Channel) -> Self {
        let (questions, requests) = mpsc::unbounded_channel();
        let mut client = ServerReflectionClient::new(channel);
        let answers = client.server_reflection_info(UnboundedReceiverStream::new(requests)).await;
        Self { questions, answers: answers.unwrap().into_inner() }
    }

    async fn ask(&mut self) {
        let question = MessageRequest::ListServices(String::new());
        let question =
            ServerReflectionRequest { host: String::new(), message_request: Some(question) };
        self.questions.send(question).unwrap();
        self.answers.message().await.unwrap().expect("an answer");
    }
}

/// Returns the next status from a health watch stream, or `None` once the stream ends.
async fn next_status(watched: &mut Streaming<HealthCheckResponse>) -> Option<ServingStatus> {
    let next_status =
        tokio::time::timeout(WAIT_TIMEOUT, watched.message()).await.expect("there are news");
    next_status.unwrap().map(|health| health.status())
}

#[tokio::test]
async fn shutdown_reports_not_ready_and_waits_for_calls_but_not_health_watches() {
    let bench = Bench::ready().await;
    let mut config = config(&bench, 100);
    // Longer than this test's timeout, so the server stops in time only if the calls end.
    config.limits.drain_ms = 600_000;
    let running = TestServer::start_with(bench, config).await;

    let channel = running.agent().await;
    let mut client = HealthClient::new(channel.clone());
    health(&mut client, "holdfast.v1.EscrowService", ServingStatus::Serving).await;

    let mut watched = Vec::new();
    for service in ["", "holdfast.v1.EscrowService"] {
        let request = HealthCheckRequest { service: service.to_owned() };
        let mut stream = client.watch(request).await.unwrap().into_inner();
        assert_eq!(next_status(&mut stream).await, Some(ServingStatus::Serving));
        watched.push(stream);
    }

    let mut under_way = OpenStream::begin(channel).await;
    under_way.ask().await;

    let TestServer { bench: _bench, http, stop, ended, .. } = running;
    assert_eq!(get(http, "/readyz").await.0, 200);
    stop.send(()).unwrap();
    for stream in &mut watched {
        assert_eq!(next_status(stream).await, Some(ServingStatus::NotServing));
        assert_eq!(next_status(stream).await, None, "it is let go");
    }

    let (code, body) = get(http, "/readyz").await;
    assert_eq!(code, 503, "{body}");
    assert!(body.starts_with("stopping"), "{body}");
    assert_eq!(get(http, "/livez").await.0, 200, "it must not be killed while it finishes");

    under_way.ask().await;
    assert!(!ended.is_finished());

    drop(under_way);
    let outcome =
        tokio::time::timeout(WAIT_TIMEOUT, ended).await.expect("it waits for nobody else");
    assert_eq!(outcome.unwrap(), Outcome::Stopped);
}
