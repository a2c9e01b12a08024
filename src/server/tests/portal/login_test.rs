//! Tests of the button "Test the login".

use serde_json::json;

use super::browser::Page;
use super::*;

/// Tests the form with `values`, as the person `eve` with `more` claims.
async fn test(portal: &Portal, root: &mut Browser, values: &[(&str, &str)], more: &Value) -> Page {
    let values = [values, &[("test", "login")][..]].concat();
    let begun = root.save("login", &values).await;
    assert!(!begun.shows("not finished").body.contains("succeeded"));

    let (_, link) = begun.body.split_once("id=\"test-login\" class=\"button\" href=\"").unwrap();
    let url = link.split('"').next().unwrap().replace("&#38;", "&");
    let callback = portal.authenticate(&url, "eve", &[], more);
    let secret = begun.field("login_secret");

    // The person who tests knows the secret, and still gets no session from the callback.
    let mut other = portal.browser();
    other.cookies.insert("__Host-login".to_owned(), format!("{secret}.new.2f"));
    other.get(&callback).await.shows("Test of the login");
    assert!(!other.cookies.contains_key("__Host-session"));

    let login = [("login_secret", secret.as_str()), ("login_callback", &callback)];
    root.save("login", &[&values[..], &login[..]].concat()).await
}

#[tokio::test]
async fn test_shows_claims_roles_and_all_remedies_and_stores_nothing() {
    let portal = Portal::start_with_two_people().await;
    let mut root = portal.logged_in("root", &["administrator"]).await;
    let cookies = root.cookies.clone();
    let claims = json!({ "auth_time": null, "teams": ["auditor"] });

    let failed = test(&portal, &mut root, &[], &claims).await;
    failed.shows("failed at “Claims and roles”").shows("teams = [").shows("set “Group claim” to");
    failed.shows("set “Demand a new authentication” to “By a prompt only”");

    let mut values = vec![("oidc.group_claim", "teams"), ("portal.reauthentication", "prompt")];
    let passed = test(&portal, &mut root, &values, &claims).await;
    passed.shows("succeeded").shows("Auditor").shows("is no administrator");

    for (key, problem) in [
        ("oidc.second_factor_amr", "proves no second factor"),
        ("oidc.subject_claim", "identify nobody"),
    ] {
        values.push((key, "other"));
        test(&portal, &mut root, &values, &claims).await.shows("failed at").shows(problem);
    }

    let eve = format!("oidc/{}#eve", portal.provider.server.issuer).parse().unwrap();
    assert!(query::known_login(portal.running.bench.node.state_store(), &eve).unwrap().is_none());
    assert_eq!(root.cookies, cookies);
}
