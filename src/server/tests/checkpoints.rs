//! Tests of the checkpoints that a server writes automatically.

use holdfast_client::evidence::{Checkpoint, EvidenceError};
use holdfast_core::crypto::testing::now;
use holdfast_core::domain::{AuditPosition, Role, Timestamp};
use holdfast_core::faults::FaultKind;
use holdfast_replication::raft::staged::ClockOff;
use holdfast_state::{Command, CommandBody, StateMeta};

use super::*;
use crate::checkpoints::tests::signed;
use holdfast_service::testing::{luks2_key, request};

fn read(running: &TestServer) -> Result<Vec<u64>, EvidenceError> {
    let path = running.bench.dir.path().join("checkpoints");
    let bytes = std::fs::read(path).map_err(EvidenceError::Read)?;
    let ca = running.bench.ca.authority();
    let checkpoints = Checkpoint::read_all(bytes.as_slice(), &ca, now())?;
    Ok(checkpoints.iter().map(|checkpoint| checkpoint.fields.head.sequence).collect())
}

/// Waits until the newest checkpoint covers the newest record. Returns the sequence numbers of all
/// checkpoints.
async fn wait_until_current(running: &TestServer) -> Vec<u64> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let meta = StateMeta::load(running.bench.node.state_store()).unwrap();
        let sequences = read(running).unwrap_or_default();
        if sequences.last() == Some(&meta.audit.sequence) {
            return sequences;
        }

        assert!(Instant::now() < deadline, "{sequences:?}, not {}", meta.audit.sequence);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Starts a server with a checkpoint file.
async fn started() -> TestServer {
    let bench = Bench::ready().await;
    let mut config = config(&bench, 8);
    config.audit.checkpoint_file = Some(bench.dir.path().join("checkpoints"));
    TestServer::start_with(bench, config).await
}

async fn failing(running: &TestServer, value: u8) {
    fault(running, FaultKind::CheckpointFile, value).await;
}

/// Waits until the metric has this value.
pub(super) async fn metric(running: &TestServer, name: &str, value: u8) {
    let line = format!("holdfast_{name} {value}.0\n");
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let (_, page) = running.get("/metrics").await;
        if page.contains(&line) {
            return;
        }

        assert!(Instant::now() < deadline, "not {line}: {page}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn checkpoints_follow_the_audit_log_and_write_failures_are_reported() {
    let bench = Bench::ready().await;
    let mut config = config(&bench, 8);
    let path = bench.dir.path().join("checkpoints");
    config.audit.checkpoint_file = Some(path.clone());
    let running = TestServer::start_with(bench, config).await;

    let first = wait_until_current(&running).await;

    running.bench.grant(60, "bob", Role::HelpDesk).await;
    let more = wait_until_current(&running).await;
    assert!(more.len() > first.len() && more.starts_with(&first), "{first:?} {more:?}");
    failing(&running, 0).await;

    // The failure is reported until the file is writable again. The missing checkpoint is then
    // written.
    std::fs::remove_file(&path).unwrap();
    std::fs::create_dir(&path).unwrap();
    running.bench.grant(61, "carol", Role::HelpDesk).await;
    failing(&running, 1).await;

    std::fs::remove_dir(&path).unwrap();
    wait_until_current(&running).await;
    failing(&running, 0).await;
}

#[tokio::test]
async fn checkpoint_file_with_other_content_is_reported_and_does_not_prevent_the_start() {
    let bench = Bench::ready().await;
    let mut config = config(&bench, 8);
    let path = bench.dir.path().join("checkpoints");
    std::io::Write::write_all(&mut std::fs::File::create(&path).unwrap(), b"other\n").unwrap();
    config.audit.checkpoint_file = Some(path.clone());

    let running = TestServer::start_with(bench, config).await;
    failing(&running, 1).await;
    assert_eq!(std::fs::read(&path).unwrap(), b"other\n");

    std::fs::remove_file(&path).unwrap();
    wait_until_current(&running).await;
    failing(&running, 0).await;
}

/// Starts a server whose cluster has one key, and whose checkpoint file holds a checkpoint that the
/// server did not write. `position_for` derives that checkpoint's position from the head of the
/// audit log.
async fn with_checkpoint_of(
    position_for: impl Fn(AuditPosition) -> AuditPosition,
) -> (TestServer, String) {
    let bench = Bench::ready().await;
    bench.escrow(luks2_key().as_bytes()).await;
    let mut config = config(&bench, 8);
    let path = bench.dir.path().join("checkpoints");

    let head = StateMeta::load(bench.node.state_store()).unwrap().audit;
    let line = signed(&bench.ca, position_for(head)).to_line().unwrap();
    std::io::Write::write_all(&mut std::fs::File::create(&path).unwrap(), line.as_bytes()).unwrap();
    config.audit.checkpoint_file = Some(path);

    (TestServer::start_with(bench, config).await, line)
}

async fn disclose(running: &TestServer) -> Result<(), tonic::Status> {
    let request = v1::DiscloseKeyRequest {
        request_id: uuid::Uuid::new_v4().to_string(),
        protector_id: holdfast_service::testing::PROTECTOR.to_string(),
        reason: Some(v1::Reason { code: "LOST_PIN".into(), text: String::new() }),
        user: Some(v1::User { domain: "CORP".into(), name: "bob".into() }),
        ..Default::default()
    };
    RecoveryServiceClient::new(running.alice().await).disclose_key(request).await.map(drop)
}

type Forgery = fn(AuditPosition) -> AuditPosition;

/// A different hash means that the log was rewritten. A later sequence number means that it was
/// truncated, or that all servers were rolled back.
#[tokio::test]
async fn audit_log_conflict_blocks_disclosures_and_checkpoints() {
    let rewritten = |_: AuditPosition| AuditPosition { sequence: 2, hash: [9; 32] };
    let cut_off = |head: AuditPosition| AuditPosition { sequence: head.sequence + 100, ..head };
    let cases: [(Forgery, &str); 2] =
        [(rewritten, "the chain was rewritten"), (cut_off, "the records after it are gone")];

    for (forgery, explanation) in cases {
        let (running, line) = with_checkpoint_of(forgery).await;
        fault(&running, FaultKind::AuditChainConflict, 1).await;

        let refused = disclose(&running).await.unwrap_err();
        let actual = (refused.code(), reason(&refused));
        assert_eq!(actual, (Code::Unavailable, "AUDIT_CHAIN_CONFLICT".to_owned()));
        let (code, page) = running.get("/readyz").await;
        assert!(
            code == 200 && page.contains(explanation) && page.contains("signed by node 2"),
            "{page}"
        );

        // Users are not blocked: escrows and searches still work.
        let request = escrow_request(&running.bench);
        let mut escrow = EscrowServiceClient::new(running.agent().await);
        escrow.escrow_recovery_key(request).await.unwrap();
        let path = running.bench.dir.path().join("checkpoints");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), line, "nothing is added");

        // A restart does not clear the conflict. Only removing the checkpoint does.
        let mut config = config(&running.bench, 8);
        config.audit.checkpoint_file = Some(path.clone());
        let running =
            TestServer::start_with(running.stop().await.0.started_again().await, config.clone())
                .await;
        fault(&running, FaultKind::AuditChainConflict, 1).await;

        let bench = running.stop().await.0.started_again().await;
        std::fs::rename(&path, bench.dir.path().join("evidence")).unwrap();
        let running = TestServer::start_with(bench, config).await;
        wait_until_current(&running).await;
        fault(&running, FaultKind::AuditChainConflict, 0).await;
        unsealed(&running).await;
        disclose(&running).await.unwrap();
    }
}

