//! Tests of the port for network unlock, over HTTP. Callers use different loopback addresses.

use std::net::Ipv4Addr;

use holdfast_auth::Operation;
use holdfast_core::crypto::tang::{ExchangeRequest, MAX_REQUEST_BYTES, Point};
use holdfast_core::crypto::testing::TANG_GENERATOR;
use holdfast_core::domain::{
    AuditAction, AuditOutcome, KeyVersion, NetworkUnlockScope, SettingGroup, Text, VerifiedKey,
    VolumeCompliance, VolumeKind,
};
use holdfast_proto::v1::device_service_client::DeviceServiceClient;
use holdfast_proto::v1::settings_service_client::SettingsServiceClient;
use holdfast_service::NetworkUnlockService;
use holdfast_service::testing::{
    PROTECTOR, VOLUME, agent, alice, empty_report, luks2_key, other_device, request,
};
use holdfast_state::{CommandBody, ReportCompliance, query};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::checkpoints::metric;
use super::*;
use crate::network_unlock::{UnlockEndpoint, UnlockLimits, UnlockPort};

/// The last byte of a loopback address outside the networks of [`enable`].
const OUTSIDE: u8 = 200;

pub(super) async fn enable(bench: &Bench) {
    bench.create_groups(["servers"]).await;
    configure(bench, "[network_unlock]\ngroups = ['servers']\nnetworks = ['127.0.0.0/25']").await;
}

/// Returns a node with network unlock and one binding, and that binding's public key.
async fn bound() -> (Bench, Point) {
    let bench = Bench::ready().await;
    enable(&bench).await;
    bench.escrow(luks2_key().as_bytes()).await;

    let add = CommandBody::AddToGroup { device: DEVICE, group: "servers".parse().unwrap() };
    let permit = bench.permit(&alice(), Operation::AddDeviceToGroup).unwrap();
    bench.context.change(&permit, request(20), add).await.unwrap();

    let version = KeyVersion::new(1);
    let at = bench.context.now();
    let volume = VolumeCompliance {
        volume: VOLUME,
        kind: VolumeKind::OperatingSystem,
        recovery_keys: [PROTECTOR].into(),
        verified_key: Some(VerifiedKey { protector: PROTECTOR, version, at }),
        ..holdfast_state::testing::verified(0, 0, 1, 0)
    };
    let report = ReportCompliance { volumes: vec![volume], ..empty_report() };
    let permit = bench.permit(&agent(), Operation::ReportCompliance).unwrap();
    bench
        .context
        .propose(&permit, request(21), CommandBody::ReportCompliance(report))
        .await
        .unwrap();

    let permit =
        bench.context.permit(&agent(), Operation::CreateBinding, Some(DEVICE), None, false);
    let service = NetworkUnlockService::new(bench.context.clone(), bench.sealing.clone());
    let key = service.create_binding(&permit.unwrap(), DEVICE, VOLUME).await.unwrap();
    (bench, key)
}

