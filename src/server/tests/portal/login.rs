//! Tests of portal logins and session lifetime.

use super::*;

#[tokio::test]
async fn unauthenticated_browser_is_redirected_and_api_client_gets_401() {
    let portal = Portal::start().await;
    let mut stranger = portal.browser();

    let page = stranger.get("/?q=03030303").await;
    assert_eq!((page.status, page.location()), (303, "/login?to=%2F%3Fq%3D03030303"));

    let page = stranger.get("/api/v1/keys?term=03030303").await;
    assert_eq!((page.status, &page.json()["reason"]), (401, &"TOKEN_REQUIRED".into()));
    assert_eq!(page.headers["www-authenticate"], "Bearer");

    let token = format!("Bearer {}", portal.provider.token(DESK));
    let request = http::Request::get("/api/v1/keys?term=03030303").header(AUTHORIZATION, &token);
    let page = stranger.send(request, String::new()).await;
    assert_eq!(page.json()["keys"][0]["protector_id"], PROTECTOR.to_string());

    let body = serde_json::json!({ "reason": "LOST_PIN", "user": "CORP\\bob" });
    let path = format!("/api/v1/keys/{PROTECTOR}/disclose");
    let request = http::Request::post(&path).header(AUTHORIZATION, &token);
    let request = request.header(CONTENT_TYPE, "application/json");
    let page = stranger.send(request, body.to_string()).await;
    assert_eq!(page.json()["recovery_key"], portal.secret.as_str());
}

#[tokio::test]
async fn replayed_or_foreign_login_callback_creates_no_session() {
    let portal = Portal::start().await;
    let mut hugo = portal.browser();
    let answer = portal.begin_login(&mut hugo, "hugo", DESK).await;

    // Another browser did not start this login.
    let mut eve = portal.browser();
    let page = eve.get(&answer).await;
    assert!(page.status == 401 && !eve.cookies.contains_key("__Host-session"), "{}", page.body);

    let _own = portal.begin_login(&mut eve, "eve", &[]).await;
    let page = eve.get(&answer).await;
    assert!(page.status == 401 && page.body.contains("another state"), "{}", page.body);
    assert!(!eve.cookies.contains_key("__Host-session"));

    assert_eq!(hugo.get(&answer).await.location(), "/approvals");
    assert_eq!(hugo.get(&answer).await.location(), "/", "a browser may load it twice");

    // A guest has no account in a configured domain, and no role.
    let answer = portal.begin_login(&mut eve, "eve#EXT#", &["strangers"]).await;
    let page = eve.get(&answer).await;
    assert!(page.status == 403 && page.body.contains("OIDC_NO_ROLE"), "{}", page.body);
}

#[tokio::test]
async fn abandoned_login_is_offered_again_without_an_error() {
    let portal = Portal::start().await;
    let mut hugo = portal.browser();
    let abandoned = portal.begin_login(&mut hugo, "hugo", DESK).await;
    portal.running.bench.clock.forward(Duration::from_secs(60));
    let next_visit = hugo.get("/login?to=%2Fapprovals").await;
    portal.begin_login(&mut hugo, "hugo", DESK).await;
    let older_tab = hugo.get(&abandoned).await;

    // A restart of the browser keeps its tabs, but not its cookies.
    let restored_tab = portal.browser().get(&abandoned).await;
    let password_form = http::Request::post("/login/password")
        .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
        .header("sec-fetch-site", "same-origin");
    let fields = "token=old&name=hugo&password=secret".to_owned();
    let restored_form = portal.browser().send(password_form, fields).await;

    for page in [next_visit, older_tab, restored_tab, restored_form] {
        page.shows("<h1>Log in again</h1>").shows("href=\"/login?to=");
        assert!(!page.body.contains("Error code"), "{}", page.body);
    }
}

