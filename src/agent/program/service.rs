//! `holdfast-agent service`: installs and removes the Windows service.

use std::path::absolute;

use holdfast_client::console::{CliError, CommandResult, Exit, Printer, Show, TextOutput};
use holdfast_core::fs::private::create_private_dir;
use serde::Serialize;

use super::Context;
use crate::platform::{CONFIG, START_COMMAND, service};

/// Service subcommands.
#[derive(Debug, Clone, Copy, clap::Subcommand)]
pub(super) enum ServiceCommand {
    /// Install the service to start with Windows, and restrict its directory to administrators
    Install,
    /// Remove the service; the agent's state and its keys on the volumes are kept
    Uninstall,
}

/// The result of installing or removing the service.
#[derive(Serialize)]
struct ServiceView {
    installed: bool,
}

impl Show for ServiceView {
    fn text_output(&self) -> TextOutput {
        TextOutput::new().line(if self.installed {
            format!("the service is installed, and starts with Windows; to start it now: {START_COMMAND}")
        } else {
            "the service is removed as soon as it has stopped".to_owned()
        })
    }
}

/// Installs the service with the current configuration file. The service does not inherit this
/// command's flags or environment, so a file is required.
pub(super) fn install(context: &Context) -> CommandResult {
    let failed = |error: std::io::Error| CliError::failed(error.to_string());
    let file = context.config.file.as_ref().ok_or_else(|| {
        CliError::usage(format!("the service reads a file: put its configuration into {CONFIG}"))
    })?;
    create_private_dir(&context.config.state_dir).map_err(failed)?;
    let file = absolute(file).map_err(failed)?;
    service::install(vec!["run".into(), "--config".into(), file.into()])?;
    context.printer.print(&ServiceView { installed: true })?;
    Ok(Exit::Ok)
}

/// Removes the service, even if its configuration is missing or invalid.
pub(super) fn uninstall(printer: Printer) -> CommandResult {
    service::uninstall()?;
    printer.print(&ServiceView { installed: false })?;
    Ok(Exit::Ok)
}
