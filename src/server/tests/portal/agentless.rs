//! Tests of the pages for Windows computers without the agent.

use holdfast_core::domain::{DeviceId, ProtectorId, Text, limits};
use holdfast_service::ImportMode;
use v1::cluster_service_client::ClusterServiceClient;

use super::browser::Page;
use super::*;

const DOMAIN: &str = "corp.example";
const SCRAPPED: &str = "/devices?status=unmanaged&directory=scrapped";
const DISCLOSED: &str = "/reports/disclosed-not-rotated";

/// A portal with a sync service.
pub(super) struct Fleet {
    pub(super) portal: Portal,
    sync: ClusterServiceClient<tonic::transport::Channel>,
}

fn computer(number: u8, system: &str, keys: v1::DirectoryKeys) -> v1::DirectoryComputer {
    v1::DirectoryComputer {
        computer_id: uuid::Uuid::from_u128(number.into()).to_string(),
        name: format!("ws-{number}"),
        operating_system: system.to_owned(),
        keys: keys.into(),
        ..Default::default()
    }
}

fn device(number: u8) -> DeviceId {
    DeviceId::of_name(&format!("ws-{number}.{DOMAIN}"))
}

fn key(number: u8) -> ProtectorId {
    ProtectorId::from_bytes([0x40 + number; 16])
}

/// Returns the numbers of the computers `ws-N` on a page.
fn listed(page: &Page) -> Vec<u8> {
    assert_eq!(page.status, 200, "{}", page.body);
    let names = page.body.split(">ws-").skip(1);
    names.map(|rest| rest.split('.').next().unwrap().parse().unwrap()).collect()
}

/// Returns these computers: 1 has a key in the directory, 2 has none, 3 has one from elsewhere, 4
/// is a server, 5 is disabled, 6 is gone, and 7 runs Linux.
fn directory() -> Vec<v1::DirectoryComputer> {
    use v1::DirectoryKeys::{None, Stored};
    vec![
        computer(1, "Windows 11 Pro", Stored),
        computer(2, "Windows <b>11", None),
        computer(3, "Windows 10 Pro", None),
        computer(4, "Windows Server 2022", None),
        v1::DirectoryComputer { disabled: true, ..computer(5, "Windows 10 Pro", Stored) },
        computer(7, "pc-linux-gnu", None),
    ]
}

impl Fleet {
    pub(super) async fn start() -> Self {
        let portal = Portal::start().await;
        let importer = may_import(&portal.running.bench).await;
        let service = importer.caller().actor().clone();
        let sync = ClusterServiceClient::new(
            portal.running.connect(&portal.running.operators, &service).await,
        );

        let mut fleet = Self { portal, sync };
        for number in [1, 3, 5, 6] {
            fleet.import(number, number).await;
        }
        fleet.list(directory()).await.unwrap();
        fleet.report().await;
        fleet
    }

    async fn import(&self, computer: u8, key_number: u8) {
        let bench = &self.portal.running.bench;
        let mut import =
            sealed_import(bench, device(computer), key(key_number), &self.portal.secret);
        import.host_name = Text::name("name", format!("ws-{computer}.{DOMAIN}")).unwrap();
        bench
            .escrow
            .import(&may_import(bench).await, vec![import], ImportMode::Fill)
            .await
            .unwrap();
    }

    async fn list(&mut self, computers: Vec<v1::DirectoryComputer>) -> Result<(), tonic::Status> {
        let request = v1::ReportComputersRequest {
            domain: DOMAIN.to_owned(),
            computers,
            complete_from: uuid::Uuid::nil().to_string(),
            complete_through: uuid::Uuid::max().to_string(),
        };
        self.sync.report_computers(request).await.map(drop)
    }

    async fn report(&mut self) {
        let report = v1::SyncReport {
            source: "dc1".to_owned(),
            outcome: v1::SyncOutcome::Succeeded.into(),
            certificate_not_after_ms: 1 << 42,
            domain: DOMAIN.to_owned(),
            ..Default::default()
        };
        let request_id = uuid::Uuid::new_v4().to_string();
        self.sync
            .report_sync(v1::ReportSyncRequest { request_id, report: Some(report) })
            .await
            .unwrap();
    }