#[tokio::test]
async fn login_with_too_many_groups_or_a_provider_outage_shows_advice() {
    let portal = Portal::start().await;
    // Entra ID identifies groups by UUID.
    let groups = |count: u128| (0..count).map(|n| uuid::Uuid::from_u128(n).to_string());
    let groups = |count| groups(count).chain(["help-desk".to_owned()]).collect::<Vec<_>>();
    let most = groups(290);
    let more = groups(330);
    let [most, more] =
        [&most, &more].map(|names| names.iter().map(String::as_str).collect::<Vec<_>>());

    let mut hugo = portal.logged_in("hugo", &most).await;
    assert!(hugo.get("/").await.body.contains("Find a recovery key"));
    let kept: usize = hugo.cookies.values().map(String::len).sum();
    assert!(kept < 500, "the browser keeps {kept} bytes, whatever the token has");

    let mut ida = portal.browser();
    portal.logged_in("hugo", &more).await;
    let omitted = serde_json::json!({ "_claim_names": { "groups": "src1" } });
    let answer = portal.begin_login_with(&mut ida, "ida#EXT#", &[], omitted).await;
    let page = ida.get(&answer).await;
    assert!(page.status == 403 && page.body.contains("there are too many"), "{}", page.body);

    let answer = portal.begin_login(&mut ida, "ida", DESK).await;
    portal.provider.server.set(Behaviour::Fails);
    let page = ida.get(&answer).await;
    assert!(page.status == 503 && page.body.contains("Try again in a minute"), "{}", page.body);
    assert_eq!(hugo.get("/?q=03030303").await.status, 200, "who is logged in goes on");

    portal.provider.server.set(Behaviour::Normal);
    assert_eq!(ida.get(&answer).await.location(), "/approvals", "the same login can go on");
}

#[tokio::test]
async fn logout_and_denial_end_a_session_immediately() {
    let portal = Portal::start().await;
    let mut hugo = portal.logged_in("hugo", DESK).await;
    let mut copy = portal.browser();
    copy.cookies.clone_from(&hugo.cookies);

    let page = copy.get("/").await;
    assert!(page.status == 200 && page.body.contains("hugo"), "{}", page.body);

    let page = hugo.post("/logout", &[("token", &page.field("token"))]).await;
    assert!(page.status == 200 && page.body.contains("logged out"), "{}", page.body);
    assert_eq!(copy.get("/").await.status, 303);

    let mut bea = portal.logged_in("bea", DESK).await;
    let deny = v1::DenyCertificateRequest {
        request_id: uuid::Uuid::new_v4().to_string(),
        subject: format!("oidc/{}#bea", portal.provider.server.issuer),
        reason: "left".to_owned(),
    };
    let mut admin = AdminServiceClient::new(portal.running.alice().await);
    assert!(admin.deny_certificate(deny).await.unwrap().into_inner().changed);

    assert_eq!(bea.get("/?q=03030303").await.status, 303);
    let answer = portal.begin_login(&mut bea, "bea", DESK).await;
    let page = bea.get(&answer).await;
    assert!(page.status == 403 && page.body.contains("CERTIFICATE_DENIED"), "{}", page.body);

    // A session's number can be guessed, but its secret cannot.
    let ida = portal.logged_in("ida", DESK).await;
    let (number, _) = ida.cookies["__Host-session"].split_once('.').unwrap();
    let secret = "07".repeat(32);
    let chosen = ["0", number, "1"].map(|number| format!("{number}.{secret}"));
    let forged = ["", "1.00", "x", "1.1.1."].into_iter().map(str::to_owned);
    for forged in forged.chain(chosen) {
        bea.cookies.insert("__Host-session".to_owned(), forged.clone());
        assert_eq!(bea.get("/").await.status, 303, "{forged}");
    }

    // A login does not reuse a secret that was placed in the browser (session fixation).
    let answer = portal.begin_login(&mut bea, "cleo", DESK).await;
    assert_eq!(bea.get(&answer).await.status, 303);
    assert!(!bea.cookies["__Host-session"].ends_with(&secret));
}

#[tokio::test]
async fn logout_ends_and_audits_a_session_whose_roles_have_expired() {
    let portal = Portal::start().await;
    let bench = &portal.running.bench;
    let mut hugo = portal.logged_in("hugo", DESK).await;
    let token = hugo.get("/").await.field("token");
    let number: u64 = hugo.cookies["__Host-session"].split_once('.').unwrap().0.parse().unwrap();
    let is_stored = || query::session(bench.node.state_store(), number).unwrap().is_some();

    bench.clock.forward(Duration::from_secs(76 * 60));
    let forged = format!("{number}.{}", "07".repeat(32)).parse().unwrap();
    bench.context.end_session(&forged).await.unwrap();
    assert!(is_stored(), "the number alone ends no session");

    let page = hugo.post("/logout", &[("token", &token)]).await;
    assert!(page.status == 200 && !is_stored(), "{}", page.body);

    let records = query::audit_records(bench.node.state_store(), 1, u64::MAX, 1000).unwrap();
    assert_eq!(records.iter().filter(|record| record.action.as_str() == "logout").count(), 1);
}

