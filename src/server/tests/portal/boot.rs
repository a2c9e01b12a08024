//! Tests that the portal and self-service show all keys that a boot needs, in boot order.

use super::*;

/// Asserts that the text contains the parts in this order.
#[track_caller]
fn assert_in_order(text: &str, parts: &[&str]) {
    let mut rest = text;
    for part in parts {
        rest = rest.split_once(part).unwrap_or_else(|| panic!("{part} in {text}")).1;
    }
}

#[tokio::test]
async fn one_request_shows_the_keys_of_the_boot_by_mount_point() {
    let portal = Portal::start().await;
    let [home, swap] = portal.running.bench.escrow_boot_volumes().await;
    let [root, home, swap] = [&portal.secret, &home, &swap].map(|key| &key[..9]);
    let keys = ["/", root, "/home", home, "[SWAP]", swap];

    let mut hugo = portal.logged_in("hugo", DESK).await;
    for path in ["/?q=pc-1".to_owned(), format!("/devices/{DEVICE}")] {
        let list = hugo.get(&path).await.body;
        assert_in_order(&list, &["(/, /home, [SWAP])", "<td>/</td>", "<td>/home<", "<td>[SWAP]<"]);
        assert_eq!(list.matches("Use the current key").count(), 1, "{list}");
    }

    let page = hugo.get("/?q=03030303").await;
    assert!(page.body.contains("shown together: /, /home, [SWAP]"), "{}", page.body);
    let shown = hugo.disclose(&page, &[("user", "CORP\\bob")]).await.body;
    assert_in_order(&shown, &[&["<h2>1. "], &keys[..], &["AZERTY", "QWERTZ"]].concat());
    assert_eq!(disclosures(&portal), ["ok"; 3]);

    let token = page.field("token");
    let form = [("token", &*token), ("reason", "LOST_PIN"), ("user", "CORP\\bob")];
    let requested = hugo.post(&format!("/keys/{}/approval", "70".repeat(16)), &form).await;
    let approval = hugo.get(requested.location()).await.body;
    assert_in_order(&approval, &["03030303", "71717171", "/home", "70707070", "[SWAP]"]);

    let mut bob = portal.logged_in("bob", &[]).await;
    let page = bob.get("/me").await;
    assert_eq!(page.body.matches("formaction").count(), 1, "{}", page.body);
    assert!(page.body.contains("/, /home, [SWAP]"), "{}", page.body);

    let token = page.field("token");
    let id = page.field("request_id");
    let form = [("token", &*token), ("request_id", &id), ("reason", "LOST_PIN")];
    // The order does not depend on which key is requested.
    let shown = bob.post(&format!("/me/keys/{}", "70".repeat(16)), &form).await.body;
    assert_in_order(&shown, &[&["1. System drive"], &keys[..], &["AZERTY", "QWERTZ"]].concat());
    assert_eq!(disclosures(&portal), ["ok"; 6]);
}
