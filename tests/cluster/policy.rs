//! `holdfast policy` against three servers.

use crate::harness::{Harness, write_file};

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_warns_of_a_policy_that_devices_can_never_meet_and_changes_nothing() {
    let mut harness = Harness::start().await;
    let (device, volume) = (harness.device.to_string(), uuid::Uuid::new_v4().to_string());
    let report = ["device", "report", "--device", &device, "--volume", &volume];
    harness.run(&harness.agent, &report).await.ends_with(0);
    let run = async |args: &[&str]| harness.run(&harness.administrator, args).await.ends_with(0);
    run(&["device", "group", "add", "lab", &device]).await;
    let file = harness.cluster.dir().join("policy.toml");
    let warnings = async |policy: &str| {
        write_file(&file, policy.as_bytes());
        run(&["policy", "set", file.to_str().unwrap(), "--dry-run"]).await.stdout()
    };
    let torn =
        "[all]\npassword = \"required\"\n[groups.lab]\npassword = \"forbidden\"\n[groups.lba]\n";
    let said = warnings(torn).await;
    for words in [
        "NO DEVICE MEETS THIS POLICY",
        "devices that can never meet it: 1.",
        "[groups.lab] contradicts [all]",
        "no device is in the group lba",
    ] {
        assert!(said.contains(words), "{words}: {said}");
    }
    assert!(!said.contains("in the group lab"), "{said}");
    let said = warnings("").await;
    assert!(said.contains("it has no rules") && !said.contains("never"), "{said}");
    assert!(run(&["policy", "show"]).await.stdout().contains("Nobody has set a policy"));
    harness.cluster.stop().await.unwrap();
}
