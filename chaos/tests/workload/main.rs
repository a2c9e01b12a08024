//! Runs the workload against real servers and the checkers on its history.

#![forbid(unsafe_code)]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a panic fails the test"
)]

#[path = "../support/programs.rs"]
mod programs;
mod tamperings;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use holdfast_chaos::check::{HISTORY_FILE, Status, Verdict, check_dir, check_events};
use holdfast_chaos::history::{
    Begin, Effect, Event, FaultEvent, FaultStep, NodeStatus, Return, Sample,
};
use holdfast_chaos::recorder::Recorder;
use holdfast_chaos::workload::{self, Agent, FinalPass, Operator, WorkloadOptions};
use holdfast_cli::pki::IssuedPaths;
use holdfast_client::IdentityFiles;
use holdfast_core::domain::{DeviceId, OperatorName};
use holdfast_devtools::local_cluster::{LocalCluster, LocalOptions, wait_for};
use uuid::Uuid;

use tamperings::{TAMPERINGS, Tampering, repeated, with_whole_listings};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn settings() -> toml::Table {
    toml::toml! {
        [log]
        level = "info,openraft=warn"
        [raft]
        heartbeat_ms = 60
        election_min_ms = 400
        election_max_ms = 800
        [storage]
        wal_segment_bytes = 4194304
        state_store_cache_bytes = 16777216
    }
}

fn files(issued: IssuedPaths) -> IdentityFiles {
    IdentityFiles { cert: issued.certificate, key: issued.private_key }
}

fn operator(cluster: &LocalCluster, name: &str) -> Operator {
    let name: OperatorName = name.parse().unwrap();
    let files = files(cluster.operator(&name).unwrap());
    Operator { name, files }
}

fn endpoints(cluster: &LocalCluster) -> Vec<(u64, String)> {
    cluster.nodes().iter().map(|node| (node.id(), node.ports().client_address())).collect()
}

fn options(cluster: &LocalCluster, recorder: &Arc<Recorder>) -> WorkloadOptions {
    let agent = || {
        let device = Uuid::new_v4();
        Agent { device, files: files(cluster.agent(DeviceId::new(device)).unwrap()) }
    };

    WorkloadOptions {
        endpoints: endpoints(cluster),
        portals: workload::Portals::new(),
        ca: cluster.client_ca(),
        agents: (0..4).map(|_| agent()).collect(),
        help_desk: (0..4).map(|number| operator(cluster, &format!("helen-{number}"))).collect(),
        auditor: operator(cluster, "arthur"),
        administrator: operator(cluster, "admin"),
        second_administrator: operator(cluster, "ruth"),
        life_cycle_agents: [agent(), agent()],
        unlock_agents: [agent(), agent(), agent()],
        seed: 7,
        clients: 9,
        rate: 300,
        expected: Duration::from_secs(8),
        recorder: Arc::clone(recorder),
    }
}

/// Records the status of each server.
async fn sample(cluster: &LocalCluster, recorder: &Recorder) {
    let admin = cluster.administrator().unwrap();
    let Ok(answer) = admin.status_of_all_members().await else { return };
    for member in answer.members {
        let node = member.node.as_ref().unwrap().node_id;
        let status = member.reachable.then(|| NodeStatus {
            term: member.term,
            copied: member.copied,
            leads: answer.leader_id == node,
            leader: answer.leader_id,
            last_log: member.last_log_index,
            applied: member.applied_index,
            digest: hex::encode(&member.state_digest),
            divergence: member.divergence.clone(),
        });

        let at = recorder.now();
        recorder.record(&Event::Sample(Sample { at, node, status, rss: None, descriptors: None }));
    }
}

fn fault(at: u64, until: u64, step: FaultStep) -> Event {
    Event::Fault(FaultEvent {
        at,
        until,
        number: 1,
        kind: "kill".to_owned(),
        target: "node 2".to_owned(),
        nodes: vec![2],
        step,
        effect: Effect::Installed { seen: "the process is gone".to_owned() },
    })
}

fn begin() -> Event {
    Event::Begin(Begin {
        unix_ms: 0,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        seed: 7,
        nodes: vec![1, 2, 3],
        seconds: 3,
        faults: vec!["kill".to_owned()],
        left_out: vec![],
        command: "cargo test".to_owned(),
    })
}

/// Runs the workload for a few seconds while a server is killed and restarted. The sleeps give the
/// workload time to run.
async fn run(dir: &Path) {
    let cluster_options =
        LocalOptions { binary: programs::server(), dir: dir.join("cluster"), extra: settings() };
    let mut cluster = LocalCluster::prepare(cluster_options).unwrap();
    cluster.start().await.unwrap();

    let recorder = Recorder::create(&dir.join(HISTORY_FILE)).unwrap();
    recorder.record(&begin());
    let mut load = workload::start(options(&cluster, &recorder)).await.unwrap();
    tokio::time::sleep(Duration::from_secs(3)).await;
    sample(&cluster, &recorder).await;

    let at = recorder.now();
    cluster.kill_node(2).await.unwrap();
    recorder.record(&fault(at, recorder.now(), FaultStep::Install));
    tokio::time::sleep(Duration::from_millis(2500)).await;

    let at = recorder.now();
    cluster.start_node(2).await.unwrap();
    recorder.record(&fault(at, recorder.now(), FaultStep::Heal));
    tokio::time::sleep(Duration::from_secs(1)).await;

    load.stop().await.unwrap();
    let pass = FinalPass { disclosures: 40 };
    load.final_pass(&endpoints(&cluster), pass).await.unwrap();
    level(&cluster, &recorder).await;

    recorder.record(&Event::End { at: recorder.now() });
    recorder.finish().unwrap();
    cluster.stop().await.unwrap();
}

