//! Tests that the calls of a device pass the limit on its work, and outlive their cancellation.

use futures::FutureExt as _;
use holdfast_proto::v1::compliance_service_client::ComplianceServiceClient;
use tokio::sync::{mpsc, oneshot};

use super::*;

#[tokio::test]
async fn invalid_request_is_charged_to_a_device_but_not_to_a_user() {
    let running = TestServer::start(100).await;
    let large = v1::CheckInRequest { device_id: "x".repeat(1_000_000), digest: 0 };
    let call_after_large_request = async |channel: Channel| {
        ComplianceServiceClient::new(channel.clone()).check_in(large.clone()).await.unwrap_err();
        ComplianceServiceClient::new(channel).check_in(large.clone()).await.unwrap_err()
    };

    let of_device = call_after_large_request(running.agent().await).await;
    assert_eq!(reason(&of_device), "TOO_MANY_RECORDS");

    let of_user = call_after_large_request(running.alice().await).await;
    assert_eq!(of_user.code(), tonic::Code::InvalidArgument);
}

#[tokio::test]
async fn cancelled_report_still_waits_for_its_outcome() {
    let running = TestServer::start(100).await;
    let (sender, mut held_outcomes) = mpsc::channel(1);
    *running.bench.staged().tamper.lock() = Some(Arc::new(move |applied| {
        let (release, released) = oneshot::channel::<()>();
        if matches!(applied.outcome, Ok(holdfast_state::Accepted::Reported { .. })) {
            sender.try_send(release).unwrap();
        }
        released.map(|_| applied).boxed()
    }));

    let channel = running.agent().await;
    let mut compliance = ComplianceServiceClient::new(channel.clone());
    let report = v1::ReportComplianceRequest {
        request_id: holdfast_core::runtime::random_uuid().to_string(),
        device_id: DEVICE.to_string(),
        ..Default::default()
    };
    let release = tokio::select! {
        response = compliance.report_compliance(report) => panic!("{response:?}"),
        release = held_outcomes.recv() => release.unwrap(),
    };

    // The cancellation precedes this call on the connection.
    EscrowServiceClient::new(channel).get_escrow_key(v1::GetEscrowKeyRequest {}).await.unwrap();
    assert!(!release.is_closed());
}
