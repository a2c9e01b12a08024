//! Tests of the renewal of servers' and users' certificates without the CA's key. Certificates are
//! backdated, so no clock has to be moved. See docs/operate/certificates.md.

use holdfast_cli::pki::{IssuedPaths, Pki, Subject, Term};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::crypto::{Leaf, read_pem_chain};
use holdfast_core::domain::{DAY_MS, Fingerprint, NodeId, Role, Timestamp};
use holdfast_core::faults::FaultKind;
use holdfast_core::tls::{Connector, provider_config};
use holdfast_devtools::local_cluster::{choose_one, wait_for};
use rustix::process::Signal;
use tonic::Code;

use crate::certificates::peers::call_all_as;
use crate::exit;
use crate::support::backups::{escrow, text};
use crate::support::disk::Mount;
use crate::support::harness::{Harness, WAIT_TIMEOUT, new_escrow, new_key, operator, write_file};
use crate::support::require;

const NOT_AFTER: &str = "holdfast_certificate_not_after_seconds";
const FAILING: FaultKind = FaultKind::CertificateRenewal;
const USERS_DUE: &str = "holdfast_operator_certificates_due";

pub(crate) fn days_ago(days: u64) -> Timestamp {
    Timestamp::from_millis(SystemClock.now().as_millis() - days * DAY_MS)
}

pub(crate) fn server(id: u64) -> Subject {
    let hosts = vec!["127.0.0.1".to_owned(), "localhost".to_owned()];
    Subject::Node { id: NodeId::new(id), hosts }
}

/// Overwrites the files `to` with a certificate that `pki` issued at `time`.
pub(crate) fn reissue(pki: &Pki, subject: &Subject, term: Term, time: Timestamp, to: &IssuedPaths) {
    let issued = pki.issue_in_memory(subject, term, time).unwrap();
    write_file(&to.private_key, issued.private_key_pem().as_bytes());
    write_file(&to.certificate, issued.certificate_pem.as_bytes());
}

/// Gives a server a renewable certificate of 365 days that is `days` days old.
pub(crate) fn age(harness: &Harness, node: u64, days: u64) {
    let pki = harness.cluster.pki();
    let files = harness.node_identity(node);
    reissue(pki, &server(node), Term::Default, days_ago(days), &files);
}

/// Waits until a server's certificate has between 59 and 90 days left at `now`.
pub(crate) async fn wait_renewed(harness: &Harness, node: u64, now: Timestamp) {
    wait_for(&format!("node {node} has renewed"), WAIT_TIMEOUT, || async {
        let left =
            (harness.metric(node, NOT_AFTER).await - now.as_millis() as f64 / 1e3) / 86_400.0;
        if (59.0..=90.0).contains(&left) { Ok(()) } else { Err(harness.log(node)) }
    })
    .await
    .unwrap();
}

fn fingerprint(who: &IssuedPaths) -> String {
    Fingerprint::of(&read_pem_chain(&who.certificate).unwrap()[0]).to_string()
}

/// Waits until `cluster status` succeeds, and lists or does not list bob's certificate as due.
async fn wait_until_user_is_listed(harness: &Harness, is_listed: bool) {
    let listed = wait_for("the status lists the users that are due", WAIT_TIMEOUT, || async {
        let status = harness.run(&harness.administrator, &["cluster", "status"]).await;
        let has_user = status.stdout().contains("operator/bob ");
        if status.code() == exit::OK && has_user == is_listed {
            Ok(())
        } else {
            Err(status.stdout())
        }
    });
    listed.await.unwrap();
}

