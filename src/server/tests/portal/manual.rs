//! Tests of the manual in the portal, which shows the pages of this checkout.

use super::ports::with_self_service;
use super::*;

#[tokio::test]
async fn reference_on_a_page_leads_to_its_heading() {
    let portal = Portal::start().await;
    let mut auditor = portal.logged_in("ada", &["auditor"]).await;

    let link = "/manual?heading=Verify%20an%20export";
    auditor.get("/audit/verify").await.shows(link).shows("href=\"/manual\"");

    let redirect = auditor.get(link).await;
    let (path, anchor) = redirect.location().split_once('#').unwrap();
    auditor.get(path).await.shows(&format!("id=\"{anchor}\">Verify an export<"));

    assert_eq!(auditor.get("/manual").await.location(), "/manual/SUMMARY.md");
    let diagram = auditor.get("/manual/start/concepts.svg").await;
    assert_eq!(diagram.headers[CONTENT_TYPE], "image/svg+xml");

    for path in ["/manual/../README.md", "/manual/%2e%2e%2fREADME.md", "/manual?heading=Nowhere"] {
        assert_eq!(auditor.get(path).await.status, 404, "{path}");
    }
}

#[tokio::test]
async fn manual_needs_a_login_at_the_internal_port() {
    let (portal, mut public) = with_self_service().await;

    for path in ["/manual", "/manual/SUMMARY.md"] {
        assert_eq!(public.get(path).await.status, 404, "{path}");

        let page = portal.browser().get(path).await;
        assert!(page.location().starts_with("/login") || page.status == 401, "{}", page.body);
    }
}
