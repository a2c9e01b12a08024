//! Tests of the search, the filters, the groups and the actions on all matching devices.

use holdfast_core::domain::DeviceId;

use super::browser::Page;
use super::*;

const ADMINISTRATOR: &[&str] = &["administrator"];

/// Reports the device `lt-N` with an unencrypted drive, and returns its id. The names and the
/// serial numbers repeat after 200.
async fn report(portal: &Portal, n: u8, user: &str, system: &str, agent: &str) -> String {
    let id = DeviceId::from_bytes([n; 16]);
    let volume = v1::VolumeCompliance {
        volume_id: id.to_string(),
        volume_kind: v1::VolumeKind::OperatingSystem.into(),
        encryption_state: v1::EncryptionState::NotEncrypted.into(),
        ..Default::default()
    };
    let data = v1::VolumeCompliance {
        volume_id: uuid::Uuid::new_v4().to_string(),
        volume_kind: v1::VolumeKind::FixedData.into(),
        ..volume.clone()
    };

    let report = v1::ReportComplianceRequest {
        request_id: uuid::Uuid::new_v4().to_string(),
        device_id: id.to_string(),
        host_name: format!("lt-{}", n % 200),
        serial_number: format!("PF3X{}K9", n % 200),
        operating_system: system.to_owned(),
        agent_version: agent.to_owned(),
        users: vec![v1::User { domain: "CORP".to_owned(), name: user.to_owned() }],
        volumes: vec![volume, data],
        ..Default::default()
    };

    let channel = portal.running.connect(&portal.running.agents, &Actor::Agent(id)).await;
    v1::compliance_service_client::ComplianceServiceClient::new(channel)
        .report_compliance(report)
        .await
        .unwrap();
    id.to_string()
}

/// Returns the numbers of the devices `lt-N` that a page links to.
fn listed(page: &Page) -> Vec<u8> {
    assert_eq!(page.status, 200, "{}", page.body);
    page.body
        .split("\">lt-")
        .skip(1)
        .map(|rest| rest.split('<').next().unwrap().parse().unwrap())
        .collect()
}

#[tokio::test]
async fn search_finds_parts_in_any_order_within_the_scope_and_is_audited() {
    let portal = Portal::start().await;
    let amara = report(&portal, 20, "amara.bernard", "", "").await;
    report(&portal, 21, "Émile.bernard", "", "").await;
    let mut hugo = portal.logged_in("hugo", DESK).await;

    for text in ["amara", "Amara+Bernard", "BERNARD,+ama", "3x20k", "lt-2+amara", "lt-20"] {
        assert_eq!(listed(&hugo.get(&format!("/?q={text}")).await), [20], "{text}");
    }
    assert_eq!(listed(&hugo.get("/?q=bernard").await), [20, 21]);
    assert_eq!(listed(&hugo.get("/?q=%C3%A9mile").await), [21]);

    hugo.get("/?q=am").await.shows("Nothing matches").shows("at least 3");
    assert_eq!(hugo.get("/devices?search=am").await.status, 400);

    let mut ada = portal.logged_in("ada", &["auditor"]).await;
    ada.get("/audit/log").await.shows("Amara Bernard");
    assert_eq!(listed(&ada.get("/?q=amara").await), [20]);
    assert_eq!(ada.get("/?q=0a0b0c0d").await.shows("help").status, 403);

    let mut root = portal.logged_in("root", ADMINISTRATOR).await;
    for group in ["berlin", "lyon"] {
        root.act("group-create", &[("group", group)]).await;
    }
    root.act("group-add", &[("device", &amara), ("group", "berlin")]).await;

    let grant = v1::GrantRoleRequest {
        request_id: uuid::Uuid::new_v4().to_string(),
        grantee: "group/site".to_owned(),
        role: v1::Role::HelpDesk.into(),
        groups: vec!["berlin".to_owned()],
    };
    v1::admin_service_client::AdminServiceClient::new(portal.running.alice().await)
        .grant_role(grant)
        .await
        .unwrap();

    let mut bea = portal.logged_in("bea", &["site"]).await;
    assert_eq!(listed(&bea.get("/?q=bernard").await), [20]);
    assert!(!bea.get("/groups").await.shows("berlin").body.contains("lyon"));
}

