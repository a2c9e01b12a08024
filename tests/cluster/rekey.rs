//! Another root key while the servers run: which of them lack it, what the old shares are worth, and a lost answer.

use holdfast_devtools::local_cluster::wait_for;

use crate::harness::{Harness, LIMIT};
use crate::seal::{disclose, escrowed, give, made_with_shares, status, unsealed};

#[tokio::test(flavor = "multi_thread")]
async fn after_a_rekey_old_shares_are_named_as_such_and_new_ones_unseal_the_restarted_servers() {
    let (mut harness, old) = made_with_shares().await;
    let protector = escrowed(&harness).await;
    let dir = harness.cluster.dir().join("new-shares").display().to_string();
    let rekey = ["operator", "rekey", "--key-shares", "2", "--key-threshold", "2", "-o", "json"];
    let rekey: Vec<&str> = rekey.into_iter().chain(["--share-dir", &dir]).collect();
    // An administrator alone could else take the root key from those who hold its shares.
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
        let refused = harness.run(&harness.administrator, &args).await.ends_with(2);
        assert!(refused.stderr().contains(why), "{}", refused.stderr());
        assert!(!std::path::Path::new(&dir).exists(), "no new shares are made");
    }
    let args = given(&[&old[0], &old[1], &old[2]]);
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let made = harness.run(&harness.administrator, &args).await.ends_with(0).json();
    assert_eq!((&made["changed"], &made["threshold"]), (&true.into(), &2.into()));
    let new: Vec<_> = made["share_files"].as_array().unwrap().iter().collect();
    disclose(&harness, protector).await.ends_with(0);
    let after = status(&harness).await;
    let open: Vec<_> = after["nodes"].as_array().unwrap().iter().map(|n| &n["unsealed"]).collect();
    assert_eq!(open.iter().filter(|open| **open == true).count(), 1, "{after}");

    harness.cluster.stop().await.unwrap();
    harness.cluster.start_nodes().await.unwrap();
    let stale = wait_for("the servers answer again", LIMIT, || async {
        let ran = give(&harness, &old[0]).await;
        if ran.stderr().contains("set") { Ok(ran) } else { Err(ran.stderr()) }
    });
    let stale = stale.await.unwrap().ends_with(2);
    assert!(stale.stderr().contains("the root key was split again"), "{}", stale.stderr());
    for file in new {
        give(&harness, file.as_str().unwrap()).await.ends_with(0);
    }
    unsealed(&harness, 3).await;
    disclose(&harness, protector).await.ends_with(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_that_lack_the_new_root_key_after_a_rotation_say_so_and_the_others_disclose() {
    let harness = Harness::start().await;
    unsealed(&harness, 3).await;
    let protector = escrowed(&harness).await;
    let admin = async |args: &[&str]| harness.run(&harness.administrator, args).await;
    let [dir, root] =
        ["shares", "root.key"].map(|name| harness.cluster.dir().join(name).display().to_string());
    let rekey = ["operator", "rekey", "--key-shares", "2", "--key-threshold", "2"];
    let rekey = [&rekey[..], &["--share-dir", &dir, "--current-key-file", &root]].concat();
    admin(&rekey).await.ends_with(0);
    for step in ["rotate", "reseal"] {
        admin(&["operator", step]).await.ends_with(0);
    }
    let mut lacking = Vec::new();
    wait_for("two servers say that they can't open all keys", LIMIT, || async {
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
    admin(&["operator", "status"]).await.ends_with(7);
    for node in lacking {
        let alone = harness.client_of_node(node, &harness.help_desk);
        let refused = alone.disclose(&crate::harness::disclosure(protector)).await.unwrap_err();
        assert!(refused.to_string().contains("SEALED"), "{refused}");
    }
    disclose(&harness, protector).await.ends_with(0);
    let listed = ["audit", "list", "--action", "disclose", "-o", "json"];
    let listed = harness.run(&harness.auditor, &listed).await.ends_with(0).json();
    assert_eq!(listed["records"].as_array().unwrap().len(), 1, "who gave no key recorded none");
    for share in ["share-1-of-2.txt", "share-2-of-2.txt"] {
        give(&harness, &format!("{dir}/{share}")).await.ends_with(0);
    }
    for node in 1..=3 {
        harness.metric_is(node, "holdfast_unsealed", 1.0).await;
    }
    admin(&["operator", "status"]).await.ends_with(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_root_key_in_a_new_file_counts_when_its_command_is_repeated_and_each_server_lacks_the_file()
 {
    let harness = Harness::start().await;
    unsealed(&harness, 3).await;
    let admin = async |args: &[&str]| harness.run(&harness.administrator, args).await;
    let [new, root] = ["new-root.key", "root.key"]
        .map(|name| harness.cluster.dir().join(name).display().to_string());
    admin(&["pki", "root-key", "--out", &new]).await.ends_with(0);
    let rekey = ["operator", "rekey", "--key-file", &new];
    // The present root key is in a file that is not named.
    let refused = admin(&rekey).await.ends_with(2);
    assert!(refused.stderr().contains("--current-key-file"), "{}", refused.stderr());
    admin(&[&rekey[..], &["--current-key-file", &root]].concat()).await.ends_with(0);
    // Whoever did not hear that it was done may have destroyed the old one.
    admin(&rekey).await.ends_with(0);
    let ends_with = async |what: &str, code: i32| {
        let status = || async {
            let ran = admin(&["operator", "status"]).await;
            if ran.code() == code { Ok(()) } else { Err(ran.stdout()) }
        };
        wait_for(what, LIMIT, status).await.unwrap();
    };
    // Each server's next start would find the old file. It says so once it has looked.
    ends_with("a server has found its old file", 7).await;
    std::fs::rename(&new, &root).unwrap();
    ends_with("all servers have read the new file", 0).await;
}
