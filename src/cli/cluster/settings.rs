//! `holdfast settings`: the settings that are replicated to every server.

use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_client::console::{CliError, CommandResult, Exit, Show, TextOutput, dash, time};
use holdfast_core::domain::{
    REMOVED_SETTING, REMOVED_SETTING_NOTICE, SettingDefinition, SettingEdit,
};
use holdfast_core::settings::{assignment, read_assignments};
use serde::Serialize;

use crate::Context;

/// How long `settings set` waits for the servers to apply a change. A test write to the backup
/// location may take 10 seconds of it.
const APPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// Subcommands of `holdfast settings`.
#[derive(Debug, clap::Subcommand)]
pub enum SettingsCommand {
    /// Show all settings with their current and default values
    Show,
    /// Change settings on all servers, without a restart
    ///
    /// The values are validated first, and are changed all or none. A shorter retention period
    /// waits for 7 days. In two-person mode, most settings need a second administrator.
    ///
    /// Example: `holdfast settings set device.retire_after_days 180`
    Set(SettingsArgs),
    /// Validate a change and show how it differs from the current settings, without making it
    ///
    /// Example: `holdfast settings diff --file settings.toml`
    Diff(SettingsArgs),
    /// Show who changed which setting, with the old and the new value
    History,
}

/// A change of settings.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
pub struct SettingsArgs {
    /// Pairs of a name and a value. For a CA, a secret or the logo, append _file to the name and
    /// give a path
    #[arg(value_name = "NAME VALUE")]
    pairs: Vec<String>,
    /// TOML file with settings. Settings that it does not mention keep their values
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Setting, table entry or section (such as mail) to reset first; may be repeated
    #[arg(long, value_name = "NAME")]
    unset: Vec<String>,
}

impl SettingsArgs {
    fn changes(&self) -> Result<Vec<(String, String)>, CliError> {
        let mut changes: Vec<_> =
            self.unset.iter().map(|key| (key.clone(), String::new())).collect();
        if let Some(path) = &self.file {
            changes.extend(read_assignments(path)?);
        }
        for pair in self.pairs.chunks(2) {
            let [key, value] = pair else {
                return Err(CliError::usage("give a value after each name"));
            };
            changes.push(assignment(key, value, Path::new(""))?);
        }

        // Check the names here too, because a server's error does not say which name is unknown.
        match changes.iter().find(|(key, _)| !is_known(key)) {
            Some((key, _)) if key == REMOVED_SETTING => {
                Err(CliError::usage(REMOVED_SETTING_NOTICE))
            }
            Some((key, _)) => Err(CliError::usage(format!(
                "{key} is not the name of a setting: see `holdfast settings show`"
            ))),
            None => Ok(changes),
        }
    }
}

/// Returns whether `key` names a setting, a table, an entry or a section.
fn is_known(key: &str) -> bool {
    SettingDefinition::of(key).is_some() || !SettingEdit::unset_section(key).is_empty()
}

pub fn run(context: &Context, command: SettingsCommand) -> crate::CommandFuture<'_> {
    Box::pin(execute(context, command))
}

async fn execute(context: &Context, command: SettingsCommand) -> CommandResult {
    let client = context.connection.client()?;
    match command {
        SettingsCommand::Show => {
            let settings = client
                .settings()
                .await?
                .into_iter()
                .map(|setting| SettingView {
                    key: setting.key,
                    value: setting.value,
                    default_value: setting.default_value,
                    description: setting.description,
                })
                .collect();
            context.printer.print(&SettingsView::new(settings))?;
        }
        SettingsCommand::Set(args) => {
            let changes = args.changes()?;
            let dry_run = false;
            let response = client.set_settings(&changes, dry_run).await?;
            context.printer.print(&SetView {
                changed: response.changed,
                changes: response.differences,
                replaced_changes: response.replaced_changes,
            })?;

            let mut problems = client.wait_for_settings(response.revision, APPLY_TIMEOUT).await;
            let changes_section =
                |section| changes.iter().any(|(key, _)| key.split('.').next() == Some(section));
            if changes_section("network_unlock") {
                crate::warn_of_stranded_machines(context.printer, &client).await;
            }
            if changes_section("backup") {
                let faults = client.backup_location_faults().await;
                problems = problems.and_then(|problems| Ok([problems, faults?].concat()));
            }

            // The status can be unreadable although the settings were stored, because a change of
            // the login settings may have ended the caller's own session.
            let problems = problems
                .unwrap_or_else(|error| vec![format!("the servers' status is unknown: {error}")]);
            if !problems.is_empty() {
                let message = format!("the settings are stored, but {}", problems.join("; "));
                return Err(CliError::new(Exit::Partial, message));
            }
        }
        SettingsCommand::Diff(args) => {
            let dry_run = true;
            let response = client.set_settings(&args.changes()?, dry_run).await?;
            context.printer.print(&SetView {
                changed: response.changed,
                changes: response.differences,
                replaced_changes: Vec::new(),
            })?;
        }
        SettingsCommand::History => {
            let mut changes: Vec<_> = client
                .setting_history()
                .await?
                .into_iter()
                .map(|entry| EntryView {
                    audit_sequence: entry.audit_sequence,
                    time_ms: entry.time_ms,
                    actor: entry.actor,
                    change: entry.change,
                })
                .collect();
            context.add_names(&client, changes.iter_mut().map(|change| &mut change.actor)).await;
            context.printer.print(&HistoryView { changes })?;
        }
    }

    Ok(Exit::Ok)
}

