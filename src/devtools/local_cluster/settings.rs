//! The replicated settings of a local cluster.

use std::path::Path;

use holdfast_client::ClientError;
use holdfast_core::settings::{assignments, is_replicated};

use super::error::LocalError;
use super::{LocalCluster, START_TIMEOUT};

/// Operator name of the administrator with whom two-person mode can be tried.
pub const SECOND_ADMINISTRATOR: &str = "admin2";

/// Moves the replicated settings out of a server's configuration, and returns them.
pub(super) fn split_off(config: &mut toml::Table) -> toml::Table {
    let mut settings = toml::Table::new();
    for (name, section) in config.iter_mut() {
        let Some(section) = section.as_table_mut() else { continue };
        let (replicated_entries, local_entries): (toml::Table, toml::Table) =
            std::mem::take(section)
                .into_iter()
                .partition(|(key, _)| is_replicated(&format!("{name}.{key}")));
        *section = local_entries;
        if !replicated_entries.is_empty() {
            settings.insert(name.clone(), replicated_entries.into());
        }
    }

    // Remove the sections that are now empty.
    config.retain(|_, section| match section.as_table() {
        Some(table) => !table.is_empty(),
        None => true,
    });
    settings
}

impl LocalCluster {
    /// Changes replicated settings, and waits until the running servers have applied them. Returns
    /// the servers' problems with them.
    pub async fn set_settings(&self, settings: &toml::Table) -> Result<Vec<String>, LocalError> {
        let changes = assignments(settings, Path::new("")).map_err(ClientError::from)?;
        let client = self.administrator()?;
        let dry_run = false;
        let response = client.set_settings(&changes, dry_run).await?;
        Ok(client.wait_for_settings(response.revision, START_TIMEOUT).await?)
    }
}
