//! Tests that invalid input is rejected as a whole, with the field or the reason named, and without
//! partial effects.

use bytes::Bytes;
use holdfast_client::{
    Client, ClientError, DisclosureRequest, ErrorKind, Method, NewEscrow, SealedEscrow,
    new_request_id,
};
use holdfast_core::domain::{KeyVersion, ProtectorId, Reason, Text, VolumeId};
use holdfast_proto::v1;
use prost::Message as _;
use uuid::Uuid;

use crate::support::harness::{Harness, disclosure, new_escrow, new_key};

pub(crate) async fn send(
    client: &Client,
    message: &v1::EscrowRecoveryKeyRequest,
) -> Result<Bytes, ClientError> {
    client.exchange(Method::EscrowRecoveryKey, message.encode_to_vec().into()).await
}

pub(crate) async fn sealed(client: &Client, escrow: &NewEscrow) -> SealedEscrow {
    client.seal(escrow, &new_key(), None).await.unwrap()
}

/// Asserts that a call was refused with `kind` and with a message that contains `names`.
#[track_caller]
fn assert_refused<T>(result: Result<T, ClientError>, kind: ErrorKind, names: &str) {
    let Err(error) = result else { panic!("it was taken, expected {names}") };
    assert_eq!(error.kind(), kind, "{error}");
    assert!(error.to_string().contains(names), "{error} does not name {names}");
}

#[tokio::test(flavor = "multi_thread")]
async fn escrows_that_contradict_the_state_are_refused_and_change_nothing() {
    let harness = Harness::start().await;
    let agent = harness.client(&harness.agent);
    let first = new_escrow(harness.device);
    let original = sealed(&agent, &first).await;
    let receipt = agent.send(&original).await.unwrap();

    let mut other = sealed(&agent, &first).await.message().clone();
    other.request_id.clone_from(&original.message().request_id);
    assert_refused(send(&agent, &other).await, ErrorKind::Conflict, "REQUEST_ID_REUSED");
    assert_refused(
        agent.send(&sealed(&agent, &first).await).await,
        ErrorKind::Conflict,
        "STALE_VERSION",
    );
    let mut ahead = first.clone();
    ahead.expected_version = KeyVersion::new(7);
    ahead.protector = ProtectorId::new(Uuid::new_v4());
    assert_refused(
        agent.send(&sealed(&agent, &ahead).await).await,
        ErrorKind::Conflict,
        "STALE_VERSION",
    );
    let mut taken = new_escrow(harness.device);
    taken.protector = first.protector;
    assert_refused(
        agent.send(&sealed(&agent, &taken).await).await,
        ErrorKind::Conflict,
        "FOREIGN_VOLUME",
    );
    let mut unknown = sealed(&agent, &new_escrow(harness.device)).await.message().clone();
    unknown.sealed_key.as_mut().unwrap().epoch = 9;
    assert_refused(send(&agent, &unknown).await, ErrorKind::Conflict, "UNKNOWN_EPOCH");
    // After all of these refusals, the first escrow is unchanged, and its retry gets the same
    // receipt.
    assert_eq!(agent.send(&original).await.unwrap().fields, receipt.fields);
}

