//! Tests of per-caller concurrency limits, with callers that start calls and never send the
//! request.

use futures::FutureExt as _;
use futures::stream::pending;
use holdfast_core::domain::DeviceId;
use holdfast_core::domain::limits::MIN_CONCURRENT_CALLS;
use http_body_util::StreamBody;
use hyper::body::{Bytes, Frame};
use tonic::body::Body;
use tower::{Service as _, ServiceExt as _};

use super::*;
use holdfast_service::testing::other_device;

const ESCROW: &str = "/holdfast.v1.EscrowService/GetEscrowKey";

/// A call whose request message is never sent.
struct StalledCall(tokio::task::JoinHandle<Option<tonic::Status>>);

impl StalledCall {
    /// Starts a stalled call. Its task finishes promptly if the call is refused.
    fn begin(mut channel: Channel) -> Self {
        Self(tokio::spawn(async move {
            let message = StreamBody::new(pending::<Result<Frame<Bytes>, tonic::Status>>());
            let request = http::Request::post(ESCROW).header("content-type", "application/grpc");
            let request = request.body(Body::new(message)).unwrap();
            let answer = channel.ready().await.unwrap().call(request).await.unwrap();
            tonic::Status::from_header_map(answer.headers())
        }))
    }
}

/// Starts `number` stalled calls, and waits until all but `held` of them have been refused.
async fn begin(channel: &Channel, number: usize, held: usize) -> Vec<StalledCall> {
    let mut calls: Vec<_> = (0..number).map(|_| StalledCall::begin(channel.clone())).collect();

    let deadline = Instant::now() + WAIT_TIMEOUT;
    while calls.len() > held {
        assert!(Instant::now() < deadline, "{} calls are held, not {held}", calls.len());
        tokio::task::yield_now().await;

        let mut remaining = Vec::new();
        for mut call in calls {
            match (&mut call.0).now_or_never() {
                Some(ended) => assert_eq!(reason(&ended.unwrap().unwrap()), "OVERLOADED"),
                None => remaining.push(call),
            }
        }
        calls = remaining;
    }

    calls
}

async fn get_key(channel: Channel) -> Result<(), tonic::Status> {
    let mut escrow = EscrowServiceClient::new(channel);
    escrow.get_escrow_key(v1::GetEscrowKeyRequest {}).await.map(drop)
}

#[tokio::test]
async fn device_with_stalled_calls_does_not_starve_others_and_can_be_denied() {
    // Devices share seven slots, and one is reserved for other callers.
    let running = TestServer::start(8).await;
    let device = running.agent().await;
    let calls = begin(&device, 20, MIN_CONCURRENT_CALLS).await;
    assert_eq!(reason(&get_key(device.clone()).await.unwrap_err()), "OVERLOADED");

    let others = running.connect(&running.agents, &Actor::Agent(other_device())).await;
    get_key(others.clone()).await.unwrap();
    let more = begin(&others, 20, 3).await;

    let (_, metrics) = running.get("/metrics").await;
    assert!(metrics.contains("holdfast_rpc_in_flight 7\n"), "{metrics}");
    // Of twenty calls each, all but four and all but three were shed, plus one more call.
    assert!(metrics.contains("holdfast_rpc_shed_total 34\n"), "{metrics}");

    let third =
        running.connect(&running.agents, &Actor::Agent(DeviceId::from_bytes([7; 16]))).await;
    assert_eq!(reason(&get_key(third).await.unwrap_err()), "OVERLOADED", "devices have no more");

    let mut admin = AdminServiceClient::new(running.alice().await);
    let register = v1::RegisterDeviceRequest {
        request_id: uuid::Uuid::new_v4().to_string(),
        device_id: DEVICE.to_string(),
        ..Default::default()
    };
    admin.register_device(register).await.unwrap();

    let deny = v1::DenyCertificateRequest {
        request_id: uuid::Uuid::new_v4().to_string(),
        subject: Actor::Agent(DEVICE).to_string(),
        reason: "stolen".to_owned(),
    };
    admin.deny_certificate(deny).await.unwrap();

    for call in calls {
        assert_eq!(reason(&call.0.await.unwrap().unwrap()), "CERTIFICATE_DENIED");
    }

    for call in more {
        call.0.abort();
    }
}
