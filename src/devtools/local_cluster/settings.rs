//! The replicated settings of a local cluster.

use std::path::Path;

use holdfast_client::ClientError;
use holdfast_core::domain::{OperatorName, Role};
use holdfast_core::settings::{assignments, is_replicated};

use super::error::LocalError;
use super::{LocalCluster, START_TIMEOUT};

/// Operator name of the administrator who approves the first administrator's pending changes.
pub const SECOND_ADMINISTRATOR: &str = "admin2";

/// Moves the replicated settings out of a server's configuration, and returns them.
pub(super) fn split_off(config: &mut toml::Table) -> toml::Table {
    let mut settings = toml::Table::new();
    for (name, section) in config.iter_mut() {
        let Some(section) = section.as_table_mut() else { continue };
        let is_moved = |(key, _): &(String, _)| is_replicated(&format!("{name}.{key}"));
        let (moved, kept): (toml::Table, _) =
            std::mem::take(section).into_iter().partition(is_moved);
        *section = kept;
        if !moved.is_empty() {
            settings.insert(name.clone(), moved.into());
        }
    }
    config.retain(|_, section| section.as_table().is_none_or(|section| !section.is_empty()));
    settings
}

impl LocalCluster {
    /// Changes replicated settings, with a second administrator's approval if they need one, and
    /// waits until the running servers have applied them. Returns the servers' problems with them.
    /// Once the cluster has a key, [`SECOND_ADMINISTRATOR`] must have been appointed before it.
    pub async fn set_settings(&self, settings: &toml::Table) -> Result<Vec<String>, LocalError> {
        let changes = assignments(settings, Path::new("")).map_err(ClientError::from)?;
        let client = self.administrator()?;
        let done = match client.set_settings(&changes, false).await {
            Err(error) if error.is_pending() => {
                let name: OperatorName = SECOND_ADMINISTRATOR.parse().map_err(ClientError::from)?;
                self.grant(&name, &[Role::Administrator]).await?;
                let second = self.client(&self.operator(&name)?)?;
                if let Some(change) = second.pending_changes().await?.last() {
                    second.approve_change(change.change_id).await?;
                }
                // The repetition changes nothing, and returns the revision.
                client.set_settings(&changes, false).await
            }
            done => done,
        };
        Ok(client.wait_for_settings(done?.revision, START_TIMEOUT).await?)
    }
}
