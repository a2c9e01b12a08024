//! Tests of calls that are open when their caller is added to the deny-list.

use std::pin::pin;

use futures::StreamExt as _;
use holdfast_core::domain::{DenialSubject, Fingerprint, Role};
use holdfast_proto::v1::audit_service_client::AuditServiceClient;
use holdfast_state::{Command, CommandBody, RefusalCount, StateMeta};
use tonic_health::pb::HealthCheckResponse;

use super::*;

/// Enough records for a listing of several messages, far more than can be in flight at once.
const RECORDS: u64 = 5000;

pub(super) async fn deny(running: &TestServer, subject: &str) {
    let mut admin = AdminServiceClient::new(running.alice().await);
    let request = v1::DenyCertificateRequest {
        request_id: uuid::Uuid::new_v4().to_string(),
        subject: subject.to_owned(),
        reason: "stolen".to_owned(),
    };
    assert!(admin.deny_certificate(request).await.unwrap().into_inner().changed);
}

/// Fills the audit log up to `records` records.
pub(super) async fn fill(bench: &Bench, records: u64) {
    let meta = StateMeta::load(bench.context.consensus().state_store()).unwrap();
    let propose = |n: u64| async move {
        let details = holdfast_state::testing::note(&n.to_string());
        let command = Command {
            salt: Default::default(),
            address: None,
            actor: operator("alice"),
            certificate: None,
            claims: Default::default(),
            request_id: holdfast_core::domain::RequestId::new(uuid::Uuid::new_v4()),
            time: bench.context.now(),
            body: CommandBody::AuditRead { details },
        };
        bench.node.propose(command).await.unwrap();
    };

    // Concurrent commands share their writes to the log.
    futures::stream::iter(meta.audit.sequence..records).for_each_concurrent(100, propose).await;
}

async fn watch(channel: Channel) -> tonic::Streaming<HealthCheckResponse> {
    let request = HealthCheckRequest::default();
    let mut watching = HealthClient::new(channel).watch(request).await.unwrap().into_inner();
    watching.message().await.unwrap().unwrap();
    watching
}

/// Returns the error with which the server ends a stream within a second of its own clock.
pub(super) async fn end_of(stream: &mut tonic::Streaming<HealthCheckResponse>) -> tonic::Status {
    with_manual_clock(async {
        tokio::time::advance(SECOND).await;
        stream.message().await.unwrap_err()
    })
    .await
}

#[track_caller]
fn assert_denied(status: &tonic::Status) {
    let actual = (status.code(), reason(status));
    assert_eq!(actual, (Code::PermissionDenied, "CERTIFICATE_DENIED".to_owned()));
}

#[tokio::test]
async fn long_listing_and_idle_stream_end_when_their_caller_is_denied() {
    let running = TestServer::start(100).await;
    running.bench.grant(60, "arthur", Role::Auditor).await;
    fill(&running.bench, RECORDS).await;

    let channel = running.connect(&running.operators, &operator("arthur")).await;
    let mut idle = watch(channel.clone()).await;
    let mut other = watch(running.alice().await).await;

    let mut audit = AuditServiceClient::new(channel);
    let request = v1::ListRecordsRequest { last_sequence: RECORDS, ..Default::default() };
    let mut listing = audit.list_records(request).await.unwrap().into_inner();
    let mut read = listing.message().await.unwrap().unwrap().records.len();

    deny(&running, "operator/arthur").await;
    assert_denied(&end_of(&mut idle).await);

    let ended = loop {
        match listing.message().await {
            Ok(Some(message)) => read += message.records.len(),
            Ok(None) => panic!("the listing went on to its end"),
            Err(status) => break status,
        }
    };
    assert_denied(&ended);
    assert!(u64::try_from(read).unwrap() < RECORDS, "{read}");
    assert_denied(&audit.get_head(v1::GetHeadRequest { stale: true }).await.unwrap_err());

    // Other callers are not affected.
    assert!(tokio::time::timeout(SECOND / 2, other.message()).await.is_err());

    // The refusals are recorded in coalesced form: the two streams and the call.
    let (_, metrics) = running.get("/metrics").await;
    assert!(metrics.contains("holdfast_refusals_total 3\n"), "{metrics}");

    let (bench, _) = running.stop().await;
    let CommandBody::Refusals(refusals) = bench.last_proposal() else { panic!() };
    let summary = |refusal: &RefusalCount| {
        assert_eq!(refusal.actor, operator("arthur"));
        assert_eq!(refusal.reason.as_str(), "CERTIFICATE_DENIED");
        (refusal.action.to_string(), refusal.count)
    };
    let summary: Vec<_> = refusals.iter().map(summary).collect();
    assert_eq!(summary, [("GetHead".to_owned(), 1), ("OpenCall".to_owned(), 2)]);
}

