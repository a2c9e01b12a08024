//! Tests of login links.

use holdfast_core::domain::Fingerprint;
use sha2::{Digest as _, Sha256};

use super::browser::Page;
use super::*;
use crate::tests::denials::deny;

const SEARCH: &str = "/?q=03030303";

/// A login link, split as a browser splits it.
struct Link {
    path: String,
    fragment: String,
}

/// Makes hugo a member of the help desk, and returns his connection and his certificate's
/// fingerprint.
async fn hugo(portal: &Portal) -> (Channel, Fingerprint) {
    portal.running.bench.grant(60, "hugo", Role::HelpDesk).await;
    let issued = portal.running.operators.issue(&CertificateSpec::actor(&operator("hugo")));
    let fingerprint = Fingerprint::of(&issued.certificate);
    (portal.running.connect_with(issued).await, fingerprint)
}

async fn create(portal: &Portal, channel: &Channel) -> Link {
    let secret: [u8; 32] = rand::random();
    let request = v1::CreateLoginLinkRequest {
        request_id: uuid::Uuid::new_v4().to_string(),
        digest: Sha256::digest(secret).to_vec().into(),
    };

    let mut client = AdminServiceClient::new(channel.clone());
    let link = client.create_login_link(request.clone()).await.unwrap().into_inner();
    assert_eq!(client.create_login_link(request).await.unwrap().into_inner(), link, "a retry");

    let chain =
        holdfast_core::crypto::read_pem_chain(&portal.running.bench.dir.path().join("portal.pem"));
    assert_eq!(&link.portal_fingerprint[..], Fingerprint::of(&chain.unwrap()[0]).as_bytes());

    let (path, number) = link.url_prefix.strip_prefix(URL).unwrap().split_once('#').unwrap();
    Link { path: path.to_owned(), fragment: format!("{number}{}", hex::encode(secret)) }
}

async fn follow(browser: &mut Browser, link: &Link) -> Page {
    let page = browser.get(&link.path).await;
    let token = page.field("token");
    let user = page.field("user");
    browser
        .post("/login/link", &[("token", &token), ("user", &user), ("link", &link.fragment)])
        .await
}

async fn logged_in(portal: &Portal, channel: &Channel) -> Browser {
    let mut browser = portal.browser();
    let page = follow(&mut browser, &create(portal, channel).await).await;
    assert_eq!((page.status, page.location()), (303, "/"), "{}", page.body);
    browser
}

#[tokio::test]
async fn link_logs_in_its_creator_once_and_only_through_the_confirmed_form() {
    let (portal, mut public) = super::ports::with_self_service().await;
    let (channel, fingerprint) = hugo(&portal).await;
    let link = create(&portal, &channel).await;
    let mut browser = portal.browser();

    // None of these requests uses the link.
    assert_eq!(public.get(&link.path).await.status, 404);
    assert_eq!(public.post("/login/link", &[("link", &link.fragment)]).await.status, 404);
    let forged = [("token", "guessed"), ("user", "hugo"), ("link", &link.fragment)];
    assert!(browser.post("/login/link", &forged).await.body.contains("FOREIGN_FORM"));

    let renamed =
        Link { path: link.path.replace("hugo", "alice"), fragment: link.fragment.clone() };
    assert_eq!(follow(&mut browser, &renamed).await.status, 403);

    browser.cookies.insert("__Host-session".to_owned(), link.fragment.clone());
    assert_eq!(browser.get(SEARCH).await.status, 303, "a link is no session");

    assert_eq!(follow(&mut browser, &link).await.status, 303);
    let again = follow(&mut portal.browser(), &link).await;
    assert!(again.status == 403 && again.body.contains("LOGIN_LINK_INVALID"), "{}", again.body);

    public.cookies = browser.cookies.clone();
    assert_eq!(public.get("/me").await.status, 303);

    let page = browser.get(SEARCH).await;
    assert_eq!(browser.disclose(&page, &[("user", "CORP\\bob")]).await.status, 200);
    assert_eq!(browser.get("/audit").await.status, 403);
    let command = format!("/login/command?port=8400&state=s1&challenge={}", "07".repeat(32));
    assert_eq!(browser.get(&command).await.status, 403);

    let cookies = browser.cookies.clone();
    assert!(!browser.submit(&page, "/logout").await.body.contains("identity provider"));
    browser.cookies = cookies;
    assert_eq!(browser.get(SEARCH).await.status, 303);

    let bench = &portal.running.bench;
    let records = query::audit_records(bench.node.state_store(), 1, u64::MAX, 1000).unwrap();
    let actions = records.iter().filter(|record| record.actor == Some(operator("hugo")));
    let actions =
        actions.map(|record| record.action.as_str()).filter(|action| action.starts_with("log"));
    assert_eq!(actions.collect::<Vec<_>>(), ["login-link", "login", "logout"]);

    let proposed = bench.staged().proposed.lock().clone();
    let disclosure = proposed
        .iter()
        .find(|command| matches!(command.body, holdfast_state::CommandBody::Disclose(_)));
    assert_eq!(disclosure.unwrap().certificate, Some(fingerprint.into()));
}

#[tokio::test]
async fn link_expires_after_five_minutes_and_its_session_after_eight_hours() {
    let portal = Portal::start().await;
    let (channel, _) = hugo(&portal).await;
    let late = create(&portal, &channel).await;
    let mut browser = logged_in(&portal, &channel).await;

    portal.running.bench.clock.forward(Duration::from_secs(5 * 60));
    assert_eq!(follow(&mut portal.browser(), &late).await.status, 403);

    portal.running.bench.clock.forward(Duration::from_secs(7 * 3600));
    assert_eq!(browser.get("/home").await.status, 200);

    portal.running.bench.clock.forward(Duration::from_secs(3600));
    assert_eq!(browser.get("/home").await.status, 303);
}

#[tokio::test]
async fn session_of_a_link_ends_with_the_denial_of_its_certificate_or_the_trust_in_its_ca() {
    let portal = Portal::start().await;
    let (channel, fingerprint) = hugo(&portal).await;
    let unused = create(&portal, &channel).await;
    let mut denied = logged_in(&portal, &channel).await;
    let other = portal.running.connect(&portal.running.operators, &operator("hugo")).await;
    let mut other = logged_in(&portal, &other).await;

    deny(&portal.running, &fingerprint.to_string()).await;
    assert_eq!(denied.get(SEARCH).await.status, 303);
    assert_eq!(follow(&mut denied, &unused).await.status, 403);
    assert_eq!(other.get(SEARCH).await.status, 200);

    let running = &portal.running;
    let next = TestCa::new("next").authority();
    let next = Authorities::new(running.bench.ca.authority(), running.agents.authority(), next);
    running.authorities.replace(&next.unwrap()).unwrap();
    assert_eq!(other.get(SEARCH).await.status, 303);
}

#[tokio::test]
async fn link_is_no_second_factor() {
    for setting in ["oidc.second_factor_amr = ['otp']", "oidc.second_factor_acr = ['gold']"] {
        let portal = Portal::start_with(setting, |_| ()).await;
        let mut browser = logged_in(&portal, &hugo(&portal).await.0).await;
        let page = browser.get(SEARCH).await;
        let refused = browser.disclose(&page, &[("user", "CORP\\bob")]).await;
        assert!(refused.body.contains("second factor"), "{}", refused.body);
        assert!(disclosures(&portal).is_empty());
    }
}