#[tokio::test(flavor = "multi_thread")]
async fn api_accepts_values_at_each_limit_and_names_the_field_above_it() {
    let harness = Harness::start().await;
    let agent = harness.client(&harness.agent);
    let base = sealed(&agent, &new_escrow(harness.device)).await.message().clone();
    let with = |change: &dyn Fn(&mut v1::EscrowRecoveryKeyRequest)| {
        let mut message = base.clone();
        message.request_id = new_request_id();
        change(&mut message);
        message
    };
    let user = |name: String| v1::User { domain: String::new(), name };
    let blob = |bytes: usize| v1::SealedKey {
        epoch: 1,
        encapsulated_key: vec![7; 32].into(),
        ciphertext: vec![7; bytes].into(),
    };
    type Change<'a> = Box<dyn Fn(&mut v1::EscrowRecoveryKeyRequest) + 'a>;
    let bad: Vec<(&str, Change<'_>)> = vec![
        ("host_name", Box::new(|m| m.host_name = "x.".repeat(126) + "xx")),
        ("host_name", Box::new(|m| m.host_name = "Call 555 0100 now".to_owned())),
        ("users", Box::new(|m| m.users = vec![user("a".to_owned()); 33])),
        ("users[0].name", Box::new(|m| m.users = vec![user("x".repeat(257))])),
        ("sealed_key.ciphertext", Box::new(|m| m.sealed_key = Some(blob(1025)))),
        (
            "sealed_key_package.ciphertext",
            Box::new(|m| m.sealed_key_package = Some(blob(64 * 1024 + 1))),
        ),
        ("sealed_key", Box::new(|m| m.sealed_key = None)),
        ("device_id", Box::new(|m| m.device_id = "laptop".to_owned())),
        ("volume_id", Box::new(|m| m.volume_id = String::new())),
        ("protector_id", Box::new(|m| m.protector_id = "1854c11f".to_owned())),
        ("protector_kind", Box::new(|m| m.protector_kind = 0)),
        ("request_id", Box::new(|m| m.request_id = String::new())),
    ];
    for (field, change) in &bad {
        assert_refused(send(&agent, &with(change)).await, ErrorKind::Invalid, field);
    }
    let large = with(&|m| m.sealed_key_package = Some(blob(1024 * 1024)));
    assert_refused(send(&agent, &large).await, ErrorKind::Invalid, "");
    // A request with every field at its limit is accepted.
    let most = with(&|m| {
        m.host_name = "x.".repeat(126) + "x";
        m.users = (0..32).map(|n| user(format!("user{n}"))).collect();
        m.sealed_key = Some(blob(1024));
        m.sealed_key_package = Some(blob(64 * 1024));
    });
    send(&agent, &most).await.unwrap();

    let helen = harness.client(&harness.help_desk);
    let mut long: DisclosureRequest = disclosure(ProtectorId::new(Uuid::new_v4()));
    long.ticket = Text::name("ticket", "x".repeat(256)).unwrap();
    long.reason = Reason::new("OTHER", "x".repeat(1024)).unwrap();
    assert_refused(helen.disclose(&long).await, ErrorKind::NotFound, "UNKNOWN_KEY");
    let reason = v1::Reason { code: "OTHER".to_owned(), text: "x".repeat(1025) };
    let message = v1::DiscloseKeyRequest {
        request_id: new_request_id(),
        protector_id: long.protector.to_string(),
        reason: Some(reason),
        ..Default::default()
    };
    let sent = helen.exchange(Method::DiscloseKey, message.encode_to_vec().into()).await;
    assert_refused(sent, ErrorKind::Invalid, "reason.text");
    let rita = harness.client(&harness.reader);
    assert_refused(rita.devices(1001, "", false).await, ErrorKind::Invalid, "page_size");
}

#[tokio::test(flavor = "multi_thread")]
async fn report_with_more_than_64_volumes_is_refused() {
    let harness = Harness::start().await;
    let agent = harness.client(&harness.agent);
    let report = |volumes: usize| v1::ReportComplianceRequest {
        device_id: harness.device.to_string(),
        volumes: (0..volumes)
            .map(|_| v1::VolumeCompliance {
                volume_id: VolumeId::new(Uuid::new_v4()).to_string(),
                volume_kind: v1::VolumeKind::FixedData.into(),
                encryption_state: v1::EncryptionState::Encrypted.into(),
                ..Default::default()
            })
            .collect(),
        ..Default::default()
    };
    assert_refused(
        agent.report_compliance(report(65)).await,
        ErrorKind::Exhausted,
        "TOO_MANY_VOLUMES",
    );
    agent.report_compliance(report(64)).await.unwrap();
    agent.send(&sealed(&agent, &new_escrow(harness.device)).await).await.unwrap();
}
