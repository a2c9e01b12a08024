//! Tests of the warnings about a certificate that is installed in a browser.

use holdfast_core::domain::{DAY_MS, Expiry, Fingerprint, Timestamp};
use holdfast_service::{SeenCertificate, Usage};

use super::*;

const BANNER: &str = "id=\"certificate-due\"";

#[tokio::test]
async fn browser_with_a_due_certificate_is_warned_and_listed_until_it_has_a_new_one() {
    let portal = Portal::start().await;
    let bench = &portal.running.bench;
    bench.grant(60, "ann-lee", Role::HelpDesk).await;

    // Both expire in 30 days, which is in the last quarter of the lifetime only for the first.
    let spec = || CertificateSpec::actor(&operator("ann-lee"));
    let long_ago = Timestamp::from_millis(bench.context.now().as_millis() - 335 * DAY_MS);
    let [mut old, mut new] = [spec().valid_from(long_ago), spec()]
        .map(|spec| portal.browser_with(Some(portal.running.operators.issue(&spec))));
    bench.clock.forward(Duration::from_secs(60));

    let mut rita = portal.logged_in("rita", &["administrator"]).await;
    let mut is_listed =
        async || rita.get("/cluster").await.body.contains("User ann-lee, in a browser");

    // A program is no browser, so its later certificate does not end the warning.
    assert_eq!(new.get("/api/v1/keys?term=03030303").await.status, 200);
    assert!(!is_listed().await);

    for path in ["/", "/audit"] {
        let page = old.get(path).await;
        assert!(page.body.contains(BANNER) && page.body.contains(".p12"), "{}", page.body);
    }
    assert!(is_listed().await);

    assert!(!new.get("/").await.body.contains(BANNER));
    assert!(!is_listed().await);
    assert!(old.get("/").await.body.contains(BANNER), "a second browser is still warned");
    assert!(!rita.get("/home").await.body.contains(BANNER), "a session is no certificate");
}

#[tokio::test]
async fn expired_certificate_in_a_browser_is_listed_unless_the_user_has_a_later_one() {
    let bench = Bench::ready().await;
    bench.grant(60, "hugo", Role::HelpDesk).await;

    let record = |usage, not_after| {
        let fingerprint = Fingerprint::of(b"first");
        let seen = SeenCertificate { name: "hugo".parse().unwrap(), fingerprint, usage };
        let expiry = Expiry::of_leaf(Timestamp::default(), not_after);
        bench.context.operator_certificates().record(seen, expiry);
        let due = bench.context.due_operators().unwrap();
        due.into_iter().map(|operator| operator.usage).collect::<Vec<_>>()
    };

    let now = bench.context.now();
    let yesterday = Timestamp::from_millis(now.as_millis() - DAY_MS);

    assert_eq!(record(Usage::Browser, yesterday), [Usage::Browser]);
    assert_eq!(record(Usage::Any, now.plus_days(5)), [Usage::Any]);
    assert!(record(Usage::Any, now.plus_days(300)).is_empty());
}
