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

    /// Changes settings, all or none, or with `dry_run` only validates and describes the change.
    /// Each change is a name and a value; an empty value removes a setting.
    ///
    /// # Errors
    /// If the change has to wait, [`ClientError::is_pending`] is true.
    pub async fn set_settings(
        &self,
        changes: &[(String, String)],
        dry_run: bool,
    ) -> Result<v1::SetSettingsResponse, ClientError> {
        let mut timeouts = self.timeouts();
        let mut definitions = changes.iter().filter_map(|(key, _)| SettingDefinition::of(key));
        if definitions.any(|definition| definition.kind == SettingKind::Secret) {
            let deadline = timeouts.deadline.max(SECRET_CHANGE_TIMEOUT);
            timeouts = CallTimeouts { deadline, attempt: deadline };
        }

        let changes = changes.iter().cloned().map(|(key, value)| v1::SettingChange { key, value });
        let message = v1::SetSettingsRequest {
            request_id: new_request_id(),
            changes: changes.collect(),
            dry_run,
            based_on: String::new(),
        };
        self.call_with(timeouts, message).await
    }

    /// Waits for at most `timeout` until every reachable server has applied this revision of the
    /// settings. Returns one line for each that has not, or that cannot apply a setting.
    pub async fn wait_for_settings(
        &self,
        revision: u64,
        timeout: Duration,
    ) -> Result<Vec<String>, ClientError> {
        let started = Instant::now();
        loop {
            let mut members = self.status(true).await?.members;
            members.retain(|member| member.reachable);

            let is_behind = |member: &v1::MemberStatus| member.settings_revision < revision;
            if !members.iter().any(is_behind) || started.elapsed() >= timeout {
                let describe = |member: &v1::MemberStatus| {
                    let id = member.node.as_ref().map_or(0, |node| node.node_id);
                    match member.settings_error.as_str() {
                        _ if is_behind(member) => Some(format!("node {id} has not applied it yet")),
                        "" => None,
                        error => Some(format!("node {id} can't apply {error}")),
                    }
                };
                return Ok(members.iter().filter_map(describe).collect());
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns one line for each server that cannot write to the backup location. A server reports
    /// a revision of the settings as applied only after its test write has ended.
    pub async fn backup_location_faults(&self) -> Result<Vec<String>, ClientError> {
        let kind = FaultKind::BackupLocation.to_string();
        let mut lines = Vec::new();
        for member in self.status(true).await?.members {
            let id = member.node.map_or(0, |node| node.node_id);
            let faults = member.faults.iter().filter(|fault| fault.kind == kind);
            lines.extend(faults.map(|fault| format!("on node {id}, {}", fault.detail)));
        }

        Ok(lines)
    }

    /// Returns the most recent changes of settings, oldest first.
    pub async fn setting_history(&self) -> Result<Vec<v1::SettingHistoryEntry>, ClientError> {
        Ok(self.read(v1::ListSettingHistoryRequest {}).await?.entries)
    }
}
