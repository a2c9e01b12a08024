//! Tests of a running server whose replicated settings change.

use holdfast_auth::Operation;
use holdfast_core::domain::{RequestId, SettingDefinition, SettingEdit, SettingKind};
use holdfast_core::faults::FaultKind;
use holdfast_core::settings::assignments;
use holdfast_proto::v1::settings_service_client::SettingsServiceClient;
use holdfast_service::SettingsChange;
use holdfast_service::testing::alice;
use holdfast_state::CommandBody;

use super::checkpoints::{fault, metric};
use super::*;

/// Commits the settings in a TOML text without validating them. They must need no approval.
pub(super) async fn configure(bench: &Bench, text: &str) {
    let mut change = SettingsChange::default();
    for (key, value) in assignments(&text.parse().unwrap(), bench.dir.path()).unwrap() {
        match SettingDefinition::of(&key).unwrap() {
            secret if secret.kind == SettingKind::Secret => {
                change.secrets.insert(secret.name, value.into());
            }
            _ => change.edits.push(SettingEdit::new(&key, &value).unwrap()),
        }
    }

    let permit = bench.permit(&alice(), Operation::SetSettings).unwrap();
    let (_, edits) = bench.context.prepare_settings(&permit, &change, None).await.unwrap();
    let id = RequestId::new(uuid::Uuid::new_v4());
    let body = CommandBody::EditSettings(edits.into_iter().collect());
    let changed = bench.context.change(&permit, id, body).await;

    let Err(holdfast_service::ServiceError::ChangePending(pending)) = changed else {
        changed.unwrap();
        return;
    };

    let approver =
        holdfast_service::testing::caller(holdfast_core::crypto::testing::operator(APPROVER));
    let permit = bench.permit(&approver, Operation::ApproveChange).unwrap();
    let id = RequestId::new(uuid::Uuid::new_v4());
    bench.context.change(&permit, id, CommandBody::ApproveChange(pending.id)).await.unwrap();
}

/// The administrator who approves a change of [`configure`] that waits. A test grants the role.
pub(super) const APPROVER: &str = "ada";

#[tokio::test]
async fn invalid_settings_are_reported_stop_nothing_and_can_be_undone_with_a_certificate() {
    let bench = Bench::ready().await;
    configure(&bench, "oidc.issuer = 'x'\nmail.server = 'x'\nbackup.to = 'nowhere'").await;
    let config = config(&bench, 8);
    let running = TestServer::start_with(bench, config).await;
    let failing = |group| format!("settings_not_applied{{group=\"{group}\"}}");

    for group in ["login", "mail", "backup"] {
        metric(&running, &failing(group), 1).await;
    }

    let mut client = SettingsServiceClient::new(running.alice().await);
    for (section, group) in [("oidc", "login"), ("mail", "mail"), ("backup", "backup")] {
        let changes = vec![v1::SettingChange { key: section.to_owned(), value: String::new() }];
        let request_id = uuid::Uuid::new_v4().to_string();
        let request = v1::SetSettingsRequest { request_id, changes, ..Default::default() };
        assert!(client.set_settings(request).await.unwrap().into_inner().changed);
        metric(&running, &failing(group), 0).await;
    }
}

#[tokio::test]
async fn backup_becomes_overdue_although_none_is_configured() {
    let running = TestServer::start(8).await;
    metric(&running, "backup_overdue_seconds", 0).await;

    running.bench.clock.forward(Duration::from_secs(28 * 3600));
    let (_, page) = running.get("/metrics").await;

    let late = page.lines().find_map(|line| line.strip_prefix("holdfast_backup_overdue_seconds "));
    let late: f64 = late.unwrap().parse().unwrap();
    assert!((4.0..4.1).contains(&(late / 3600.0)), "{late}");
}

#[tokio::test]
async fn paths_among_the_settings_reach_no_file_of_the_server_and_no_archive() {
    let bench = Bench::ready().await;
    let host = tempfile::tempdir().unwrap();
    let [checkpoints, archive, spool] =
        ["points.jsonl", "archive.jsonl", "spool"].map(|name| host.path().join(name));
    let header = br#"{"line":"header"}"#;
    holdfast_core::fs::private::replace_private(&archive, header).unwrap();
    std::fs::create_dir(&spool).unwrap();

    let mut config = config(&bench, 8);
    config.audit.checkpoint_file = Some(checkpoints.clone());
    config.audit.syslog_spool = spool.clone();
    let running = TestServer::start_with(bench, config).await;
    let mut client = v1::cluster_service_client::ClusterServiceClient::new(running.alice().await);
    let root = "/proc/self/root";

    for (key, start, path, expected) in [
        ("audit.records_file", root, &checkpoints, "leads into audit.checkpoint_file"),
        ("audit.records_file", root, &spool.join("a.jsonl"), "leads into audit.syslog_spool"),
        ("audit.records_file", "", &archive, "something other than forwarded records"),
        ("backup.to", root, &spool, "spool: it leads into audit.syslog_spool"),
    ] {
        configure(&running.bench, &format!("{key} = '{start}{}'", path.display())).await;

        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let status = client.get_status(v1::GetStatusRequest::default()).await.unwrap();
            let member = status.into_inner().members.remove(0);
            let error = format!("{} {:?}", member.settings_error, member.faults);
            if error.contains(expected) {
                break;
            }

            assert!(Instant::now() < deadline, "{expected} is not in {error:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }

        // The forwarder runs regardless, and must refuse the file itself.
        fault(&running, FaultKind::RecordsFile, 1).await;
    }

    fault(&running, FaultKind::BackupLocation, 1).await;
    assert_eq!(std::fs::read(&archive).unwrap(), header);
    assert_eq!(std::fs::read_dir(&spool).unwrap().count(), 0);
}
