//! Generates the metrics reference from the output of a running server.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_auth::oidc::testing::{TestKey, TestProvider};
use holdfast_core::testing::reference::{assert_current, header, row};

use super::permissions::{Raw as _, call_with};
use super::*;

const INTRODUCTION: &str = "# Metrics

Each server serves these metrics at `/metrics` on its monitoring port, in the OpenMetrics text
format. The metrics of an optional feature, such as OIDC, syslog or the checkpoint file, are absent
unless the feature is configured. A counter or histogram with labels is absent until its first \
event.
See [Monitoring](../operate/monitoring.md) for what to alert on.

";

/// Returns the output of a server on which every optional metric is present.
async fn all_metrics() -> String {
    let key = TestKey::ed("k1");
    let provider = TestProvider::start(&[&key]).await;
    let bench = Bench::ready().await;
    let dir = bench.dir.path().to_owned();
    let backups = tempfile::tempdir().unwrap();
    let syslog = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.unwrap();

    let mut config = config(&bench, 8);
    config.audit.checkpoint_file = Some(dir.join("checkpoints.jsonl"));
    let records = dir.join("records.jsonl");
    let syslog = syslog.local_addr().unwrap();
    let more = format!(
        "backup.to = {:?}\n[audit]\nrecords_file = {records:?}\nsyslog = 'tcp://{syslog}'",
        backups.path()
    );

    configure(&bench, &oidc::settings(&provider)).await;
    configure(&bench, &more).await;
    network_unlock::enable(&bench).await;
    oidc::grant_groups(&bench).await;
    bench.node.take_snapshot().await.unwrap();
    let running = TestServer::start_with(bench, config).await;

    // A call with a token creates the first series of the RPC and OIDC metrics.
    let channel = running.connect_anonymously(running.port).await.unwrap();
    let token = key.token(&provider.claims("alice", &["help-desk"]));
    let request = v1::ListReasonsRequest {}.raw();
    call_with(channel, Some(&token), "RecoveryService/ListReasons", request).await.unwrap();

    let (status, text) = running.get("/metrics").await;
    assert_eq!(status, 200);
    text
}

/// Returns the series name and the table row of one metric family, given the text after `# HELP `.
fn describe(family: &str) -> (String, String) {
    let mut lines = family.lines();
    let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
    let kind = lines.next().unwrap().rsplit(' ').next().unwrap();
    let labels: BTreeSet<_> = lines
        .filter_map(|sample| Some(sample.split_once('{')?.1.rsplit_once('}')?.0))
        .flat_map(|labels| labels.split(','))
        .filter_map(|label| Some(label.split_once('=')?.0))
        .filter(|label| *label != "le")
        .map(|label| format!("`{label}`"))
        .collect();

    let name = match kind {
        "counter" => format!("{name}_total"),
        "info" => format!("{name}_info"),
        _ => name.to_owned(),
    };
    let labels = Vec::from_iter(labels).join(", ");
    let row = row(&[&format!("`{name}`"), kind, &labels, help.trim_end_matches('.')]);
    (name, row)
}

#[tokio::test]
async fn metrics_reference_is_current() {
    let text = all_metrics().await;
    let rows: BTreeMap<_, _> = text.split("# HELP ").skip(1).map(describe).collect();

    for optional in [
        "audit_forward_lag_seconds",
        "audit_syslog_waiting",
        "backup_overdue_seconds",
        "oidc_keys_age_seconds",
        "oidc_tokens_total",
        "rpc_duration_seconds",
        "snapshot_age_seconds",
    ] {
        assert!(rows.contains_key(&format!("holdfast_{optional}")), "{optional}: {text}");
    }

    let mut page = INTRODUCTION.to_owned() + &header(&["Name", "Type", "Labels", "Description"]);
    page.extend(rows.into_values());
    assert_current("metrics.md", &page);
}