/// Waits until the server is unsealed.
async fn unsealed(running: &TestServer) {
    metric(running, "unsealed", 1).await;
}

#[tokio::test]
async fn server_with_a_matching_checkpoint_appends_to_its_file() {
    let (running, line) = with_checkpoint_of(|head| head).await;

    running.bench.grant(60, "bob", Role::HelpDesk).await;
    wait_until_current(&running).await;

    let path = running.bench.dir.path().join("checkpoints");
    assert!(std::fs::read_to_string(path).unwrap().starts_with(&line));
    fault(&running, FaultKind::AuditChainConflict, 0).await;
    unsealed(&running).await;
    disclose(&running).await.unwrap();
}

#[tokio::test]
async fn wrong_clock_suspends_checkpoints_until_it_is_corrected() {
    let running = started().await;
    let ahead = ClockOff { ahead: true, behind: false };
    let behind = ClockOff { ahead: false, behind: true };
    for (number, name, wrong) in [(60, "bob", ahead), (61, "carol", behind)] {
        let before = wait_until_current(&running).await;

        *running.bench.staged().clock_off.lock() = Some(wrong);
        running.bench.grant(number, name, Role::HelpDesk).await;
        failing(&running, 1).await;
        assert_eq!(read(&running).unwrap(), before);

        *running.bench.staged().clock_off.lock() = None;
        wait_until_current(&running).await;
        failing(&running, 0).await;
    }
}

#[tokio::test]
async fn checkpoints_continue_after_a_clock_was_an_hour_ahead() {
    let running = started().await;
    wait_until_current(&running).await;

    running.bench.staged().missed_writes.lock().push(Command {
        salt: Default::default(),
        address: None,
        actor: operator("alice"),
        certificate: None,
        claims: Default::default(),
        request_id: request(60),
        time: Timestamp::from_millis(now().as_millis() + 3_600_000),
        body: CommandBody::AuditRead { details: Default::default() },
    });

    let beyond = AuditPosition { sequence: u64::MAX, hash: [0; 32] };
    running.bench.context.chain_contains(beyond).await.unwrap();

    wait_until_current(&running).await;
}

#[tokio::test]
async fn a_checkpoint_that_does_not_verify_is_not_added() {
    let running = started().await;
    let before = wait_until_current(&running).await;

    let agents = running.agents.authority();
    let operators = running.operators.authority();
    let others = Authorities::new(TestCa::new("node").authority(), agents, operators).unwrap();
    running.authorities.replace(&others).unwrap();

    running.bench.grant(60, "bob", Role::HelpDesk).await;

    failing(&running, 1).await;
    assert_eq!(read(&running).unwrap(), before);
}

/// Waits until the server's metric of a fault equals `value`.
pub(super) async fn fault(running: &TestServer, kind: FaultKind, value: u8) {
    let series = kind.series(running.bench.context.node().get());
    metric(running, series.trim_start_matches("holdfast_"), value).await;
}
