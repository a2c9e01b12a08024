//! Tests of notification mail with a real SMTP server that is down at first and then defers
//! recipients.

use std::path::Path;
use std::time::Duration;

use holdfast_core::domain::{DeviceId, Text, User};
use holdfast_core::faults::FaultKind;
use holdfast_devtools::local_cluster::{choose_one, wait_for};
use tokio::process::Command;
use uuid::Uuid;

use crate::exit;
use crate::support::harness::{
    Harness, WAIT_TIMEOUT, disclosure, new_escrow, new_key, temporary_dir, write_file,
};
use crate::support::require::python_with;

/// Discloses the key of a new device with these users.
async fn disclose(harness: &Harness, users: &[String]) {
    let device = DeviceId::new(Uuid::new_v4());
    let mut escrow = new_escrow(device);
    escrow.host_name = Text::name("host_name", "PC_7.evil.example").unwrap();
    escrow.users = users.iter().map(|name| User::new("CORP", name).unwrap()).collect();
    let agent = harness.client(&harness.cluster.agent(device).unwrap());
    agent.escrow(&escrow, &new_key(), None).await.unwrap();
    harness.client(&harness.help_desk).disclose(&disclosure(escrow.protector)).await.unwrap();
}

/// Waits until a user has mail, and returns all of it.
async fn mailbox(dir: &Path, name: &str) -> String {
    let path = dir.join(format!("{name}@corp.example"));
    let mail = wait_for(name, WAIT_TIMEOUT, || async {
        let mail = std::fs::read_to_string(&path).unwrap_or_default();
        if mail.is_empty() { Err("no mail".to_owned()) } else { Ok(mail) }
    });
    mail.await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn deferred_recipients_block_no_others_and_get_mail_from_the_next_leader() {
    let python = python_with("aiosmtpd");
    let dir = temporary_dir();
    let (port, _claim) = choose_one().unwrap();
    let config = format!(
        "[mail]\nserver = \"smtp://127.0.0.1:{port}\"\nfrom = \"holdfast@example.org\"\naddresses.CORP = \"{{name}}@corp.example\""
    );
    let mut harness = Harness::start_with(config.parse().unwrap()).await;
    // Disclosures trigger mail only after the leader has recorded its starting position.
    wait_for("the leader reports that the mail server is down", WAIT_TIMEOUT, || async {
        disclose(&harness, &["early".to_owned()]).await;
        let leader = harness.cluster.leader().await.unwrap();
        let failing = wait_for("a failure", Duration::from_secs(2), || async {
            let failing = FaultKind::MailServer;
            if harness.metric(leader, failing).await > 0.0 { Ok(()) } else { Err(String::new()) }
        });
        failing.await.map_err(|error| error.to_string())
    })
    .await
    .unwrap();
    let mut users: Vec<_> = (0..30).map(|number| format!("full{number}")).collect();
    users.extend(["silent", "alice"].map(str::to_owned));
    disclose(&harness, &users).await;

    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/audit/mail_server.py");
    let mut server = Command::new(python);
    server.arg(script).arg(port.to_string()).arg(dir.path()).kill_on_drop(true);
    let _server = server.spawn().unwrap();
    disclose(&harness, &["bob".to_owned()]).await;
    mailbox(dir.path(), "alice").await;
    let mail = mailbox(dir.path(), "bob").await;
    assert!(mail.contains("computer \"PC_7\"") && !mail.contains("evil"), "{mail}");

    // Each of these mails takes another delivery round of the leader, which records the delivery to
    // bob.
    for name in ["carol", "dave"] {
        disclose(&harness, &[name.to_owned()]).await;
        mailbox(dir.path(), name).await;
    }
    let leader = harness.cluster.leader().await.unwrap();
    harness.cluster.kill_node(leader).await.unwrap();
    write_file(&dir.path().join("accept"), b"");
    for name in &users[..30] {
        mailbox(dir.path(), name).await;
    }
    assert_eq!(mailbox(dir.path(), "bob").await, mail, "finished mail is not sent again");
}

/// Waits until the administrator has `count` mails, and returns their subjects' first lines.
async fn subjects(dir: &Path, count: usize) -> Vec<String> {
    let subjects = wait_for("mail about a fault", Duration::from_secs(240), || async {
        let mail = std::fs::read_to_string(dir.join("ruth@corp.example")).unwrap_or_default();
        let all = mail.lines().filter_map(|line| line.strip_prefix("Subject: Holdfast "));
        let all: Vec<_> = all.map(str::to_owned).collect();
        if all.len() >= count { Ok(all) } else { Err(mail) }
    });
    subjects.await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn faults_are_mailed_once_across_leaders_and_without_a_quorum() {
    let dir = temporary_dir();
    let (port, _claim) = choose_one().unwrap();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/audit/mail_server.py");
    let mut server = Command::new(python_with("aiosmtpd"));
    server.arg(script).arg(port.to_string()).arg(dir.path()).kill_on_drop(true);
    let _server = server.spawn().unwrap();
    let config = format!(
        "[mail]\nserver = 'smtp://127.0.0.1:{port}'\nfrom = 'holdfast@example.org'\naddresses.CORP = '{{name}}@corp.example'"
    );
    let mut harness = Harness::start_with(config.parse().unwrap()).await;
    harness.wait_for_metric(1, FaultKind::NoMailRecipient, 1.0).await;
    let grant = ["user", "grant", "ruth@corp.example", "administrator"];
    harness.run(&harness.administrator, &grant).await.assert_code(exit::OK);
    let leader = harness.cluster.leader().await.unwrap();
    let dead = leader % 3 + 1;
    let survivor = (leader + 1) % 3 + 1;
    harness.cluster.kill_node(dead).await.unwrap();
    let unreachable = format!("warning: Server {dead} (127.0.0.1) does not answer.");
    assert_eq!(subjects(dir.path(), 1).await, [unreachable]);

    let transfer = ["cluster", "transfer", &survivor.to_string()];
    let transferred = wait_for("the other server leads", WAIT_TIMEOUT, || async {
        let ran = harness.run(&harness.administrator, &transfer).await;
        if ran.code() == exit::OK { Ok(()) } else { Err(ran.stderr()) }
    });
    transferred.await.unwrap();
    harness.cluster.kill_node(leader).await.unwrap();
    let isolated = format!("Server {survivor} (127.0.0.1) cannot reach a majority");
    assert!(subjects(dir.path(), 2).await[1].starts_with(&format!("critical: {isolated}")));

    for node in [leader, dead] {
        harness.cluster.start_node(node).await.unwrap();
    }
    assert!(subjects(dir.path(), 3).await[2].starts_with(&format!("resolved: {isolated}")));
}
