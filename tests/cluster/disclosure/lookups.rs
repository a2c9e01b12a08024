//! Tests of key lookups: matching keys, unknown or foreign objects, and the audit records of
//! refusals.

use holdfast_client::{
    AuditFilter, Client, ClientError, ErrorKind, KeyQuery, Method, NewEscrow, SealedEscrow,
    new_request_id,
};
use holdfast_core::domain::{DeviceId, KeyVersion, ProtectorId, VolumeId};
use holdfast_proto::v1;
use prost::Message as _;
use uuid::Uuid;

use crate::exit;
use crate::support::harness::{Harness, WAIT_TIMEOUT, disclosure, new_escrow, new_key};

#[track_caller]
fn assert_refused<T>(result: Result<T, ClientError>, kind: ErrorKind, reason: &str) {
    let Err(error) = result else { panic!("it was taken, expected {reason}") };
    assert_eq!((error.kind(), error.reason()), (kind, reason), "{error}");
}

/// Returns a random key id whose first eight hex digits are `prefix`.
fn protector(prefix: [u8; 4]) -> ProtectorId {
    let mut bytes = *Uuid::new_v4().as_bytes();
    bytes[..4].copy_from_slice(&prefix);
    ProtectorId::from_bytes(bytes)
}

fn ids(found: &v1::FindKeysResponse) -> Vec<&str> {
    found.keys.iter().map(|key| key.protector_id.as_str()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn prefix_that_matches_several_keys_returns_every_candidate() {
    let harness = Harness::start().await;
    let prefix = [0x18, 0x54, 0xc1, 0x1f];
    let neighbour = [0x18, 0x54, 0xc1, 0x20];
    let second = DeviceId::new(Uuid::new_v4());
    let other_agent = harness.client(&harness.cluster.agent(second).unwrap());
    let agent = harness.client(&harness.agent);
    let mut same = Vec::new();
    for (client, device, begins) in [
        (&agent, harness.device, prefix),
        (&agent, harness.device, prefix),
        (&other_agent, second, prefix),
        (&other_agent, second, neighbour),
    ] {
        let mut escrow = new_escrow(device);
        escrow.protector = protector(begins);
        client.escrow(&escrow, &new_key(), None).await.unwrap();
        if begins == prefix {
            same.push((escrow.protector.to_string(), device.to_string()));
        }
    }
    same.sort();
    for node in [1, 2, 3] {
        let helen = harness.client_of_node(node, &harness.help_desk);
        let digits = same[0].0[..8].parse().unwrap();
        let found = helen.find_keys(KeyQuery::Prefix(digits)).await.unwrap();
        let candidates: Vec<_> =
            found.keys.iter().map(|k| (k.protector_id.clone(), k.device_id.clone())).collect();
        assert_eq!(candidates, same, "in the order of their ids, and none of another prefix");
        assert!(!found.truncated);
        let exact = KeyQuery::Protector(same[1].0.parse().unwrap());
        assert_eq!(ids(&helen.find_keys(exact).await.unwrap()), [same[1].0.as_str()]);
    }
    let listed = ["key", "find", "1854C11F", "-o", "json"];
    let listed = harness.run(&harness.help_desk, &listed).await.assert_code(exit::OK).json();
    assert_eq!(listed["keys"].as_array().unwrap().len(), 3);
    // A prefix only finds candidates. A disclosure requires all 32 digits.
    let short = ["key", "disclose", "1854c11f", "--reason", "LOST_PIN", "--user", "CORP\\alice"];
    harness.run(&harness.help_desk, &short).await.assert_code(exit::USAGE);
}

/// Returns the externally visible state of the device: everything except the time of its last
/// check-in.
async fn visible_state(harness: &Harness) -> (v1::Device, Vec<v1::KeySummary>) {
    let device = harness.client(&harness.reader).device(harness.device, false).await.unwrap();
    let found = harness.client(&harness.help_desk);
    let found = found.find_keys(KeyQuery::Device(harness.device)).await.unwrap();
    (device.device.unwrap(), found.keys)
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_or_foreign_objects_are_refused_with_a_reason_and_no_change() {
    let mut harness = Harness::start().await;
    let agent = harness.client(&harness.agent);
    let helen = harness.client(&harness.help_desk);
    let first = new_escrow(harness.device);
    let original = agent.seal(&first, &new_key(), None).await.unwrap();
    agent.send(&original).await.unwrap();
    let before = visible_state(&harness).await;

    let unknown_device = DeviceId::new(Uuid::new_v4());
    let unknown_volume = VolumeId::new(Uuid::new_v4());
    assert_refused(
        helen.find_keys(KeyQuery::Device(unknown_device)).await,
        ErrorKind::NotFound,
        "UNKNOWN_DEVICE",
    );
    let elsewhere = KeyQuery::Volume(unknown_device, first.volume);
    assert_refused(helen.find_keys(elsewhere).await, ErrorKind::NotFound, "UNKNOWN_DEVICE");
    let unknown = KeyQuery::Volume(harness.device, unknown_volume);
    assert_refused(helen.find_keys(unknown).await, ErrorKind::NotFound, "UNKNOWN_VOLUME");
    let unknown = disclosure(ProtectorId::new(Uuid::new_v4()));
    assert_refused(helen.disclose(&unknown).await, ErrorKind::NotFound, "UNKNOWN_KEY");
    let mut never = disclosure(first.protector);
    never.version = KeyVersion::new(2);
    assert_refused(helen.disclose(&never).await, ErrorKind::NotFound, "UNKNOWN_KEY");

    // Another device with its own certificate can use neither the first device's id nor its keys.
    let stranger = DeviceId::new(Uuid::new_v4());
    let mallory = harness.client(&harness.cluster.agent(stranger).unwrap());
    let stolen = mallory.send(&original).await;
    assert_refused(stolen, ErrorKind::Denied, "FOREIGN_DEVICE");
    let report = v1::ReportComplianceRequest {
        request_id: new_request_id(),
        device_id: harness.device.to_string(),
        host_name: "taken-over".to_owned(),
        ..Default::default()
    };
    assert_refused(mallory.report_compliance(report).await, ErrorKind::Denied, "FOREIGN_DEVICE");
    let mut taken = new_escrow(stranger);
    (taken.volume, taken.protector) = (first.volume, first.protector);
    let taken = mallory.seal(&taken, &new_key(), None).await.unwrap();
    assert_refused(mallory.send(&taken).await, ErrorKind::Conflict, "FOREIGN_VOLUME");
    let stale = agent.seal(&first, &new_key(), None).await.unwrap();
    assert_refused(agent.send(&stale).await, ErrorKind::Conflict, "STALE_VERSION");
    for _ in 0..5 {
        assert_refused(helen.audit_head(false).await, ErrorKind::Denied, "ROLE_MISSING");
    }

    let after = visible_state(&harness).await;
    assert_eq!(after, before, "a refusal changes nothing");
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
    check_records(&mut harness).await;
}

/// Checks the audit log. Each refusal by the state machine has its own record. Refusals by the
/// request authorizer are coalesced into one record per kind, with a count.
async fn check_records(harness: &mut Harness) {
    // A server writes its counted refusals to the audit log when it shuts down.
    for node in [1, 2, 3] {
        harness.cluster.stop_node(node).await.unwrap();
        harness.cluster.start_node(node).await.unwrap();
        harness.cluster.wait_healthy(WAIT_TIMEOUT).await.unwrap();
    }
    let arthur = harness.client(&harness.auditor);
    let mut counts = std::collections::BTreeMap::new();
    for record in records(&arthur, &AuditFilter::default()).await {
        if record.outcome != "ok" {
            let (calls, lines) = counts.entry(record.outcome).or_insert((0, 0));
            *calls += record.count;
            *lines += 1;
        }
    }
    let found: Vec<_> = counts.iter().map(|(outcome, n)| (outcome.as_str(), n.0)).collect();
    let expected = [
        ("FOREIGN_DEVICE", 2),
        ("FOREIGN_VOLUME", 1),
        ("ROLE_MISSING", 5),
        ("STALE_VERSION", 1),
        ("UNKNOWN_DEVICE", 2),
        ("UNKNOWN_KEY", 2),
        ("UNKNOWN_VOLUME", 1),
    ];
    assert_eq!(found, expected);
    // The client sticks to one server, so all five refusals are counted on one node, and at most
    // one minute boundary separates them.
    assert!(counts["ROLE_MISSING"].1 <= 2, "{counts:?}");

    // Exercise every filter of the audit listing over the network.
    let all = records(&arthur, &AuditFilter::default()).await;
    let stale = all.iter().find(|record| record.outcome == "STALE_VERSION");
    let refusal = stale.unwrap().clone();
    let filter = AuditFilter { action: "escrow".to_owned(), ..AuditFilter::default() };
    assert_eq!(records(&arthur, &filter).await.len(), 3);
    let filter = AuditFilter { actor: refusal.actor.clone(), ..filter };
    assert_eq!(records(&arthur, &filter).await.len(), 2);
    let filter = AuditFilter { protector: refusal.protector_id.clone(), ..filter };
    let filter = AuditFilter { device: harness.device.to_string(), ..filter };
    assert_eq!(records(&arthur, &filter).await.len(), 2);
    let filter = AuditFilter { since_ms: refusal.time_ms, ..filter };
    assert_eq!(records(&arthur, &filter).await, std::slice::from_ref(&refusal));
    let filter = AuditFilter { until_ms: refusal.time_ms + 1, ..filter };
    assert_eq!(records(&arthur, &filter).await, std::slice::from_ref(&refusal));
    let one = AuditFilter { first: refusal.sequence, last: refusal.sequence, ..filter };
    assert_eq!(records(&arthur, &one).await, std::slice::from_ref(&refusal));
    let none = AuditFilter { first: refusal.sequence + 1, last: 0, ..one };
    assert!(records(&arthur, &none).await.is_empty());
}

async fn records(client: &Client, filter: &AuditFilter) -> Vec<v1::AuditRecord> {
    let mut listing = client.audit_records(filter);
    let mut all = Vec::new();
    while let Some(page) = listing.next().await.unwrap() {
        all.extend(page);
    }
    all
}

/// Returns the message of `sealed` with `change` applied and a new request id.
fn changed(
    sealed: &SealedEscrow,
    change: impl FnOnce(&mut v1::EscrowRecoveryKeyRequest),
) -> v1::EscrowRecoveryKeyRequest {
    let mut message = sealed.message().clone();
    message.request_id = new_request_id();
    change(&mut message);
    message
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_key_with_any_associated_field_changed_never_decrypts() {
    let harness = Harness::start().await;
    let agent = harness.client(&harness.agent);
    let helen = harness.client(&harness.help_desk);
    let stranger = DeviceId::new(Uuid::new_v4());
    let mallory = harness.client(&harness.cluster.agent(stranger).unwrap());
    let older = new_escrow(harness.device);
    agent.escrow(&older, &new_key(), None).await.unwrap();
    let mut next = new_escrow(harness.device);
    next.volume = older.volume;
    let id = || Uuid::new_v4().to_string();
    type Change<'a> = Box<dyn FnOnce(&mut v1::EscrowRecoveryKeyRequest) + 'a>;
    let new = || new_escrow(harness.device);
    let cases: [(&str, &Client, NewEscrow, Change<'_>); 5] = [
        ("device", &mallory, new(), Box::new(|m| m.device_id = stranger.to_string())),
        ("volume", &agent, new(), Box::new(|m| m.volume_id = id())),
        ("key id", &agent, new(), Box::new(|m| m.protector_id = id())),
        (
            "kind",
            &agent,
            new(),
            Box::new(|m| m.protector_kind = v1::ProtectorKind::Luks2RecoveryKey.into()),
        ),
        // The key is encrypted as version 1 of a volume that already has a version 1.
        ("version", &agent, next, Box::new(|m| m.expected_version = 1)),
    ];
    for (field, who, escrow, change) in cases {
        let sealed = agent.seal(&escrow, &new_key(), None).await.unwrap();
        assert_never_decrypts(field, who, &helen, &changed(&sealed, change)).await;
    }
    // An epoch that the cluster never had is refused immediately.
    let fresh = agent.seal(&new(), &new_key(), None).await.unwrap();
    let message = changed(&fresh, |m| m.sealed_key.as_mut().unwrap().epoch = 2);
    let sent = agent.exchange(Method::EscrowRecoveryKey, message.encode_to_vec().into()).await;
    assert_refused(sent, ErrorKind::Conflict, "UNKNOWN_EPOCH");
    // As a control, an unmodified message can be decrypted.
    let message = changed(&fresh, |_| ());
    let sent = agent.exchange(Method::EscrowRecoveryKey, message.encode_to_vec().into()).await;
    sent.unwrap();
    helen.disclose(&disclosure(message.protector_id.parse().unwrap())).await.unwrap();
}

/// Asserts that the server accepts `message`, because it cannot inspect the ciphertext, and that
/// disclosing the key fails the integrity check.
async fn assert_never_decrypts(
    field: &str,
    who: &Client,
    helen: &Client,
    message: &v1::EscrowRecoveryKeyRequest,
) {
    let sent = who.exchange(Method::EscrowRecoveryKey, message.encode_to_vec().into()).await;
    sent.unwrap_or_else(|error| panic!("{field}: {error}"));
    let request = disclosure(message.protector_id.parse().unwrap());
    let error = helen.disclose(&request).await.map(drop).unwrap_err();
    assert_eq!(error.reason(), "INTEGRITY_CHECK_FAILED", "{field}: {error}");
    assert_eq!(error.kind(), ErrorKind::Integrity, "{field}");
}