#[tokio::test]
async fn mass_recovery_banner_is_shown_only_to_users_with_a_role() {
    use holdfast_auth::Operation;
    use holdfast_state::{CommandBody, StartMassRecovery};

    use holdfast_core::crypto::testing::days_from_now;
    use holdfast_core::domain::Actor;
    use holdfast_service::testing as harness;

    let portal = Portal::start().await;
    let bench = &portal.running.bench;
    let [root] = ["root"].map(|name| {
        let Ok(Actor::Oidc(login)) = format!("oidc/https://idp.example#{name}").parse() else {
            panic!("{name}")
        };
        let claims = holdfast_core::domain::LoginClaims::new("", name, ["administrator"]);
        holdfast_auth::Caller::from_token(login, days_from_now(1), claims, None)
    });

    let reason = holdfast_core::domain::Text::name("reason", "INC-9000".to_owned()).unwrap();
    let propose = StartMassRecovery { duration_ms: 3_600_000, reason };
    let permit = bench.permit(&root, Operation::StartMassRecovery).unwrap();
    let body = CommandBody::StartMassRecovery(propose);
    bench.context.propose(&permit, harness::request(61), body).await.unwrap();

    for (subject, groups) in [("hugo", DESK), ("eve", &[])] {
        let page = portal.logged_in(subject, groups).await.get("/audit").await;
        assert!(page.status == 403 && page.body.contains("Log out"), "{}", page.body);
        assert_eq!(page.body.contains("Mass recovery"), subject == "hugo", "{}", page.body);
    }
}

#[tokio::test]
async fn roles_are_rechecked_after_minutes_and_an_old_form_is_rejected() {
    let portal = Portal::start().await;
    let mut hugo = portal.logged_in("hugo", DESK).await;
    let page = hugo.get("/?q=03030303").await;
    let minutes = |minutes: u64| Duration::from_secs(60 * minutes);

    portal.running.bench.clock.forward(minutes(6));
    assert_eq!(hugo.get("/?q=03030303").await.location(), "/login?to=%2F%3Fq%3D03030303");

    let form = [("user", "CORP\\bob")];
    let shown = hugo.disclose(&page, &form).await;
    assert!(shown.body.contains("Recovery key for pc-1"), "it was open already: {}", shown.body);

    portal.running.bench.clock.forward(minutes(10));
    let refused = hugo.disclose(&page, &form).await;
    assert!(refused.status == 401 && refused.body.contains("nothing was done"), "{}", refused.body);
    assert_eq!(disclosures(&portal), ["ok"]);
}

#[tokio::test]
async fn operator_certificate_in_the_browser_logs_the_user_in() {
    let portal = Portal::start().await;
    portal.running.bench.grant(60, "hugo", Role::HelpDesk).await;
    let issue = |ca: &TestCa, name| ca.issue(&CertificateSpec::actor(&operator(name)));
    let mut hugo = portal.browser_with(Some(issue(&portal.running.operators, "hugo")));

    let page = hugo.get("/?q=03030303").await;
    let shown = hugo.disclose(&page, &[("user", "CORP\\bob")]).await;
    assert!(shown.body.contains(portal.secret.split('-').next().unwrap()), "{}", shown.body);
}

#[tokio::test]
async fn logins_are_rate_limited_per_user_and_renewals_are_exempt() {
    const LIMIT: u64 = 3;
    let portal = Portal::start_with("", |config| config.limits.records_per_device = LIMIT).await;
    let bench = &portal.running.bench;
    let logins = || {
        let records = query::audit_records(bench.node.state_store(), 1, u64::MAX, 1000).unwrap();
        records.iter().filter(|record| record.action.as_str() == "login").count() as u64
    };

    let mut hugo = portal.logged_in("hugo", DESK).await;
    let key: holdfast_auth::SessionKey = hugo.cookies["__Host-session"].parse().unwrap();
    let session = async || bench.context.session(&key).await.unwrap().unwrap();
    let first = session().await;

    for _ in 1..LIMIT {
        portal.logged_in("hugo", DESK).await;
    }
    let log_in = async |browser: &mut Browser, groups: &[&str]| {
        let answer = portal.begin_login(browser, "hugo", groups).await;
        browser.get(&answer).await
    };
    let refused = log_in(&mut portal.browser(), DESK).await;
    assert!(refused.status == 429 && refused.body.contains("TOO_MANY_RECORDS"), "{}", refused.body);
    // A change of roles would also create a record.
    assert_eq!(log_in(&mut hugo, &["auditor"]).await.status, 429);
    assert_eq!(logins(), LIMIT);

    assert_eq!(log_in(&mut hugo, DESK).await.status, 303);
    assert_eq!(session().await.renewed_at, first.renewed_at, "no log entry within a minute");

    bench.clock.forward(Duration::from_secs(60));
    assert_eq!(log_in(&mut hugo, DESK).await.status, 303);
    assert!(session().await.renewed_at > first.renewed_at);
    portal.logged_in("ida", DESK).await;
}
