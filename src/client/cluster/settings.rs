//! The replicated settings.

use std::time::Duration;

use holdfast_core::domain::{SettingDefinition, SettingKind};
use holdfast_core::faults::FaultKind;
use holdfast_proto::v1;
use tokio::time::Instant;

use crate::call::CallTimeouts;
use crate::error::ClientError;
use crate::{Client, new_request_id};

/// Interval between checks whether the servers have applied a change.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of a change of a secret, for which the server may run two connection tests.
const SECRET_CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

impl Client {
    /// Returns all replicated settings with their current values.
    pub async fn settings(&self) -> Result<Vec<v1::Setting>, ClientError> {
        Ok(self.read(v1::ListSettingsRequest {}).await?.settings)
    }

    /// Changes settings atomically. With `dry_run`, only validates and describes the change. Each
    /// change is a name and a value; an empty value removes a setting.
    ///
    /// # Errors
    /// If the change has to wait, fails with an error for which [`ClientError::is_pending`] is
    /// true.
    pub async fn set_settings(
        &self,
        changes: &[(String, String)],
        dry_run: bool,
    ) -> Result<v1::SetSettingsResponse, ClientError> {
        let mut timeouts = self.timeouts();
        let has_secret = changes
            .iter()
            .filter_map(|(key, _)| SettingDefinition::of(key))
            .any(|definition| definition.kind == SettingKind::Secret);
        if has_secret {
            let deadline = timeouts.deadline.max(SECRET_CHANGE_TIMEOUT);
            timeouts = CallTimeouts { deadline, attempt: deadline };
        }

        let changes =
            changes.iter().cloned().map(|(key, value)| v1::SettingChange { key, value }).collect();
        let message = v1::SetSettingsRequest {
            request_id: new_request_id(),
            changes,
            dry_run,
            based_on: String::new(),
        };
        self.call_with(timeouts, message).await
    }

    /// Waits for at most `timeout` until every reachable server has applied this revision of the
    /// settings. Returns one line for each server that has not applied the revision, or that cannot
    /// apply a setting.
    pub async fn wait_for_settings(
        &self,
        revision: u64,
        timeout: Duration,
    ) -> Result<Vec<String>, ClientError> {
        let start_time = Instant::now();
        loop {
            let mut members = self.status_of_all_members().await?.members;
            members.retain(|member| member.reachable);

            let all_applied = members.iter().all(|member| member.settings_revision >= revision);
            if all_applied || start_time.elapsed() >= timeout {
                return Ok(members
                    .iter()
                    .filter_map(|member| describe_settings_problem(member, revision))
                    .collect());
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns one line for each server that cannot write to the backup location. The result is
    /// current once [`Self::wait_for_settings`] has succeeded, because a server reports a revision
    /// as applied only after its test write to the location has ended.
    pub async fn backup_location_faults(&self) -> Result<Vec<String>, ClientError> {
        let kind = FaultKind::BackupLocation.to_string();
        let mut lines = Vec::new();
        for member in self.status_of_all_members().await?.members {
            let id = member.node.map_or(0, |node| node.node_id);
            for fault in member.faults.iter().filter(|fault| fault.kind == kind) {
                lines.push(format!("on node {id}, {}", fault.detail));
            }
        }

        Ok(lines)
    }

    /// Returns the most recent changes of settings, oldest first.
    pub async fn setting_history(&self) -> Result<Vec<v1::SettingHistoryEntry>, ClientError> {
        Ok(self.read(v1::ListSettingHistoryRequest {}).await?.entries)
    }
}

/// Returns why this revision of the settings is not in effect on a server, if it is not.
fn describe_settings_problem(member: &v1::MemberStatus, revision: u64) -> Option<String> {
    let id = member.node.as_ref().map_or(0, |node| node.node_id);
    if member.settings_revision < revision {
        Some(format!("node {id} has not applied it yet"))
    } else if member.settings_error.is_empty() {
        None
    } else {
        Some(format!("node {id} can't apply {}", member.settings_error))
    }
}
