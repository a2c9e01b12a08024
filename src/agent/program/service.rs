//! `holdfast-agent service`: installs and removes the service of Windows.

use std::path::absolute;

use holdfast_client::console::{CliError, Done, Exit, Printer, Sheet, Show};
use holdfast_core::fs::private::create_private_dir;
use serde::Serialize;

use super::Context;
use crate::platform::{CONFIG, START, service};

/// What to do with the service.
#[derive(Debug, Clone, Copy, clap::Subcommand)]
pub(super) enum ServiceCommand {
    /// Install it, to start with Windows, and let nobody but administrators into its directory
    Install,
    /// Remove it; what the agent keeps stays, and so do its keys on the volumes
    Uninstall,
}

/// What has become of the service.
#[derive(Serialize)]
struct ServiceView {
    installed: bool,
}

impl Show for ServiceView {
    fn sheet(&self) -> Sheet {
        Sheet::new().line(if self.installed {
            format!("the service is installed, and starts with Windows; to start it now: {START}")
        } else {
            "the service is removed as soon as it has stopped".to_owned()
        })
    }
}

/// Installs the service as a person has configured it: in a file, since it has neither the flags nor the environment of this command.
pub(super) fn install(context: &Context) -> Done {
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

/// Removes the service, whatever has become of its configuration.
pub(super) fn uninstall(printer: Printer) -> Done {
    service::uninstall()?;
    printer.print(&ServiceView { installed: false })?;
    Ok(Exit::Ok)
}