/// Waits until all servers are at the same index, so that their digests can be compared.
async fn level(cluster: &LocalCluster, recorder: &Recorder) {
    let admin = cluster.administrator().unwrap();
    wait_for("all servers are level", WAIT_TIMEOUT, || async {
        let answer = admin.status_of_all_members().await.map_err(|error| error.to_string())?;
        let first = answer.members.first().map_or(0, |member| member.applied_index);
        let level =
            answer.members.iter().all(|member| member.reachable && member.applied_index == first);
        if level { Ok(()) } else { Err(format!("{:?}", answer.members)) }
    })
    .await
    .unwrap();

    sample(cluster, recorder).await;
}

fn events(dir: &Path) -> Vec<Event> {
    let text = std::fs::read_to_string(dir.join(HISTORY_FILE)).unwrap();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn describe_verdict(verdict: &Verdict) -> String {
    let mut text = format!("{:?}\n", verdict.judgement);
    for reason in &verdict.reasons {
        text.push_str(reason);
        text.push('\n');
    }

    for result in &verdict.results {
        text.push_str(&format!(
            "{}: {:?}, {} {}, {:?}\n",
            result.name, result.status, result.checked, result.unit, result.notes
        ));
        for violation in result.violations.iter().take(3) {
            text.push_str(&format!("    {:?} {}\n", violation.ops, violation.what));
        }
    }

    text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn real_history_passes_and_each_tampering_is_detected_by_its_checker() {
    let dir = tempfile::Builder::new().prefix("holdfast-chaos-").tempdir().unwrap();
    run(dir.path()).await;

    holdfast_chaos::report::write(dir.path(), &check_dir(dir.path())).unwrap();
    if let Some(kept) = std::env::var_os("HOLDFAST_TEST_KEEP") {
        for name in [HISTORY_FILE, "report.html", "report.json"] {
            std::fs::copy(dir.path().join(name), Path::new(&kept).join(name)).unwrap();
        }
    }

    let history = events(dir.path());
    assert_no_guarantee_is_violated(&history);
    assert_each_tampering_is_detected(&history);
}

fn assert_no_guarantee_is_violated(history: &[Event]) {
    let verdict = check_events(history);
    for result in &verdict.results {
        let is_acceptable = match &result.status {
            Status::Held | Status::NotApplicable { .. } => true,
            // The speed of debug builds on a busy machine is not a guarantee of the product.
            Status::Violated if result.name == "valid" => result
                .violations
                .iter()
                .all(|violation| violation.what.contains("operations a second")),
            Status::Violated => ["live", "available"].contains(&result.name),
            _ => false,
        };
        assert!(is_acceptable, "{}: {}", result.name, describe_verdict(&verdict));
    }

    let checked = |name: &str| verdict.result(name).unwrap().checked;
    assert!(checked("lost") > 30 && checked("linear") > 50, "{}", describe_verdict(&verdict));
    assert!(checked("life-cycle") > 0, "{}", describe_verdict(&verdict));
    assert!(checked("network-unlock") > 0, "{}", describe_verdict(&verdict));
    assert!(checked("live") > 0 && checked("available") > 0, "{}", describe_verdict(&verdict));
}

fn assert_each_tampering_is_detected(history: &[Event]) {
    let events = with_whole_listings(history);
    let before = check_events(&events).violated();
    let repeated = repeated(&events);
    let is_repeat =
        |event: &Event| matches!(event, Event::Return(Return { op, .. }) if repeated.contains(op));

    for Tampering { description, checker, change } in TAMPERINGS {
        let mut tampered = events.clone();
        // Change the last match, because reads in the final phase count as much as earlier ones. A
        // response does not show whether its read was linearizable, so all reads are changed.
        let limit = if description.starts_with("reads") { usize::MAX } else { 1 };
        let events = tampered.iter_mut().rev().filter(|event| !is_repeat(event));
        let changed = events.filter_map(|event| change(event).then_some(())).take(limit).count();
        assert!(changed > 0, "there is nothing to change for {description}");

        let verdict = check_events(&tampered);
        let caught = verdict.violated().contains(&checker);
        let by_load = checker == "valid" && before.contains(&"valid");
        assert!(
            caught && !verdict.green(),
            "{description} was not caught by {checker}\n{}",
            describe_verdict(&verdict)
        );
        assert!(
            by_load || !before.contains(&checker),
            "{checker} was violated before {description}"
        );
    }
}