#[tokio::test]
async fn open_lock_call_of_a_lost_device_ends_only_if_its_certificate_is_denied() {
    for is_certificate_denied in [false, true] {
        let running = TestServer::start(100).await;
        running.bench.escrow(b"secret").await;
        let issued = running.agents.issue(&CertificateSpec::actor(&Actor::Agent(DEVICE)));
        let fingerprint = Fingerprint::of(&issued.certificate);
        let channel = running.connect_with(issued).await;

        // The call stays open until its request is sent.
        let (send, requests) = futures::channel::mpsc::unbounded();
        let mut client = tonic::client::Grpc::new(channel.clone());
        client.ready().await.unwrap();
        let path = "/holdfast.v1.DeviceService/GetLockOrder".parse().unwrap();
        let codec = tonic_prost::ProstCodec::<_, v1::GetLockOrderResponse>::default();
        let mut call = pin!(client.client_streaming(tonic::Request::new(requests), path, codec));
        assert!(futures::poll!(&mut call).is_pending());
        let mut idle = watch(channel).await;

        if is_certificate_denied {
            deny(&running, &DenialSubject::Certificate(fingerprint).to_string()).await;
        } else {
            super::lock::order_lock(&running).await;
        }
        assert_denied(&end_of(&mut idle).await);

        let request = v1::GetLockOrderRequest { device_id: DEVICE.to_string(), keys: Vec::new() };
        drop(send.unbounded_send(request));
        drop(send);
        match call.await {
            Ok(response) => assert!(!is_certificate_denied && !response.get_ref().order.is_empty()),
            Err(status) => assert!(is_certificate_denied, "{status}"),
        }
    }
}

#[tokio::test]
async fn command_carries_the_caller_certificate_so_apply_can_refuse_it() {
    let running = TestServer::start(100).await;
    let issued = running.operators.issue(&CertificateSpec::actor(&operator("alice")));
    let fingerprint = Fingerprint::of(&issued.certificate);
    let channel = running.connect_with(issued).await;
    let mut admin = AdminServiceClient::new(channel);

    let request = v1::GrantRoleRequest {
        request_id: uuid::Uuid::new_v4().to_string(),
        grantee: "zoe".to_owned(),
        role: v1::Role::Auditor.into(),
        groups: Vec::new(),
    };
    admin.grant_role(request.clone()).await.unwrap();

    let proposed = running.bench.staged().proposed.lock().last().unwrap().clone();
    assert_eq!(
        (proposed.actor, proposed.certificate),
        (operator("alice"), Some(fingerprint.into()))
    );

    // The connection stays open, but its certificate no longer authorises anything.
    deny(&running, &fingerprint.to_string()).await;
    let request = v1::GrantRoleRequest { request_id: uuid::Uuid::new_v4().to_string(), ..request };
    assert_denied(&admin.grant_role(request).await.unwrap_err());
}

#[tokio::test]
async fn open_stream_and_next_call_fail_when_their_ca_is_replaced() {
    let running = TestServer::start(100).await;
    let channel = running.alice().await;
    let mut idle = watch(channel.clone()).await;
    let mut device = watch(running.agent().await).await;

    let new = TestCa::new("operator");
    let node = running.bench.ca.authority();
    let agents = running.agents.authority();
    let others = Authorities::new(node, agents, new.authority()).unwrap();
    running.authorities.replace(&others).unwrap();

    let ended = end_of(&mut idle).await;
    assert_eq!(ended.code(), Code::Unauthenticated, "{ended:?}");

    let mut audit = AuditServiceClient::new(channel);
    let refused = audit.get_head(v1::GetHeadRequest { stale: true }).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated, "{refused:?}");

    assert!(tokio::time::timeout(SECOND / 2, device.message()).await.is_err(), "it goes on");
}