    pub(super) async fn disclose(&self, key_number: u8) {
        let mut desk = self.portal.logged_in("hugo", &["advanced-help-desk"]).await;
        let path = format!("/keys/{}", key(key_number));
        let page = desk.get(&path).await;
        let (token, id) = (page.field("token"), page.field("request_id"));
        let fields = [("token", token.as_str()), ("request_id", &id), ("reason", "LOST_PIN")];
        assert_eq!(desk.post(&format!("{path}/disclose"), &fields).await.status, 200);
    }
}

#[tokio::test]
async fn home_counts_what_its_list_has_and_is_unknown_once_the_sync_is_overdue() {
    let fleet = Fleet::start().await;
    let mut root = fleet.portal.logged_in("root", &["administrator"]).await;
    let list = "/reports/computers-without-key";

    let home = root.get("/home").await;
    home.shows("<strong>2</strong> with a key").shows("<strong>1</strong> without");
    home.shows("1 server without a key");
    let page = root.get(list).await;
    assert_eq!(listed(&page), [2]);
    assert!(!page.body.contains("<b>"));
    assert_eq!(listed(&root.get("/reports/servers-without-key").await), [4]);
    assert_eq!(root.get(&format!("{list}?group=x")).await.status, 400);

    fleet.import(2, 2).await;
    root.get("/home").await.shows("<strong>0</strong> without");

    fleet.portal.running.bench.clock.forward(Duration::from_millis(limits::SYNC_OVERDUE_MS));
    let mut root = fleet.portal.logged_in("root", &["administrator"]).await;
    root.get("/home").await.shows("<strong>unknown");
    root.get(list).await.shows("incomplete or outdated");
}

#[tokio::test]
async fn unchanged_listing_writes_nothing_and_an_invalid_one_is_refused() {
    let mut fleet = Fleet::start().await;
    let position =
        |fleet: &Fleet| fleet.portal.running.bench.context.state_meta().unwrap().position;
    let before = position(&fleet);

    fleet.list(directory()).await.unwrap();
    let unexamined = directory().into_iter().map(|old| v1::DirectoryComputer { keys: 0, ..old });
    fleet.list(unexamined.collect()).await.unwrap();

    let valid = computer(1, "", v1::DirectoryKeys::None);
    let dotted = v1::DirectoryComputer { name: "a.b".to_owned(), ..valid.clone() };
    for invalid in [vec![dotted], vec![valid; limits::MAX_IMPORTED_KEYS + 1]] {
        assert_eq!(fleet.list(invalid).await.unwrap_err().code(), tonic::Code::InvalidArgument);
    }
    assert_eq!(position(&fleet), before);
}

#[tokio::test]
async fn list_shows_the_directory_and_retires_the_scrapped_computers() {
    let fleet = Fleet::start().await;
    let mut root = fleet.portal.logged_in("root", &["administrator"]).await;

    let page = root.get("/devices?status=unmanaged").await;
    page.shows("Windows 11 Pro").shows("Not in the directory").shows("<small>Active Directory");
    assert!(!page.body.contains("/actions/rotate"));
    assert_eq!(listed(&root.get("/devices?os=Windows+10").await), [3, 5]);
    assert_eq!(listed(&root.get("/devices?self_service=no").await), [1, 3, 5, 6]);

    let form = format!("/actions/key-assign?device={}&key_id={}", device(1), key(1));
    let form = root.get(&form).await;
    let (token, id) = (form.field("token"), form.field("request_id"));
    let (device_id, key_id) = (device(1).to_string(), key(1).to_string());
    let fields = [
        ("token", &*token),
        ("request_id", &id),
        ("device", &device_id),
        ("key_id", &key_id),
        ("user", "CORP\\al"),
    ];
    assert_eq!(root.post("/actions/key-assign", &fields).await.status, 303);
    assert_eq!(listed(&root.get("/devices?self_service=yes").await), [1]);

    root.get("/home").await.shows("<strong>2</strong> <span>Disabled or gone");
    let page = root.get(SCRAPPED).await;
    assert_eq!(listed(page.shows("Retire all")), [5, 6]);

    let back: String = form_urlencoded::byte_serialize(SCRAPPED.as_bytes()).collect();
    let form = root.get(&format!("/actions/retire?all=yes&back={back}")).await;
    let (token, progress) = (form.field("token"), form.field("progress").replace("&#34;", "\""));
    let id = form.field("request_id");
    let fields = [
        ("token", &*token),
        ("request_id", &id),
        ("progress", &progress),
        ("all", "yes"),
        ("back", SCRAPPED),
        ("reason", "scrapped"),
    ];
    root.post("/actions/retire", &fields).await.shows("The action is complete");
    assert_eq!(listed(&root.get("/devices?status=retired").await), [5, 6]);
    assert!(!root.get("/home").await.body.contains("Disabled or gone"));
}

