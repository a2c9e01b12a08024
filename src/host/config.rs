//! `holdfast config`: checks or shows a server's configuration.

use holdfast_client::console::Done;
use holdfast_client::console::{CliError, Exit, Format, Printer, Sheet, Show};
use holdfast_client::with_causes;
use holdfast_core::fs::{StdFs, parent};
use holdfast_replication::storage::addresses::Addresses;
use holdfast_server::Credentials;
use holdfast_server::config::{Config, Sources};
use serde::Serialize;

/// What to do with the configuration.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum ConfigCommand {
    /// Check a configuration (--config FILE) and the files that it names, as the server does at start, and say what is wrong
    Check(Box<Sources>),
    /// Print what is in effect: flags over environment over file over defaults. Secrets are named by path only
    Show(Box<Sources>),
}

/// What a check found; if there is a fault, it is the error instead.
#[derive(Serialize)]
struct ValidView {
    valid: bool,
    node_id: u64,
    /// Where the cluster knows this server, if that is not its `peer_address`.
    #[serde(skip_serializing_if = "Option::is_none")]
    known_at: Option<String>,
    #[serde(skip)]
    peer_address: String,
    /// What Windows' recovery screen can show users, if they can get a key at the portal.
    #[serde(skip_serializing_if = "Option::is_none")]
    recovery_url: Option<String>,
}

impl Show for ValidView {
    fn sheet(&self) -> Sheet {
        let mut sheet =
            Sheet::new().line(format!("the configuration of node {} is valid", self.node_id));
        if let Some(url) = &self.recovery_url {
            sheet = sheet
                .line("Windows' recovery screen can name the portal. Paste as \"Custom recovery URL\" into the Group Policy \"Configure pre-boot recovery message and URL\":")
                .line(format!("  {url}"))
                .line("or in Intune into ./Device/Vendor/MSFT/BitLocker/SystemDrivesRecoveryMessage:")
                .line(format!(
                    r#"  <enabled/><data id="PrebootRecoveryInfoDropDown_Name" value="3"/><data id="RecoveryMessage_Input" value=""/><data id="RecoveryUrl_Input" value="{url}"/>"#
                ));
        }
        let Some(known_at) = &self.known_at else { return sheet };
        sheet.line(format!(
            "the other servers know it at {known_at}, and its peer_address is {}: when it starts there it tells them. If most servers move \
             at once, see \"Move to another site\" in docs/operations.md",
            self.peer_address
        ))
    }
}

pub(crate) fn run(command: ConfigCommand, printer: Printer) -> Done {
    match command {
        ConfigCommand::Check(sources) => {
            let config = load(*sources)?;
            // Just what the server does with them before it starts.
            Credentials::load(&config).map_err(|error| CliError::usage(with_causes(&error)))?;
            check_records_file(&config)?;
            for address in config.privileged_addresses() {
                printer.progress(format!(
                    "note: to listen on {address}, the server needs CAP_NET_BIND_SERVICE, which the shipped unit does not grant (docs/portal.md, \"Set it up\")"
                ));
            }
            let known_at = known_elsewhere(&config)?;
            let recovery_url = recovery_url(&config);
            let (node_id, peer_address) = (config.node_id.get(), config.peer_address);
            let valid = true;
            let view = ValidView { valid, node_id, known_at, peer_address, recovery_url };
            printer.print(&view)?;
        }
        ConfigCommand::Show(sources) => {
            let config = load(*sources)?;
            let text = match printer.format() {
                Format::Table | Format::Csv => config.to_toml().map_err(|error| error.to_string()),
                Format::Json => serde_json::to_string_pretty(&config)
                    .map(|json| format!("{json}\n"))
                    .map_err(|error| error.to_string()),
            };
            printer.raw(text.map_err(CliError::failed)?.as_bytes())?;
        }
    }
    Ok(Exit::Ok)
}

/// Where the cluster knows this server, if that is another address than the configured one.
fn known_elsewhere(config: &Config) -> Result<Option<String>, CliError> {
    let addresses = Addresses::read(&StdFs.into(), &config.data_dir);
    let addresses = addresses.map_err(|error| CliError::failed(error.to_string()))?;
    let addresses = addresses.unwrap_or_default();
    let own = addresses.recorded().find(|(id, _)| *id == config.node_id);
    let own = own.map(|(_, address)| address.to_owned());
    Ok(own.filter(|address| *address != config.peer_address))
}

/// Where users get the key of their own computer.
fn recovery_url(config: &Config) -> Option<String> {
    let portal = config.portal.as_ref().filter(|_| config.self_service.is_some())?;
    Some(portal.self_service_url.clone().unwrap_or_else(|| format!("{}/me", portal.url)))
}

/// A server without it serves, and says so in its log only.
fn check_records_file(config: &Config) -> Result<(), CliError> {
    let path = config.audit.records_file.as_ref();
    match path.filter(|path| path.is_dir() || !parent(path).is_dir()) {
        Some(path) => {
            let path = path.display();
            Err(CliError::usage(format!(
                "audit.records_file: {path} is not in a directory that exists"
            )))
        }
        None => Ok(()),
    }
}

fn load(sources: Sources) -> Result<Config, CliError> {
    sources.load().map_err(|error| CliError::usage(error.to_string()))
}