#[tokio::test]
async fn lists_filter_by_system_agent_loss_and_policy_draft() {
    let portal = Portal::start().await;
    let lost = report(&portal, 20, "al", "Windows 11 Pro", "1.1").await;
    let other = report(&portal, 21, "al", "Ubuntu 24.04", "1.10").await;
    let mut root = portal.logged_in("root", ADMINISTRATOR).await;

    let home = root.get("/home").await.body;
    assert!(!home.contains("<strong>0<") && !home.contains("status=lost"), "{home}");

    root.act("group-create", &[("group", "lab")]).await;
    root.act("group-add", &[("device", &lost), ("group", "lab")]).await;
    root.act("lost", &[("device", &lost), ("reason", "on a train")]).await;
    root.get("/home").await.shows("status=lost\"><strong>1<");

    for path in ["/devices?os=windows", "/devices?agent=1.1", "/devices?status=lost", "/?q=3x20"] {
        assert_eq!(listed(root.get(path).await.shows(">Lost</span>")), [20], "{path}");
    }

    root.act("exemption-request", &[("device", &lost), ("reason", "Repair")]).await;
    root.get("/exemptions").await.shows(">Lost</span>");

    root.get("/devices").await.shows("value=\"Ubuntu 24.04\"").shows("value=\"1.10\"");
    root.get("/devices?status=lost&format=csv").await.shows("\"Lost\"").shows("\"Yes\"");
    root.get("/reports/computer-drives?user=al")
        .await
        .shows("4 rows for 2 devices")
        .shows(">Lost</span>");
    assert_eq!(
        root.get("/reports/computer-compliance?user=al").await.location(),
        "/devices?user=al"
    );

    let rules =
        "[groups.lab]\r\nencrypt_operating_system='required'\r\nencrypt_fixed_data='required'";
    let draft: String = form_urlencoded::byte_serialize(rules.as_bytes()).collect();
    let path = format!("/devices?draft={draft}");
    assert_eq!(
        listed(root.get(&path).await.shows("not in force").shows(">Compliant</span>")),
        [21]
    );
    root.get(&format!("{path}&status=non-compliant")).await.shows("Nothing matches");
    root.get(&format!("{path}&status=compliant&format=csv")).await.shows(&other);
}

#[tokio::test]
async fn mistyped_group_gets_no_token_and_a_form_issues_only_one() {
    let portal = Portal::start().await;
    let mut root = portal.logged_in("root", ADMINISTRATOR).await;
    for group in ["berlin", "unused"] {
        root.act("group-create", &[("group", group)]).await;
    }

    let form = root.get("/actions/token").await;
    let token = form.shows("<option value=\"berlin\"").field("token");
    let id = form.field("request_id");
    let values = |group| {
        [("token", &*token), ("request_id", &*id), ("group", group), ("count", "5"), ("days", "1")]
    };

    assert_eq!(
        root.post("/actions/token", &values("berlni")).await.shows("does not exist").status,
        400
    );

    assert_eq!(root.post("/actions/token", &values("berlin")).await.status, 200);
    let again = root.post("/actions/token", &values("berlin")).await;
    root.get(again.location()).await.shows("no second one").shows("1–1 of 1");

    assert_eq!(root.get("/groups").await.body.matches("/actions/group-delete").count(), 1);
    root.act("group-delete", &[("group", "berlin")]).await.shows("is in use");
    root.act("group-delete", &[("group", "unused")]).await;
    root.get("/groups").await.shows("1–1 of 1");
}

/// Submits the form of an action on all matches, and its further steps.
async fn confirm(root: &mut Browser, mut page: Page, action: &str, value: (&str, &str)) -> Page {
    loop {
        let back = page.field("back");
        let progress = page.field("progress").replace("&#34;", "\"");
        page = root
            .act(action, &[("all", "yes"), ("back", &back), ("progress", &progress), value])
            .await;
        if !page.body.contains("id=\"go-on\"") {
            return page;
        }
    }
}