#[tokio::test]
async fn search_by_a_second_computer_names_the_one_that_stores_the_key() {
    let fleet = Fleet::start().await;
    fleet.import(2, 1).await;
    let mut desk = fleet.portal.logged_in("hugo", &["advanced-help-desk"]).await;

    for (computer, names) in [(1, &[1][..]), (2, &[2, 1])] {
        let page = desk.get(&format!("/?q=ws-{computer}")).await;
        page.shows(&format!("/keys/{}", key(1)));
        assert_eq!(listed(&page), names);
    }
}

#[tokio::test]
async fn only_the_selected_keys_are_recorded_as_replaced() {
    let fleet = Fleet::start().await;
    fleet.import(1, 11).await;
    for number in [1, 11, 3] {
        fleet.disclose(number).await;
    }
    let mut root = fleet.portal.logged_in("root", &["administrator"]).await;

    let page = root.get(DISCLOSED).await;
    assert_eq!(listed(&page), [1, 1, 3]);
    page.shows("Remove-BitLockerKeyProtector").shows(&key(11).to_string().to_uppercase());
    assert!(!page.body.contains("/actions/rotate"));

    let selection = format!("device={}/{}&device={}/{}", device(1), key(1), device(3), key(3));
    let form = root.get(&format!("/actions/key-replaced?{selection}")).await;
    form.shows(&format!("{{{}}}", key(1).to_string().to_uppercase()));
    assert_eq!(root.submit(form.shows("None yet"), "/actions/key-replaced").await.status, 303);
    assert_eq!(listed(&root.get(DISCLOSED).await), [1]);
    root.get("/home").await.shows("<strong>1</strong> <span>Key disclosed");
}

#[tokio::test]
async fn reports_and_the_period_summary_state_what_needs_the_agent() {
    let fleet = Fleet::start().await;
    fleet.disclose(3).await;
    let mut root = fleet.portal.logged_in("root", &["administrator"]).await;
    let form = root.get(&format!("/actions/lost?device={}", device(5))).await;
    let (token, id, lost) = (form.field("token"), form.field("request_id"), device(5).to_string());
    let fields =
        [("token", &*token), ("request_id", &id), ("device", &lost), ("reason", "<i>train")];
    assert_eq!(root.post("/actions/lost", &fields).await.status, 303);

    root.get("/reports/encrypted-without-key").await.shows("nothing about the 4 computers");
    let csv = root.get("/reports/enterprise-compliance?format=csv&computer=ws-").await;
    csv.shows("\n0,,,,,0,");

    let mut ada = fleet.portal.logged_in("ada", &["auditor"]).await;
    let page = ada.get("/audit/period").await;
    assert_eq!(listed(page.shows("train").shows("43434343")), [3, 5, 5]);
    assert!(!page.body.contains("<i>"));
    assert_eq!(listed(&ada.get("/audit/period?until=2001-01-01").await), [5]);
    assert_eq!(ada.get("/audit/period?since=x").await.status, 400);
}