async fn until<T>(condition: &str, check: impl AsyncFn() -> Option<T>) -> T {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(value) = check().await {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out waiting until {condition}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until the server has published its address, and returns the port.
async fn published(bench: &Bench) -> u16 {
    let first = async || query::unlock_addresses(bench.node.state_store()).unwrap().pop();
    let server = until("the address is published", first).await;
    server.address.as_str().strip_prefix("localhost:").unwrap().parse().unwrap()
}

async fn start(bench: Bench, change: impl FnOnce(&mut Config)) -> (TestServer, u16) {
    let mut config = config(&bench, 8);
    change(&mut config);
    let running = TestServer::start_with(bench, config).await;
    let port = published(&running.bench).await;
    (running, port)
}

/// Returns an endpoint with other limits than a server has.
fn endpoint(bench: &Bench, limits: UnlockLimits) -> UnlockEndpoint {
    let settings = query::settings(bench.node.state_store(), &SettingGroup::ALL).unwrap();
    let context = bench.context.clone();
    let scope = NetworkUnlockScope::of(&settings);
    UnlockEndpoint::new(context, bench.sealing.clone(), scope, Vec::new(), limits)
}

/// Serves an endpoint under the test's clock, and returns the port. An [`UnlockPort`] has a runtime
/// of its own, whose clock cannot be moved.
async fn serve(endpoint: &Arc<UnlockEndpoint>) -> u16 {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(Arc::clone(endpoint).serve(listener));
    port
}

async fn seal(bench: &Bench) {
    let permit = bench.permit(&alice(), Operation::SealCluster).unwrap();
    bench.root_key.seal(&permit, request(30), Text::name("reason", "test").unwrap()).await.unwrap();
}

fn post(key: Point, body: &str) -> String {
    let path = ExchangeRequest { device: DEVICE, binding: key.thumbprint(), point: key }.path();
    format!("POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

/// Connects from 127.0.0.`host` and sends `text`.
async fn send(host: u8, port: u16, text: &str) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((Ipv4Addr::new(127, 0, 0, host), 0).into()).unwrap();
    let mut stream = socket.connect((Ipv4Addr::LOCALHOST, port).into()).await.unwrap();
    stream.write_all(text.as_bytes()).await.unwrap();
    stream
}

/// Returns the status and the body. The status is 0 if the connection ends without a response.
async fn response(mut stream: TcpStream) -> (u16, String) {
    let mut bytes = Vec::new();
    let read = tokio::time::timeout(WAIT_TIMEOUT, stream.read_to_end(&mut bytes)).await.unwrap();
    assert!(read.err().is_none_or(|error| error.kind() == std::io::ErrorKind::ConnectionReset));

    let text = String::from_utf8(bytes).unwrap();
    let Some((head, body)) = text.split_once("\r\n\r\n") else { return (0, text) };
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

async fn ask(host: u8, port: u16, text: &str) -> (u16, String) {
    response(send(host, port, text).await).await
}

async fn counted(running: &TestServer, result: &str, count: u64) {
    let line = format!("holdfast_network_unlock_requests_total{{result=\"{result}\"}} {count}\n");
    until(&line, async || running.get("/metrics").await.1.contains(&line).then_some(())).await;
}

/// Returns, for each audit record of a request, whether it was answered.
fn audited(bench: &Bench) -> Vec<bool> {
    let last = bench.context.state_meta().unwrap().audit.sequence;
    let mut records = query::audit_records(bench.node.state_store(), 1, last, 1000).unwrap();
    records.retain(|record| record.action == AuditAction::NetworkUnlock);
    records.iter().map(|record| record.outcome == AuditOutcome::Ok).collect()
}

#[tokio::test]
async fn port_is_open_only_while_the_setting_is_on_and_a_taken_port_is_reported() {
    // No other test uses this address, so none can take the port while it is free.
    let taken = TcpListener::bind("127.0.74.6:0").await.unwrap();
    let bench = Bench::ready().await;
    let address = taken.local_addr().unwrap();
    let config = Config { network_unlock_listen: Some(address), ..config(&bench, 8) };
    let running = TestServer::start_with(bench, config).await;

    let is_off =
        async || (!running.get("/metrics").await.1.contains("network_unlock")).then_some(());
    assert!(is_off().await.is_some());
    let failing = "settings_not_applied{group=\"network-unlock\"}";
    metric(&running, failing, 0).await;

    let settings = SettingsServiceClient::new(running.alice().await);
    let unset = async |key: &str| {
        let changes = vec![v1::SettingChange { key: key.to_owned(), value: String::new() }];
        let request_id = uuid::Uuid::new_v4().to_string();
        let request = v1::SetSettingsRequest { request_id, changes, ..Default::default() };
        settings.clone().set_settings(request).await
    };

    enable(&running.bench).await;
    metric(&running, failing, 1).await;
    drop(taken);
    metric(&running, failing, 0).await;
    assert_eq!(published(&running.bench).await, address.port());
    TcpStream::connect(address).await.unwrap();

    assert_eq!(unset("network_unlock.networks").await.unwrap_err().code(), Code::InvalidArgument);
    unset("network_unlock").await.unwrap();
    until("the metrics are gone", is_off).await;
    TcpStream::connect(address).await.unwrap_err();
}

#[tokio::test]
async fn answers_share_one_audit_record_and_end_when_the_device_is_lost() {
    let (bench, key) = bound().await;
    let (running, port) = start(bench, |_| ()).await;

    for _ in 0..3 {
        assert_eq!(ask(1, port, &post(key, TANG_GENERATOR)).await, (200, key.to_jwk()));
        assert_eq!(audited(&running.bench), [true]);
    }

    let lost = v1::MarkDeviceLostRequest {
        request_id: request(40).to_string(),
        device_id: DEVICE.to_string(),
        reason: "stolen".to_owned(),
    };
    DeviceServiceClient::new(running.alice().await).mark_device_lost(lost).await.unwrap();

    for _ in 0..2 {
        assert_eq!(ask(1, port, &post(key, TANG_GENERATOR)).await, (403, String::new()));
        assert_eq!(audited(&running.bench), [true, false]);
    }

    counted(&running, "answered", 3).await;
    counted(&running, "refused", 2).await;
    assert_eq!(running.stop().await.1, Outcome::Stopped);
}

#[tokio::test]
async fn invalid_requests_are_counted_and_not_audited() {
    let (bench, key) = bound().await;
    let (running, port) = start(bench, |_| ()).await;
    let valid = post(key, TANG_GENERATOR);
    let padded = |bytes: usize| post(key, &format!("{TANG_GENERATOR:bytes$}"));

    for (text, status) in [
        (post(key, "{}"), 400),
        (post(key, &TANG_GENERATOR.replace("axfR", "axfS")), 400),
        (padded(MAX_REQUEST_BYTES + 1), 400),
        (valid.replacen("POST", "PUT", 1), 400),
        (format!("PROXY TCP4 127.0.0.2 127.0.0.1 1 2\r\n{valid}"), 400),
        (valid.replace("Host: x", &format!("Host: {}", "x".repeat(20_000))), 431),
        (valid.replace(&DEVICE.to_string(), &other_device().to_string()), 404),
        (format!("GET /{DEVICE}/adv HTTP/1.1\r\nHost: x\r\n\r\n"), 404),
    ] {
        assert_eq!(ask(1, port, &text).await, (status, String::new()), "{text}");
    }

    counted(&running, "malformed", 6).await;
    counted(&running, "unknown", 2).await;
    assert!(audited(&running.bench).is_empty());

    assert_eq!(ask(1, port, &padded(MAX_REQUEST_BYTES)).await.0, 200);
}

#[tokio::test]
async fn proxies_and_forwarded_addresses_get_no_answer() {
    let (bench, key) = bound().await;
    let (running, port) = start(bench, |config| {
        // On this socket, IPv4 callers have IPv4-mapped addresses.
        config.network_unlock_listen = Some(holdfast_core::net::all_addresses(0));
        config.client_proxies = vec![Ipv4Addr::new(127, 0, 0, 9).into()];
    })
    .await;
    let headers = "Host: x\r\nX-Forwarded-For: 127.0.0.1\r\nForwarded: for=127.0.0.1";
    let text = post(key, TANG_GENERATOR).replace("Host: x", headers);

    for (host, status) in [(9, 0), (OUTSIDE, 403), (1, 200)] {
        assert_eq!(ask(host, port, &text).await.0, status, "{host}");
    }

    counted(&running, "proxy", 1).await;
    assert_eq!(audited(&running.bench), [false, true]);
}

#[tokio::test]
async fn request_is_held_while_sealed_and_outlasts_a_change_of_the_networks() {
    let (bench, key) = bound().await;
    seal(&bench).await;
    let (running, port) = start(bench, |_| ()).await;
    let bench = &running.bench;
    let text = post(key, TANG_GENERATOR);

    let held = send(1, port, &text).await;
    let abandoned = send(1, port, &text).await;
    metric(&running, "network_unlock_held", 2).await;

    drop(abandoned);
    metric(&running, "network_unlock_held", 1).await;
    counted(&running, "abandoned", 1).await;

    configure(bench, "network_unlock.networks = ['127.0.0.0/26']").await;
    // A later setting's problem shows that the server has applied this one.
    configure(bench, "backup.to = 'nowhere'").await;
    metric(&running, "settings_not_applied{group=\"backup\"}", 1).await;
    assert!(!audited(bench).contains(&true));

    let permit = bench.permit(&alice(), Operation::UnsealCluster).unwrap();
    bench.root_key.unseal(&permit, request(31)).await.unwrap();
    assert_eq!(response(held).await, (200, key.to_jwk()));
}

#[tokio::test]
async fn head_body_and_held_request_time_out() {
    let (bench, key) = bound().await;
    let limits =
        UnlockLimits { connections: 8, step_timeout: WAIT_TIMEOUT, hold_timeout: WAIT_TIMEOUT };
    let endpoint = Arc::new(endpoint(&bench, limits));
    let port = serve(&endpoint).await;
    seal(&bench).await;

    let text = post(key, TANG_GENERATOR);
    let head = send(1, port, "POST /").await;
    let body = send(1, port, text.trim_end()).await;
    let held = send(1, port, &text).await;
    until("it is held", async || (endpoint.held.get() == 1).then_some(())).await;

    skip(WAIT_TIMEOUT).await;
    for (stream, status) in [(head, 0), (body, 400), (held, 503)] {
        assert_eq!(response(stream).await.0, status);
    }
}

#[tokio::test]
async fn held_requests_are_limited_and_idle_connections_lock_nobody_out() {
    let (bench, key) = bound().await;
    let long = WAIT_TIMEOUT * 10;
    let limits = UnlockLimits { connections: 4, step_timeout: long, hold_timeout: long };
    let open = UnlockPort::open(&config(&bench, 8), endpoint(&bench, limits)).await.unwrap();
    let port = published(&bench).await;
    seal(&bench).await;

    let text = post(key, TANG_GENERATOR);
    let mut idle = Vec::new();
    let mut held = Vec::new();
    for host in [5, 5, 6, 6, OUTSIDE, OUTSIDE + 1, OUTSIDE + 2] {
        idle.push(send(host, port, "").await);
    }

    // The first excess request is over the limit of its address, and the second over the total.
    for (count, (host, excess)) in (1..).zip([(1, None), (1, Some(1)), (2, None), (2, Some(3))]) {
        held.push(send(host, port, &text).await);
        until("it is held", async || (open.endpoint.held.get() == count).then_some(())).await;
        if let Some(host) = excess {
            assert_eq!(ask(host, port, &text).await.0, 503);
        }
    }

    assert_eq!(response(idle.remove(0)).await.0, 0, "the oldest idle connection was evicted");

    open.close().await;
    for stream in held {
        assert_eq!(response(stream).await.0, 0);
    }
}

#[tokio::test]
async fn one_binding_has_at_most_eight_held_requests() {
    let (bench, key) = bound().await;
    let limits = UnlockLimits {
        connections: 64,
        step_timeout: WAIT_TIMEOUT,
        hold_timeout: WAIT_TIMEOUT * 10,
    };
    let endpoint = Arc::new(endpoint(&bench, limits));
    let port = serve(&endpoint).await;
    seal(&bench).await;

    let text = post(key, TANG_GENERATOR);
    let _held = futures::future::join_all((1..=8).map(|host| send(host, port, &text))).await;
    until("they are held", async || (endpoint.held.get() == 8).then_some(())).await;

    let ninth = send(9, port, &text).await;
    // Connections are served in order, so the ninth request is waiting when a later one has ended.
    assert_eq!(ask(10, port, &post(key, "{}")).await.0, 400);

    skip(limits.step_timeout).await;
    assert_eq!(response(ninth).await.0, 503);
    assert_eq!(endpoint.held.get(), 8);
}
