//! Tests of network unlock on a device's page, in its evidence and in the settings.

use holdfast_auth::Operation;
use holdfast_core::crypto::tang::{ExchangeRequest, Point};
use holdfast_core::domain::{UnlockMethod, VolumeCompliance, VolumeKind};
use holdfast_proto::v1::network_unlock_service_client::NetworkUnlockServiceClient;
use holdfast_service::NetworkUnlockService;
use holdfast_service::testing::{self, VOLUME};
use holdfast_state::ReportCompliance;

use super::*;

const ADDRESS: &str = "192.0.2.77";
const STOPPED: &str = "has stopped unlocking";

/// Starts a portal whose device is in the group `board`, and has reported this unlock method.
async fn start(method: UnlockMethod) -> Portal {
    let portal = Portal::start().await;
    let bench = &portal.running.bench;
    bench.create_groups(["board"]).await;
    let add = v1::AddDeviceToGroupRequest {
        request_id: uuid::Uuid::new_v4().to_string(),
        device_id: DEVICE.to_string(),
        group: "board".to_owned(),
    };
    AdminServiceClient::new(portal.running.alice().await).add_device_to_group(add).await.unwrap();

    let mut volume = VolumeCompliance {
        volume: VOLUME,
        kind: VolumeKind::OperatingSystem,
        unlocks: [UnlockMethod::RecoveryKey, method].into(),
        recovery_keys: [PROTECTOR].into(),
        ..holdfast_state::testing::verified(1, 1, 1, 1)
    };
    volume.verified_key.as_mut().unwrap().protector = PROTECTOR;
    let report = ReportCompliance { volumes: vec![volume], ..testing::empty_report() };
    let permit = bench.permit(&testing::agent(), Operation::ReportCompliance).unwrap();
    bench.context.report(&permit, testing::request(70), report).await.unwrap();

    portal
}

async fn enable(root: &mut Browser) {
    let values = [("network_unlock.groups", "board"), ("network_unlock.networks", "192.0.2.0/24")];
    assert_eq!(root.save("network-unlock", &values).await.status, 303);
}

/// Creates a binding, has one request answered, and reports the binding as ready.
async fn bind(portal: &Portal) {
    let mut agent = NetworkUnlockServiceClient::new(portal.running.agent().await);
    let device_id = DEVICE.to_string();
    let volume_id = VOLUME.to_string();
    let created = agent.create_binding(v1::CreateBindingRequest { device_id, volume_id }).await;
    let point = Point::from_sec1(&created.unwrap().into_inner().public_key).unwrap();

    let request = ExchangeRequest { device: DEVICE, binding: point.thumbprint(), point };
    let bench = &portal.running.bench;
    let service = NetworkUnlockService::new(Arc::clone(&bench.context), Arc::clone(&bench.sealing));
    let answer = service.answer(&request, ADDRESS.parse().unwrap());
    tokio::time::timeout(WAIT_TIMEOUT, answer).await.unwrap().unwrap();

    let report = v1::ReportBindingRequest {
        request_id: uuid::Uuid::new_v4().to_string(),
        device_id: DEVICE.to_string(),
        binding_id: request.binding.to_string(),
        status: v1::BindingStatus::Ready.into(),
        cause: String::new(),
    };
    agent.report_binding(report).await.unwrap();
}

#[tokio::test]
async fn section_appears_once_enabled_and_only_an_auditor_sees_the_address() {
    let portal = start(UnlockMethod::Password).await;
    let mut root = portal.logged_in("root", &["administrator"]).await;
    let mut auditor = portal.logged_in("audrey", &["auditor"]).await;
    let path = format!("/devices/{DEVICE}");
    assert!(!root.get(&path).await.shows("Drives").body.contains("etwork unlock"));

    enable(&mut root).await;
    root.get(&path).await.shows("has no binding").shows("holdfast-agent status");
    let evidence = auditor.get(&format!("{path}/evidence")).await;
    assert!(!evidence.shows("VOLUMES").body.to_lowercase().contains("network unlock"));

    bind(&portal).await;
    bind(&portal).await;
    let page = root.get(&path).await;
    assert_eq!(page.shows("the boot is set up").body.matches("(audit record ").count(), 1);
    assert!(!page.body.contains(ADDRESS) && !page.body.contains(STOPPED), "{}", page.body);
    auditor.get(&path).await.shows(ADDRESS);
}

#[tokio::test]
async fn lost_machine_is_said_to_have_stopped_only_without_another_unattended_method() {
    for (method, text) in [(UnlockMethod::Password, STOPPED), (UnlockMethod::Tpm, "method: TPM.")] {
        let portal = start(method).await;
        let mut root = portal.logged_in("root", &["administrator"]).await;
        enable(&mut root).await;
        bind(&portal).await;

        let device = DEVICE.to_string();
        let path = format!("/devices/{DEVICE}");
        let mark = [("device", device.as_str()), ("reason", "burglary")];
        assert_eq!(root.act("lost", &mark).await.status, 303);

        for path in [path.clone(), format!("{path}/evidence")] {
            let page = root.get(&path).await;
            page.shows(text).shows("the binding is revoked").shows(ADDRESS);
            assert_eq!(page.body.contains(STOPPED), text == STOPPED, "{}", page.body);
        }

        let mut hugo = portal.logged_in("hugo", DESK).await;
        assert!(!hugo.get(&path).await.shows(text).body.contains(ADDRESS));
    }
}

#[tokio::test]
async fn home_counts_a_stranded_machine_and_links_to_the_reason() {
    const TILE: &str = "Will not boot unattended";
    const LIST: &str = "/reports/key-health?stranded=yes";

    let portal = start(UnlockMethod::Password).await;
    let mut root = portal.logged_in("root", &["administrator"]).await;
    enable(&mut root).await;
    bind(&portal).await;
    assert!(!root.get("/home").await.shows("Compliance").body.contains(TILE));

    let values =
        [("network_unlock.groups", "board"), ("network_unlock.networks", "198.51.100.0/24")];
    assert_eq!(root.save("network-unlock", &values).await.status, 303);
    root.get("/home").await.shows(TILE).shows(LIST);

    let list = root.get(LIST).await;
    assert!(!list.shows("outside network_unlock.networks").body.contains(ADDRESS));
}
