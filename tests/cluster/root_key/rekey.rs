//! Tests of replacing the root key while the servers run: which servers lack the new key, what
//! happens to the old shares, and a lost response.

use holdfast_devtools::local_cluster::wait_for;

use crate::root_key::seal::{
    disclose, escrowed, init_with_shares, status, submit_share, wait_for_unsealed,
};
use crate::support::harness::{Harness, WAIT_TIMEOUT};

#[tokio::test(flavor = "multi_thread")]
async fn after_rekey_old_shares_are_rejected_and_new_shares_unseal_the_servers() {
    let (mut harness, old) = init_with_shares().await;
    let protector = escrowed(&harness).await;
    let dir = harness.cluster.dir().join("new-shares").display().to_string();
    let rekey = ["root-key", "rekey", "--key-shares", "2", "--key-threshold", "2", "-o", "json"];
    let rekey: Vec<&str> = rekey.into_iter().chain(["--share-dir", &dir]).collect();
    // The current shares are required. Otherwise a single administrator could take the root key
    // away from its share holders.
    let given = |files: &[&String]| {
        let files = files.iter().flat_map(|file| ["--current-share-file", file.as_str()]);
        rekey.iter().copied().chain(files).map(ToOwned::to_owned).collect::<Vec<_>>()
    };
    for (files, why) in [
        (vec![&old[0]], "needs 3 shares, and there are 1"),
        (vec![&old[0], &old[0]], "was given already"),
    ] {
        let args = given(&files);
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let refused = harness.run(&harness.administrator, &args).await.assert_code(2);
        assert!(refused.stderr().contains(why), "{}", refused.stderr());
        assert!(!std::path::Path::new(&dir).exists(), "no new shares are made");
    }
    let args = given(&[&old[0], &old[1], &old[2]]);
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let rekeyed = harness.run(&harness.administrator, &args).await.assert_code(0).json();
    assert_eq!((&rekeyed["changed"], &rekeyed["threshold"]), (&true.into(), &2.into()));
    let new: Vec<_> = rekeyed["share_files"].as_array().unwrap().iter().collect();
    disclose(&harness, protector).await.assert_code(0);
    let after = status(&harness).await;
    let open: Vec<_> = after["nodes"].as_array().unwrap().iter().map(|n| &n["unsealed"]).collect();
    assert_eq!(open.iter().filter(|open| **open == true).count(), 1, "{after}");

    harness.cluster.stop().await.unwrap();
    harness.cluster.start_nodes().await.unwrap();
    let stale = wait_for("the servers answer again", WAIT_TIMEOUT, || async {
        let ran = submit_share(&harness, &old[0]).await;
        if ran.stderr().contains("set") { Ok(ran) } else { Err(ran.stderr()) }
    });
    let stale = stale.await.unwrap().assert_code(2);
    assert!(stale.stderr().contains("the root key was split again"), "{}", stale.stderr());
    for file in new {
        submit_share(&harness, file.as_str().unwrap()).await.assert_code(0);
    }
    wait_for_unsealed(&harness, 3).await;
    disclose(&harness, protector).await.assert_code(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_without_the_new_root_key_report_it_and_the_others_disclose() {
    let harness = Harness::start().await;
    wait_for_unsealed(&harness, 3).await;
    let protector = escrowed(&harness).await;
    let admin = async |args: &[&str]| harness.run(&harness.administrator, args).await;
    let [dir, root] =
        ["shares", "root.key"].map(|name| harness.cluster.dir().join(name).display().to_string());
    let rekey = ["root-key", "rekey", "--key-shares", "2", "--key-threshold", "2"];
    let rekey = [&rekey[..], &["--share-dir", &dir, "--current-key-file", &root]].concat();
    admin(&rekey).await.assert_code(0);
    for step in ["rotate", "reseal"] {
        admin(&["escrow-key", step]).await.assert_code(0);
    }
    let mut lacking = Vec::new();
    wait_for("two servers say that they can't open all keys", WAIT_TIMEOUT, || async {
        let mut closed = Vec::new();
        for node in 1..=3 {
            if harness.metric(node, "holdfast_unsealed").await < 1.0 {
                closed.push(node);
            }
        }
        if closed.len() == 2 { Ok(closed) } else { Err(format!("{closed:?}")) }
    })
    .await
    .map(|closed| lacking = closed)
    .unwrap();
    admin(&["root-key", "status"]).await.assert_code(7);
    for node in lacking {
        let alone = harness.client_of_node(node, &harness.help_desk);
        let refused =
            alone.disclose(&crate::support::harness::disclosure(protector)).await.unwrap_err();
        assert!(refused.to_string().contains("SEALED"), "{refused}");
    }
    disclose(&harness, protector).await.assert_code(0);
    let listed = ["audit", "list", "--action", "disclose", "-o", "json"];
    let listed = harness.run(&harness.auditor, &listed).await.assert_code(0).json();
    assert_eq!(listed["records"].as_array().unwrap().len(), 1, "who gave no key recorded none");
    for share in ["share-1-of-2.txt", "share-2-of-2.txt"] {
        submit_share(&harness, &format!("{dir}/{share}")).await.assert_code(0);
    }
    for node in 1..=3 {
        harness.wait_for_metric(node, "holdfast_unsealed", 1.0).await;
    }
    admin(&["root-key", "status"]).await.assert_code(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn rekey_to_a_file_is_idempotent_and_outdated_key_files_are_reported() {
    let harness = Harness::start().await;
    wait_for_unsealed(&harness, 3).await;
    let admin = async |args: &[&str]| harness.run(&harness.administrator, args).await;
    let [new, root] = ["new-root.key", "root.key"]
        .map(|name| harness.cluster.dir().join(name).display().to_string());
    admin(&["root-key", "generate", "--out", &new]).await.assert_code(0);
    let rekey = ["root-key", "rekey", "--key-file", &new];
    // The command does not specify the file with the current root key.
    let refused = admin(&rekey).await.assert_code(2);
    assert!(refused.stderr().contains("--current-key-file"), "{}", refused.stderr());
    admin(&[&rekey[..], &["--current-key-file", &root]].concat()).await.assert_code(0);
    // The retry needs no current key, because an operator who missed the response may have
    // destroyed the old one.
    admin(&rekey).await.assert_code(0);
    let wait_for_status_code = async |what: &str, code: i32| {
        let status = || async {
            let ran = admin(&["root-key", "status"]).await;
            if ran.code() == code { Ok(()) } else { Err(ran.stdout()) }
        };
        wait_for(what, WAIT_TIMEOUT, status).await.unwrap();
    };
    // Each server would read the old file at its next start. It reports this once it has checked
    // the file.
    wait_for_status_code("a server has found its old file", 7).await;
    std::fs::rename(&new, &root).unwrap();
    wait_for_status_code("all servers have read the new file", 0).await;
}
