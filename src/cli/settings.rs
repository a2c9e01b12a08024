//! `holdfast settings`: the settings that are replicated to every server.

use holdfast_client::console::{CommandResult, Exit, Show, TextOutput, dash};
use holdfast_core::domain::SettingKey;
use serde::Serialize;

use crate::Context;

/// Subcommands of `holdfast settings`.
#[derive(Debug, clap::Subcommand)]
pub enum SettingsCommand {
    /// Show all settings with their current and default values
    Show,
    /// Change one setting on all servers
    ///
    /// A change that loosens a control waits for a second administrator or for 24 hours. Only a
    /// second administrator can enable or shorten retired-retention-days.
    ///
    /// Example: `holdfast settings set retire-after-days 180`
    Set {
        /// Name of the setting, as shown by `holdfast settings show`
        key: SettingKey,
        /// New value; "off" disables a period
        value: String,
    },
}

pub async fn run(context: &Context, command: SettingsCommand) -> CommandResult {
    match command {
        SettingsCommand::Show => {
            let settings = context.connection.client()?.settings().await?.into_iter();
            let settings = settings.map(|setting| SettingView {
                key: setting.key,
                value: setting.value,
                default_value: setting.default_value,
                description: setting.description,
            });
            context.printer.print(&SettingsView { settings: settings.collect() })?;
        }
        SettingsCommand::Set { key, value } => {
            let value = key.parse(&value)?;
            let changed = context.connection.client()?.set_setting(&value).await?;
            context.printer.print(&SetView {
                key: key.name(),
                value: value.to_string(),
                changed,
            })?;
        }
    }
    Ok(Exit::Ok)
}

/// Output of `holdfast settings show`.
#[derive(Debug, Serialize)]
struct SettingsView {
    settings: Vec<SettingView>,
}

#[derive(Debug, Serialize)]
struct SettingView {
    key: String,
    value: String,
    default_value: String,
    description: String,
}

impl Show for SettingsView {
    fn text_output(&self) -> TextOutput {
        let rows = self.settings.iter().map(|one| {
            [one.key.clone(), dash(&one.value), dash(&one.default_value), one.description.clone()]
        });
        TextOutput::new().table(["setting", "value", "default", "description"], rows)
    }
}

/// Output of `holdfast settings set`.
#[derive(Debug, Serialize)]
struct SetView {
    key: &'static str,
    value: String,
    /// False if the setting had this value already.
    changed: bool,
}

impl Show for SetView {
    fn text_output(&self) -> TextOutput {
        let note = if self.changed { "" } else { " (nothing changed)" };
        TextOutput::new().line(format!("{} is {}{note}", self.key, dash(&self.value)))
    }
}
