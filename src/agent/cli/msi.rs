//! `holdfast-agent msi`: the actions that the MSI runs (`deploy/windows/agent.wxs`).
//!
//! Windows Installer discards a program's output, so a failure is also written to the Event Log.

use std::fmt::Display;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use clap::Parser as _;
use holdfast_client::console::{CliError, CommandResult, Exit, Printer};
use holdfast_core::fs::private::{create_private_dir, replace_private};
use holdfast_core::fs::{parent, text};
use holdfast_core::settings::read_file;
use toml_edit::{Array, DocumentMut, value};

use super::setup::{MAX_CONFIG_BYTES, StagedSetup};
use crate::config::{self, Layer, Sources};
use crate::platform::windows::events::EventKind;
use crate::platform::{CONFIG, STATE_DIR, record_event, service};

/// The MSI's actions, in the order in which they run.
#[derive(Debug, clap::Subcommand)]
pub(super) enum MsiCommand {
    /// Validate the properties and the existing configuration, and change nothing
    Check(Properties),
    /// Restrict the state directory to administrators, and set how Windows starts the service
    ConfigureService,
    /// Write the properties to the configuration
    Apply(Properties),
}

/// The MSI's properties. A property that was not given is blank.
#[derive(Debug, clap::Args)]
pub(super) struct Properties {
    /// Path of the MSI
    package: PathBuf,
    /// Path of the set-up file, absolute or relative to the MSI's directory
    setup_file: String,
    /// Volumes to protect, separated by commas
    volume_list: String,
}

impl Properties {
    fn setup_file(&self) -> Option<PathBuf> {
        let path = self.setup_file.trim();
        if path.is_empty() {
            return None;
        }

        Some(parent(&self.package).join(path))
    }

    fn volumes(&self) -> Vec<&str> {
        self.volume_list.split(',').map(str::trim).filter(|name| !name.is_empty()).collect()
    }
}

/// Runs one action of the MSI.
pub(super) fn run(command: &MsiCommand, printer: Printer) -> CommandResult {
    let result = match command {
        MsiCommand::Check(properties) => check_properties(properties),
        MsiCommand::ConfigureService => configure_service(),
        MsiCommand::Apply(properties) => apply_properties(properties, printer),
    };

    if let Err(error) = result {
        record_event(&EventKind::InstallationFailed.with(error.to_string()));
        return Err(error);
    }
    Ok(Exit::Ok)
}

/// Restricts the state directory, and sets how Windows starts the service.
fn configure_service() -> Result<(), CliError> {
    create_private_dir(STATE_DIR.as_ref()).map_err(|error| CliError::failed(error.to_string()))?;
    service::configure()
}

fn invalid(name: &str, error: impl Display) -> CliError {
    CliError::usage(format!("{name}: {error}"))
}

fn check_properties(properties: &Properties) -> Result<(), CliError> {
    let volumes = properties.volumes().into_iter().map(PathBuf::from).collect();
    config::validate_volumes(volumes).map_err(|error| invalid("VOLUMES", error))?;

    let empty = tempfile::NamedTempFile::new().map_err(|error| invalid("TEMP", error))?;
    let file = match std::fs::File::open(CONFIG).map_err(|error| error.kind()) {
        // Validate an empty file instead if there is no configuration or it cannot be read. It is
        // unreadable if the MSI was started by a double click, because this action then runs
        // without elevation.
        Err(ErrorKind::NotFound | ErrorKind::PermissionDenied) => empty.path(),
        _ => Path::new(CONFIG),
    };
    let existing_config_error = |error| invalid("the existing configuration", error);
    let layer: Layer = read_file(file).map_err(existing_config_error)?;

    // Name the configuration file explicitly, so that settings in the registry are not loaded. The
    // installation does not change the registry's settings.
    let mut sources = Sources { config: Some(file.to_owned()), ..Sources::default() };
    if let Some(path) = properties.setup_file() {
        let setup_file_error = |error| invalid("SETUPFILE", error);
        let setup = StagedSetup::read(&path, &mut sources).map_err(setup_file_error)?;
        let config = sources.load().map_err(existing_config_error)?;
        super::enrol::refuse_other_cluster(&config, &setup).map_err(setup_file_error)?;
    } else if layer.servers.is_some() && layer.node_ca.is_some() {
        sources.load().map_err(existing_config_error)?;
    }

    Ok(())
}

fn apply_properties(properties: &Properties, printer: Printer) -> Result<(), CliError> {
    if let Some(path) = properties.setup_file() {
        // Defer the enrolment to the service, so that the installation succeeds without a server.
        let line =
            ["holdfast-agent".as_ref(), "enrol".as_ref(), "--defer".as_ref(), path.as_os_str()];
        let cli = super::Cli::try_parse_from(line).map_err(|error| invalid("SETUPFILE", error))?;
        super::run_command(cli, printer).map_err(|error| invalid("SETUPFILE", error))?;
    }

    let volumes = properties.volumes();
    if !volumes.is_empty() {
        let text = match text::read(CONFIG.as_ref(), MAX_CONFIG_BYTES) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new().into(),
            read => read.map_err(|error| invalid(CONFIG, error))?,
        };
        let mut document: DocumentMut = text.parse().map_err(|error| invalid(CONFIG, error))?;
        document.insert("volumes", value(Array::from_iter(volumes)));
        replace_private(CONFIG.as_ref(), document.to_string().as_bytes())
            .map_err(|error| CliError::failed(error.to_string()))?;
    }

    Ok(())
}