/// Waits until `cluster status` exits with `code`, and returns its error output.
async fn wait_for_status(harness: &Harness, code: i32) -> String {
    let status = wait_for("the status has that code", WAIT_TIMEOUT, || async {
        let status = harness.run(&harness.administrator, &["cluster", "status"]).await;
        if status.code() == code { Ok(status.stderr()) } else { Err(status.stderr()) }
    });
    status.await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn sealed_servers_that_were_all_off_past_their_expiry_renew_each_other() {
    let mut harness = Harness::start().await;
    harness.client(&harness.administrator).seal_cluster("for the winter").await.unwrap();
    harness.cluster.stop().await.unwrap();
    (1..=3).for_each(|node| age(&harness, node, 500));

    // A server cannot renew alone, and both it and its clients name the cause.
    harness.cluster.start_node(1).await.unwrap();
    harness.wait_for_metric(1, FAILING, 1.0).await;
    let (code, page) = harness.page(1, "/readyz").await;
    assert!(code == 503 && page.contains("this server's certificate expired at"), "{page}");
    let refused = harness.run(&harness.help_desk, &["key", "reasons"]).await.stderr();
    assert!(refused.contains("the server's certificate has to be renewed"), "{refused}");

    harness.cluster.start_node(2).await.unwrap();
    harness.signal(1, Signal::HUP);
    for node in [1, 2] {
        wait_renewed(&harness, node, SystemClock.now()).await;
        harness.wait_for_metric(node, FAILING, 0.0).await;
    }
    escrow(&harness).await;

    // The renewal survives a kill, without any other server.
    let stored = harness.cluster.node(1).unwrap().data_dir().join("certificate.pem");
    for node in [1, 2] {
        harness.cluster.kill_node(node).await.unwrap();
    }
    harness.cluster.start_node(1).await.unwrap();
    wait_renewed(&harness, 1, SystemClock.now()).await;

    // A damaged renewal and the remains of an interrupted write are replaced.
    harness.cluster.kill_node(1).await.unwrap();
    let whole = std::fs::read(&stored).unwrap();
    let mut damaged = whole.clone();
    let digit = &mut damaged[whole.len() - 40];
    *digit = if *digit == b'A' { b'B' } else { b'A' };
    write_file(&stored, &damaged);
    write_file(&stored.with_extension("pem.tmp"), &whole[..100]);
    for node in [3, 1] {
        harness.cluster.start_node(node).await.unwrap();
    }
    for node in [3, 1] {
        wait_renewed(&harness, node, SystemClock.now()).await;
    }
    escrow(&harness).await;
    wait_for("the file is repaired", WAIT_TIMEOUT, || async {
        (std::fs::read(&stored).unwrap() == whole).then_some(()).ok_or_else(String::new)
    })
    .await
    .unwrap();
    // The commands on the host use the renewal too.
    let config = harness.cluster.node(1).unwrap().config_path();
    let thaw = ["backup", "thaw", "--config", text(&config)];
    harness.run(&harness.administrator, &thaw).await.assert_code(exit::OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_is_denied_or_removed_is_not_renewed() {
    let mut harness = Harness::start().await;
    harness.cluster.stop_node(3).await.unwrap();
    age(&harness, 3, 400);
    let expired = harness.node_identity(3);
    for (method, code) in call_all_as(&harness, &expired, (3, 1)).await {
        assert_eq!(code, Code::Unauthenticated, "{method} with an expired certificate");
    }

    let certificate = fingerprint(&expired);
    for (command, undo, words) in [
        (
            "cert deny node/3 --reason stolen".to_owned(),
            "cert allow node/3".to_owned(),
            "was denied",
        ),
        (
            format!("cert deny {certificate} --reason stolen"),
            format!("cert allow {certificate}"),
            "was denied",
        ),
        ("cluster remove-node 3".to_owned(), "cert list".to_owned(), "is not another member"),
    ] {
        let admin = harness.administrator.clone();
        harness.run(&admin, &command.split(' ').collect::<Vec<_>>()).await.assert_code(exit::OK);
        // Each server decides from its own state, so both have to have applied the change.
        for node in [1, 2] {
            harness.client_of_node(node, &admin).denials().await.unwrap();
        }
        let before = harness.log(3).len();
        harness.cluster.start_node(3).await.unwrap();
        wait_for(&format!("both refuse after {command}"), WAIT_TIMEOUT, || async {
            let log = harness.log(3).split_off(before);
            let failure = log.lines().find(|line| line.contains("certificate.renewal_failed"));
            let both = failure.is_some_and(|line| line.matches(words).count() == 2);
            if both { Ok(()) } else { Err(log) }
        })
        .await
        .unwrap();
        assert!(harness.page(3, "/readyz").await.1.contains("expired"));
        harness.cluster.kill_node(3).await.unwrap();
        harness.run(&admin, &undo.split(' ').collect::<Vec<_>>()).await.assert_code(exit::OK);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_delays_only_the_storing_of_a_renewal() {
    require::root();
    let mounts = |cluster: &_| Mount::tmpfs_each(cluster, 256);
    let harness = Harness::start_mounted(toml::Table::new(), mounts).await;
    harness.mounts[0].fill();
    age(&harness, 1, 350);
    harness.signal(1, Signal::HUP);
    harness.wait_for_log(1, "the new certificate is in use, but not stored").await;
    // A reload of the files does not go back to the older certificate.
    harness.signal(1, Signal::HUP);
    wait_renewed(&harness, 1, SystemClock.now()).await;
    assert_eq!(harness.metric(1, FAILING).await, 1.0);
    harness.mounts[0].free();
    harness.wait_for_metric(1, FAILING, 0.0).await;
    assert!(harness.cluster.node(1).unwrap().data_dir().join("certificate.pem").exists());
    assert_eq!(harness.log(1).matches("renewed this server's certificate").count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_is_warned_renews_with_one_command_and_does_not_escape_a_denial() {
    let harness = Harness::start().await;
    let pki = harness.cluster.pki();
    let name = Subject::Operator(operator("bob"));
    let issue = |dir: &str, days| {
        pki.issue(&name, Term::Default, &harness.cluster.dir().join(dir), days_ago(days)).unwrap()
    };
    let bob = issue("bob", 340);
    let renew = ["cert", "renew"];
    let reasons = ["key", "reasons"];
    assert!(
        harness.run(&bob, &renew).await.assert_code(exit::DENIED).stderr().contains("ROLE_MISSING")
    );
    harness.cluster.grant(&operator("bob"), &[Role::HelpDesk]).await.unwrap();

    // Only server 3 has seen the certificate, and the status from any server reports it.
    let third = harness.cluster.node(3).unwrap().ports().client_address();
    let used = harness.run(&bob, &["key", "reasons", "--addr", &third]).await.assert_code(exit::OK);
    assert!(used.stderr().contains("run `holdfast cert renew`"), "{}", used.stderr());
    wait_until_user_is_listed(&harness, true).await;
    assert_eq!(harness.metric(3, USERS_DUE).await, 1.0);
    let hidden = harness.run(&harness.reader, &["cluster", "status"]).await.assert_code(exit::OK);
    assert!(!hidden.stdout().contains("bob"), "a report reader may not list the users");

    let first = fingerprint(&bob);
    let before = std::fs::read(&bob.certificate).unwrap();
    harness.run_on_full_disk(&bob, &renew).await.assert_code(exit::FAILED);
    assert_eq!(std::fs::read(&bob.certificate).unwrap(), before);
    assert!(harness.run(&bob, &renew).await.assert_code(exit::OK).stdout().contains("is renewed"));
    assert!(
        harness.run(&bob, &renew).await.assert_code(exit::OK).stdout().contains("is the newest")
    );
    assert_eq!(harness.run(&bob, &reasons).await.assert_code(exit::OK).stderr(), "");
    wait_until_user_is_listed(&harness, false).await;
    let audited = harness
        .run(&harness.auditor, &["audit", "list", "--action=operator-renew", "-ojson"])
        .await;
    let audited = audited.assert_code(exit::OK).stdout();
    assert!(audited.contains("operator/bob") && audited.contains(&first), "{audited}");

    let admin = &harness.administrator;
    for subject in [first.clone(), fingerprint(&bob)] {
        harness
            .run(admin, &["cert", "deny", &subject, "--reason=stolen"])
            .await
            .assert_code(exit::OK);
        harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();
        assert!(harness.run(&bob, &reasons).await.stderr().contains("CERTIFICATE_DENIED"));
        harness.run(admin, &["cert", "allow", &subject]).await.assert_code(exit::OK);
    }
    let by_file = ["cert", "deny", "--file", text(&bob.certificate), "--reason=stolen"];
    assert!(harness.run(admin, &by_file).await.assert_code(exit::OK).stdout().contains(&first));

    let late = harness.run(&issue("late", 366), &renew).await.assert_code(exit::DENIED).stderr();
    assert!(late.contains("your certificate expired at"), "{late}");

    // A server's certificate that cannot be renewed is reported by the other servers too.
    let old = harness.cluster.dir().join("old.pem");
    std::fs::copy(harness.node_identity(2).certificate, &old).unwrap();
    reissue(pki, &server(2), Term::Days(365), days_ago(336), &harness.node_identity(2));
    harness.signal(2, Signal::HUP);
    assert!(wait_for_status(&harness, exit::PARTIAL).await.contains("server 2 is valid until"));
    assert!(harness.page(2, "/readyz").await.1.contains("certificate expires at"));
    // Denying the replaced certificate does not affect the server.
    let deny = ["cert", "deny", "--file", text(&old), "--reason", "replaced"];
    harness.run(admin, &deny).await.assert_code(exit::OK);
    let through = harness.client_of_node(2, &harness.agent);
    through.escrow(&new_escrow(harness.device), &new_key(), None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_portal_follows_the_servers_renewal_or_is_reported_and_users_are_remembered() {
    let mut harness = Harness::start().await;
    harness.cluster.stop().await.unwrap();
    age(&harness, 1, 350);
    let pki = harness.cluster.pki();
    let out = harness.cluster.dir().join("portal");
    let own = pki.issue(&server(2), 365, &out, days_ago(340)).unwrap();
    let ports = [choose_one().unwrap(), choose_one().unwrap()];
    for ((node, files), (port, _)) in [(1, harness.node_identity(1)), (2, own)].iter().zip(&ports) {
        harness.set(*node, "portal_listen", &format!("127.0.0.1:{port}"));
        let path = harness.cluster.node(*node).unwrap().config_path();
        let config = format!(
            "{}\n[portal]\ncert = {:?}\nkey = {:?}\n",
            std::fs::read_to_string(&path).unwrap(),
            files.certificate,
            files.private_key
        );
        write_file(&path, config.as_bytes());
    }
    let remembered = harness.cluster.node(3).unwrap().data_dir().join("operators.json");
    // Helen's later certificate is denied below, and "nobody" has no role.
    let [used, lost] = [b"used", b"lost"].map(|name| Fingerprint::of(name).to_string());
    let far = SystemClock.now().plus_days(300).as_millis();
    let known = [("helen", &used, 2000, 1000), ("helen", &lost, far, far), ("nobody", &used, 2, 1)]
        .map(|(name, first, not_after, due_from)| (name, first, false, not_after, due_from));
    write_file(&remembered, &serde_json::to_vec(&known).unwrap());
    harness.cluster.start().await.unwrap();

    let tls = provider_config(&read_pem_chain(&harness.cluster.client_ca()).unwrap()).unwrap();
    wait_for("the portal presents the renewal", WAIT_TIMEOUT, || async {
        let connector = Connector::new(tls.clone(), WAIT_TIMEOUT);
        let stream = connector.connect("127.0.0.1", ports[0].0).await.map_err(|e| e.to_string())?;
        let leaf = Leaf::read(&stream.get_ref().1.peer_certificates().unwrap()[0]).unwrap();
        leaf.renews.ok_or_else(|| "it presents the first certificate".to_owned())
    })
    .await
    .unwrap();
    for (node, due) in [(1, 0.0), (2, 1.0)] {
        assert_eq!(harness.metric(node, FaultKind::PortalCertificateDue).await, due);
    }
    assert_eq!(harness.metric(3, USERS_DUE).await, 0.0);
    let deny = ["cert", "deny", &lost, "--reason=lost"];
    harness.run(&harness.administrator, &deny).await.assert_code(exit::OK);
    wait_for("the status names the portal and the user", WAIT_TIMEOUT, || async {
        wait_for_status(&harness, exit::PARTIAL).await;
        let status = harness.run(&harness.administrator, &["cluster", "status"]).await.stdout();
        let named = ["portal of server 2", "operator/helen"].map(|name| status.contains(name));
        if named == [true; 2] && !status.contains("nobody") { Ok(()) } else { Err(status) }
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_certificate_in_a_browser_is_listed_everywhere_after_a_renewal_and_a_restart() {
    require::tool("curl");
    let mut harness = Harness::not_started();
    let (port, _reserved) = choose_one().unwrap();
    harness.set(3, "portal_listen", &format!("127.0.0.1:{port}"));
    let path = harness.cluster.node(3).unwrap().config_path();
    let own = harness.node_identity(3);
    let config = std::fs::read_to_string(&path).unwrap();
    let cert = own.certificate;
    let key = own.private_key;
    write_file(&path, format!("{config}\n[portal]\ncert = {cert:?}\nkey = {key:?}\n").as_bytes());
    harness.begin().await;
    let name = Subject::Operator(operator("bob"));
    let out = harness.cluster.dir().join("bob");
    let bob = harness.cluster.pki().issue(&name, Term::Default, &out, days_ago(340)).unwrap();
    harness.cluster.grant(&operator("bob"), &[Role::HelpDesk]).await.unwrap();
    let imported = out.join("imported.pem");
    std::fs::copy(&bob.certificate, &imported).unwrap();
    harness.run(&bob, &["cert", "renew"]).await.assert_code(exit::OK);
    harness.run(&bob, &["key", "reasons"]).await.assert_code(exit::OK);
    harness.cluster.wait_same_digest(WAIT_TIMEOUT).await.unwrap();

    let ca = harness.cluster.client_ca();
    let is_warned = async |certificate: &std::path::Path| {
        let mut curl = tokio::process::Command::new("curl");
        curl.args(["-sSf", "--noproxy", "*", "--retry", "20", "--retry-all-errors"]);
        curl.args(["--cacert", text(&ca), "--cert", text(certificate)]);
        curl.args(["--key", text(&bob.private_key), &format!("https://127.0.0.1:{port}/")]);
        let output = curl.output().await.unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().contains("certificate-due")
    };
    assert!(is_warned(&imported).await);
    let file = harness.cluster.node(3).unwrap().data_dir().join("operators.json");
    wait_for("the certificate is stored", WAIT_TIMEOUT, || async {
        let stored = std::fs::read_to_string(&file).unwrap_or_default();
        if stored.contains("true") { Ok(()) } else { Err(stored) }
    })
    .await
    .unwrap();
    harness.cluster.stop().await.unwrap();
    harness.cluster.start().await.unwrap();
    wait_until_user_is_listed(&harness, true).await;
    for node in 1..=3 {
        harness.wait_for_metric(node, USERS_DUE, 1.0).await;
    }
    let status = harness.run(&harness.administrator, &["cluster", "status"]).await.stdout();
    assert!(status.contains("operator/bob in a browser"), "{status}");
    assert!(!is_warned(&bob.certificate).await);
    wait_until_user_is_listed(&harness, false).await;
}