/// Output of `holdfast settings show`.
#[derive(Debug, Serialize)]
struct SettingsView {
    settings: Vec<SettingView>,
    /// The URL for the Windows recovery screen; `None` unless self-service is configured.
    #[serde(skip_serializing_if = "Option::is_none")]
    recovery_url: Option<String>,
}

#[derive(Debug, Serialize)]
struct SettingView {
    key: String,
    value: String,
    default_value: String,
    description: String,
}

impl SettingsView {
    fn new(settings: Vec<SettingView>) -> Self {
        let own_page = configured_value(&settings, "portal.url").map(|url| format!("{url}/me"));
        let url = configured_value(&settings, "portal.self_service_url").or(own_page);
        let has_self_service = configured_value(&settings, "self_service.claims").is_some();

        let recovery_url = if has_self_service { url } else { None };
        Self { settings, recovery_url }
    }

    /// Returns whether `table` is a table of which at least one entry is listed.
    fn has_entries(&self, table: &SettingView) -> bool {
        let Some(definition) = SettingDefinition::of(&table.key) else { return false };
        definition.name == table.key
            && self.settings.iter().any(|setting| definition.entry(&setting.key).is_some())
    }
}

/// Returns the first non-empty value of a setting whose key starts with `prefix`.
fn configured_value(settings: &[SettingView], prefix: &str) -> Option<String> {
    settings
        .iter()
        .find(|setting| !setting.value.is_empty() && setting.key.starts_with(prefix))
        .map(|setting| setting.value.clone())
}

impl Show for SettingsView {
    fn text_output(&self) -> TextOutput {
        // Omit the row of a table that has entries: the table has no value of its own, and each
        // entry has a row.
        let rows =
            self.settings.iter().filter(|setting| !self.has_entries(setting)).map(|setting| {
                [setting.key.clone(), dash(&setting.default_value), dash(&setting.value)]
            });

        let output = TextOutput::new().table(["setting", "default", "value"], rows);

        let Some(url) = &self.recovery_url else { return output };
        output
            .line("")
            .line("Windows' recovery screen can name the portal. Paste as \"Custom recovery URL\" \
                 into the Group Policy \"Configure pre-boot recovery message and URL\":")
            .line(format!("  {url}"))
            .line("or in Intune into ./Device/Vendor/MSFT/BitLocker/SystemDrivesRecoveryMessage:")
            .line(format!(
                r#"  <enabled/><data id="PrebootRecoveryInfoDropDown_Name" value="3"/><data id="RecoveryMessage_Input" value=""/><data id="RecoveryUrl_Input" value="{url}"/>"#
            ))
    }
}

/// Output of `holdfast settings set` and `holdfast settings diff`.
#[derive(Debug, Serialize)]
struct SetView {
    /// False if the settings had these values already.
    changed: bool,
    /// One line for each value that differs.
    changes: Vec<String>,
    /// The pending changes that the command has replaced.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    replaced_changes: Vec<u64>,
}

impl Show for SetView {
    fn text_output(&self) -> TextOutput {
        let output = match self.changes.as_slice() {
            [] => TextOutput::new().line("no change: the settings already have these values"),
            lines => TextOutput::new().lines(lines.to_vec()),
        };
        output.lines(
            self.replaced_changes.iter().map(|id| format!("this replaces pending change {id}")),
        )
    }
}

/// Output of `holdfast settings history`.
#[derive(Debug, Serialize)]
struct HistoryView {
    changes: Vec<EntryView>,
}

#[derive(Debug, Serialize)]
struct EntryView {
    audit_sequence: u64,
    time_ms: u64,
    actor: String,
    change: String,
}

impl Show for HistoryView {
    fn text_output(&self) -> TextOutput {
        let rows = self.changes.iter().map(|entry| {
            [
                entry.audit_sequence.to_string(),
                time(entry.time_ms),
                dash(&entry.actor),
                entry.change.clone(),
            ]
        });
        TextOutput::new().table(["record", "time", "by", "change"], rows)
    }
}
