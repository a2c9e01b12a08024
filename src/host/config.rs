//! `holdfast config`: checks or shows a server's configuration, and tests its login.

mod test_login;

use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit, Format, Printer, Show, TextOutput};
use holdfast_client::with_causes;
use holdfast_core::fs::{StdFs, parent};
use holdfast_replication::storage::addresses::Addresses;
use holdfast_server::Credentials;
use holdfast_server::config::{Config, ConfigSources};
use serde::Serialize;

/// Subcommands of `holdfast config`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum ConfigCommand {
    /// Validate a server configuration and the files that it refers to
    ///
    /// Runs the checks that the server runs at startup on the configuration given by --config FILE,
    /// and reports any error.
    Check(Box<ConfigSources>),
    /// Print the effective server configuration
    ///
    /// Flags override the environment, which overrides the file, which overrides the defaults.
    /// Secrets appear only as file paths.
    Show(Box<ConfigSources>),
    /// Perform a login with a server configuration, and print the claims and roles
    ///
    /// With an OIDC provider, the command prints an address to open in any browser, and asks for
    /// the address at which the login ends. With Active Directory, it checks every controller and
    /// asks for the password of --account. No server has to run, and no session is created.
    ///
    /// Example: `holdfast config test-login --config /etc/holdfast/server.toml`
    TestLogin(Box<test_login::TestLoginArgs>),
}

/// Output of `holdfast config check` for a valid configuration. An invalid one returns an error
/// instead.
#[derive(Serialize)]
struct ValidView {
    valid: bool,
    node_id: u64,
    /// The address that the cluster has recorded for this server, if it differs from
    /// `peer_address`.
    #[serde(skip_serializing_if = "Option::is_none")]
    known_at: Option<String>,
    #[serde(skip)]
    peer_address: String,
    /// The self-service URL for the Windows recovery screen; `None` unless the portal and
    /// self-service are configured.
    #[serde(skip_serializing_if = "Option::is_none")]
    recovery_url: Option<String>,
}

impl Show for ValidView {
    fn text_output(&self) -> TextOutput {
        let mut sheet =
            TextOutput::new().line(format!("the configuration of node {} is valid", self.node_id));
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
             at once, see \"Move a majority at once\" in docs/operate/move-servers.md",
            self.peer_address
        ))
    }
}

pub(crate) fn run(command: ConfigCommand, printer: Printer) -> CommandResult {
    match command {
        ConfigCommand::Check(sources) => {
            let config = load(*sources)?;
            // Load the credentials exactly as the server does at startup.
            Credentials::load(&config).map_err(|error| CliError::usage(with_causes(&error)))?;
            check_records_file(&config)?;
            for address in config.privileged_addresses() {
                printer.progress(format!(
                    "note: to listen on {address}, the server needs CAP_NET_BIND_SERVICE, which the shipped unit does not grant (docs/install/portal.md, \"Configure the servers\")"
                ));
            }
            if let Some(name) = config.inaccessible_credential() {
                printer.progress(format!(
                    "note: the root key was not checked, because systemd passes the credential {} only to the service",
                    name.display()
                ));
            }
            let known_at = differing_recorded_address(&config)?;
            let recovery_url = recovery_url(&config);
            let (node_id, peer_address) = (config.node_id.get(), config.peer_address);
            let valid = true;
            let view = ValidView { valid, node_id, known_at, peer_address, recovery_url };
            printer.print(&view)?;
        }
        ConfigCommand::TestLogin(args) => return test_login::run(*args, printer),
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

/// Returns the address that the cluster has recorded for this server, if it differs from the
/// configured one.
fn differing_recorded_address(config: &Config) -> Result<Option<String>, CliError> {
    let addresses = Addresses::read(&StdFs.into(), &config.data_dir);
    let addresses = addresses.map_err(|error| CliError::failed(error.to_string()))?;
    let addresses = addresses.unwrap_or_default();
    let own = addresses.recorded().find(|(id, _)| *id == config.node_id);
    let own = own.map(|(_, address)| address.to_owned());
    Ok(own.filter(|address| *address != config.peer_address))
}

/// Returns the self-service URL where users get the key of their own device, or `None` unless the
/// portal and self-service are configured.
fn recovery_url(config: &Config) -> Option<String> {
    let portal = config.portal.as_ref().filter(|_| config.self_service.is_some())?;
    Some(portal.self_service_url.clone().unwrap_or_else(|| format!("{}/me", portal.url)))
}

/// Checks that the directory of `audit.records_file` exists. Without it, the server still runs and
/// reports the problem only in its log.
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

fn load(sources: ConfigSources) -> Result<Config, CliError> {
    sources.load().map_err(|error| CliError::usage(error.to_string()))
}
