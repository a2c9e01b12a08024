//! `holdfast-agent config`: validates or prints the effective configuration.

use holdfast_client::console::{CliError, CommandResult, Exit, Format, Show, TextOutput};
use serde::Serialize;

use super::Context;

/// Configuration subcommands.
#[derive(Debug, clap::Subcommand)]
pub(super) enum ConfigCommand {
    /// Validate the configuration and the files that it refers to
    Check,
    /// Print the effective configuration (flags override the environment, the file and the
    /// defaults)
    Show,
}

/// The output of a successful `holdfast-agent config check`. An invalid configuration is reported
/// as an error instead.
#[derive(Serialize)]
struct ValidView {
    valid: bool,
}

impl Show for ValidView {
    fn text_output(&self) -> TextOutput {
        TextOutput::new().line("the configuration is valid")
    }
}

pub(super) fn run(context: &Context, command: &ConfigCommand) -> CommandResult {
    match (command, context.printer.format()) {
        (ConfigCommand::Check, _) => context.printer.print(&ValidView { valid: true })?,
        (ConfigCommand::Show, Format::Table | Format::Csv) => {
            let text =
                context.config.to_toml().map_err(|error| CliError::failed(error.to_string()))?;
            context.printer.print_raw(text.as_bytes())?;
        }
        (ConfigCommand::Show, Format::Json) => {
            let json = serde_json::to_string_pretty(&context.config)
                .map_err(|error| CliError::failed(error.to_string()))?;
            context.printer.print_raw(format!("{json}\n").as_bytes())?;
        }
    }
    Ok(Exit::Ok)
}