#[tokio::test]
async fn action_on_all_matches_states_their_number_and_asks_again_if_they_change() {
    let portal = Portal::start().await;
    for n in 20..80 {
        report(&portal, n, "al", "Fedora", "1").await;
    }
    let mut root = portal.logged_in("root", ADMINISTRATOR).await;

    assert_eq!(listed(root.get("/?q=pf3x").await.shows("60 computers match")).len(), 20);
    root.get("/devices?os=Fedora").await.shows("Select all 60 devices");

    let form = root.get("/actions/retire?all=yes&back=/devices%3Fos=Fedora").await;
    form.shows("This applies to 60 devices").shows("Operating system: Fedora");
    let invalid = confirm(&mut root, form, "retire", ("reason", "")).await;
    invalid.shows("60 devices left").shows("aria-invalid");

    let full = report(&portal, 80, "al", "Fedora", "1").await;
    let changed = confirm(&mut root, invalid, "retire", ("reason", "Sold")).await;
    changed.shows("continue with 61 devices");
    root.get("/devices?status=retired").await.shows("Nothing matches");

    confirm(&mut root, changed, "retire", ("reason", "Sold")).await.shows("is complete");
    root.get("/devices?status=retired").await.shows("1–50 of 61");

    for n in 0..=holdfast_core::domain::limits::MAX_DEVICE_GROUPS {
        let group = format!("g{n}");
        root.act("group-create", &[("group", &group)]).await;
        root.act("group-add", &[("device", &full), ("group", &group)]).await;
    }

    let form = root.get("/actions/group-add?all=yes&back=/devices").await;
    let partly = confirm(&mut root, form, "group-add", ("group", "g16")).await;
    assert_eq!(
        listed(partly.shows("Changed</dt><dd>61 devices").shows("Refused</dt><dd>1 device<")),
        [80]
    );
}

#[tokio::test]
async fn retired_devices_are_deleted_in_one_action_and_each_needs_its_approval() {
    let portal = Portal::start_with_two_people().await;
    let mut root = portal.logged_in("root", ADMINISTRATOR).await;
    let mut rita = portal.logged_in("rita", ADMINISTRATOR).await;
    for n in 20..23 {
        let device = report(&portal, n, "al", "Debian", "1").await;
        let values = [("device", device.as_str()), ("reason", "Sold")];
        root.act("retire", &values).await;
        if n == 22 {
            root.act("hold", &values).await;
        }
    }

    assert!(!root.get("/devices").await.body.contains("/actions/delete"));
    root.get("/devices?retired=1").await.shows("Nothing matches");
    assert_eq!(listed(root.get("/devices?retired=0").await.shows("/actions/delete")), [20, 21, 22]);

    let form = root.get("/actions/delete?all=yes&back=/devices%3Fretired=0").await;
    form.shows("This applies to 3 devices").shows("Days retired: 0");
    let result = confirm(&mut root, form, "delete", ("reason", "Shredded")).await;
    result.shows("second administrator</dt><dd>2 devices").shows("A legal hold covers");
    root.get("/destruction").await.shows("No deletion");

    let form = rita.get("/actions/change-approve?number=2").await;
    form.shows("Days since the device was retired: 0");
    rita.submit(&form, "/actions/change-approve").await;
    root.get("/destruction").await.shows("Delete the device lt-2");

    let form = root.get("/actions/deletion-cancel?all=yes&back=/devices%3Fretired=0").await;
    let result = confirm(&mut root, form, "deletion-cancel", ("reason", "")).await;
    result.shows("is complete").shows("Changed</dt><dd>1 device<");
    root.get("/destruction").await.shows("No deletion");
}

