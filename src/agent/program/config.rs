//! `holdfast-agent config`: checks or shows what is in effect.

use holdfast_client::console::{CliError, Done, Exit, Format, Sheet, Show};
use serde::Serialize;

use super::Context;

/// What to do with the configuration.
#[derive(Debug, clap::Subcommand)]
pub(super) enum ConfigCommand {
    /// Check it and the files that it names, and say what is wrong
    Check,
    /// Print what is in effect: flags over environment over file over defaults
    Show,
}

/// What a check found; if there is a fault, it is the error instead.
#[derive(Serialize)]
struct ValidView {
    valid: bool,
}

impl Show for ValidView {
    fn sheet(&self) -> Sheet {
        Sheet::new().line("the configuration is valid")
    }
}

pub(super) fn run(context: &Context, command: &ConfigCommand) -> Done {
    match (command, context.printer.format()) {
        (ConfigCommand::Check, _) => context.printer.print(&ValidView { valid: true })?,
        (ConfigCommand::Show, Format::Table | Format::Csv) => {
            let text = context.config.to_toml();
            let text = text.map_err(|error| CliError::failed(error.to_string()))?;
            context.printer.raw(text.as_bytes())?;
        }
        (ConfigCommand::Show, Format::Json) => {
            let json = serde_json::to_string_pretty(&context.config);
            let json = json.map_err(|error| CliError::failed(error.to_string()))?;
            context.printer.raw(format!("{json}\n").as_bytes())?;
        }
    }
    Ok(Exit::Ok)
}