#[tokio::test]
async fn reinstalled_device_is_found_newest_first_and_its_old_record_is_retired_in_one_action() {
    let portal = Portal::start().await;
    let old = report(&portal, 20, "amara", "Debian", "1").await;
    report(&portal, 21, "al", "Debian", "1").await;
    portal.running.bench.clock.forward(std::time::Duration::from_secs(1));
    let new = report(&portal, 220, "amara", "Fedora", "1").await;
    let mut root = portal.logged_in("root", ADMINISTRATOR).await;

    assert_eq!(listed(root.get("/reports/replaced-devices").await.shows("Retire all")), [20, 20]);

    let form = root.get("/actions/retire?all=yes&back=/reports/replaced-devices").await;
    form.shows("This applies to 1 device");
    confirm(&mut root, form, "retire", ("reason", "Reinstalled")).await.shows("is complete");
    root.get("/devices?status=retired").await.shows(&old);
    root.get("/reports/replaced-devices").await.shows("Nothing matches");

    let page = portal.logged_in("hugo", DESK).await.get("/?q=lt-20").await;
    assert!(page.shows("Retired").body.find(&new).unwrap() < page.body.find(&old).unwrap());
}

#[tokio::test]
async fn denial_by_a_name_of_several_devices_needs_a_choice() {
    let portal = Portal::start().await;
    report(&portal, 20, "amara", "", "").await;
    let id = report(&portal, 220, "al", "", "").await;
    let mut root = portal.logged_in("root", ADMINISTRATOR).await;

    let page =
        root.act("deny", &[("kind", "device"), ("subject", "PF3X20K9"), ("reason", "x")]).await;
    assert_eq!(page.shows("choose one").shows(&id).status, 400);

    let chosen = root.act("deny", &[("subject", &format!("agent/{id}")), ("reason", "x")]).await;
    assert_eq!(chosen.status, 303, "{}", chosen.body);
}

#[tokio::test]
async fn exemption_of_several_devices_replaces_no_decision() {
    let portal = Portal::start().await;
    let decided = report(&portal, 20, "amara", "", "").await;
    let other = report(&portal, 21, "amara", "", "").await;
    let mut root = portal.logged_in("root", ADMINISTRATOR).await;

    let seen = root.get(&format!("/actions/exempt?device={decided}")).await.field("seen");
    let single =
        [("device", decided.as_str()), ("days", "3650"), ("reason", "Lab"), ("seen", &seen)];
    assert_eq!(root.act("exempt", &single).await.status, 303);

    let seen =
        root.get(&format!("/actions/exempt?device={decided}&device={other}")).await.field("seen");
    let both =
        [single[0], ("device", &other), ("days", "1"), ("reason", "Repair"), ("seen", &seen)];
    assert_eq!(listed_refusals(root.act("exempt", &both).await), [20]);
}

/// Returns the devices that remain on the form of an action that was refused for some.
fn listed_refusals(page: Page) -> Vec<u8> {
    assert_eq!(page.shows("succeeded for 1 of").status, 409);
    listed(&Page { status: 200, ..page })
}

#[tokio::test]
async fn merge_offers_the_devices_that_a_name_fits() {
    let portal = Portal::start().await;
    let first = report(&portal, 20, "amara", "", "").await;
    report(&portal, 220, "amara", "", "").await;
    let mut root = portal.logged_in("root", ADMINISTRATOR).await;

    let page = root.act("merge", &[("device", &DEVICE.to_string()), ("into", "lt-20")]).await;
    page.shows("choose one").shows(&format!("<option value=\"{first}\">lt-20"));
}

#[tokio::test]
async fn merge_shows_even_the_only_match_of_a_name_before_it_merges() {
    let portal = Portal::start().await;
    let old = DEVICE.to_string();
    let only = report(&portal, 20, "amara", "", "").await;
    let mut root = portal.logged_in("root", ADMINISTRATOR).await;

    let page = root.act("merge", &[("device", &old), ("into", "lt-20")]).await;
    page.shows(&format!("<option value=\"{only}\">lt-20")).shows("groups: none");
    assert_eq!(page.shows("gains access to imported keys").status, 400);

    let merged = root.act("merge", &[("device", &old), ("into", &only)]).await;
    assert_eq!(merged.location(), format!("/devices/{old}?done=merge"));
}

#[tokio::test]
async fn new_group_differs_from_the_others_in_more_than_case() {
    let portal = Portal::start().await;
    let mut root = portal.logged_in("root", ADMINISTRATOR).await;
    assert_eq!(root.act("group-create", &[("group", "berlin")]).await.status, 303);
    root.act("group-create", &[("group", "Berlin")]).await.shows("exists already as berlin");
}
