//! The files that supply the connection options which no flag or variable gives: the user's
//! `client.toml`, or else the configuration of this host's server.
//!
//! An attacker who can write a connection file chooses the server that receives key shares and the
//! CA that verifies that server. A connection file is therefore never read from the current
//! directory, and is refused if another user could have written it.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use holdfast_cli::escrow::receipt::pinned_ca;
use holdfast_cli::{ConnectionArgs, Context};
use holdfast_client::console::{CliError, CommandResult, Exit};
use holdfast_client::views::ChangedView;
use holdfast_client::with_causes;
use holdfast_core::fs::private::{create_private_dir, replace_private};
use holdfast_core::fs::{StdFs, parent};
use holdfast_core::net::SavedAddresses;
use holdfast_core::settings::read_file;
use holdfast_core::tls::Identity;
use holdfast_server::config::ConfigSources;
use serde::{Deserialize, Serialize};

use crate::setup::{certificate_in, etc};

/// The connection options in a file. The keys have the names of the flags.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedConnection {
    addr: Option<String>,
    cacert: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
}

impl SavedConnection {
    /// Returns the `given` options with the saved ones in place of those that are missing. The
    /// credentials are replaced as a whole, so that a saved key is never paired with a given
    /// certificate, and a given access token is not accompanied by a saved certificate.
    fn below(self, given: &ConnectionArgs) -> ConnectionArgs {
        let mut merged = given.clone();
        merged.addr = merged.addr.or(self.addr);
        merged.cacert = merged.cacert.or(self.cacert);
        if merged.cert.is_none() && merged.key.is_none() && merged.access_token_file.is_none() {
            merged.cert = self.cert;
            merged.key = self.key;
        }
        merged
    }
}

/// Completes the `given` options from the first connection file that exists. `reads_status` is true
/// for `cluster status`, the one command for which a server's own certificate is enough.
///
/// An unusable file supplies nothing, and fails only the commands that miss a value. It must not
/// stop a command that needs no connection, such as `backup thaw`.
pub(crate) fn complete(given: &ConnectionArgs, reads_status: bool) -> ConnectionArgs {
    complete_from(given, reads_status, user_file().as_deref(), &etc("server.toml"))
}

fn complete_from(
    given: &ConnectionArgs,
    reads_status: bool,
    user_file: Option<&Path>,
    server_file: &Path,
) -> ConnectionArgs {
    let absent = match user_file {
        Some(path) => format!("there is no connection file {}", path.display()),
        None => "there is no home directory for a connection file".to_owned(),
    };

    let user = user_file.and_then(|path| Some((path, read_user_file(path).transpose()?)));
    // No other server accepts this server's certificate.
    let as_server = reads_status && given.addr.is_none();
    // This also loads the server's saved addresses, which a user's connection needs as well.
    let server = read_server_file(server_file, as_server);

    let (saved, status) = match user {
        Some((path, Ok(saved))) => (saved, format!("{} does not set it", path.display())),
        Some((_, Err(reason))) => (SavedConnection::default(), reason),
        None => match server {
            Ok(saved) => (saved.unwrap_or_default(), absent),
            Err(reason) => (SavedConnection::default(), format!("{absent}, and {reason}")),
        },
    };

    ConnectionArgs { file_status: Some(status), ..saved.below(given) }
}

fn user_file() -> Option<PathBuf> {
    user_file_from_env(|name| std::env::var_os(name).map(PathBuf::from))
}

fn user_file_from_env(variable: impl Fn(&str) -> Option<PathBuf>) -> Option<PathBuf> {
    let absolute = |name| variable(name).filter(|path| path.is_absolute());
    let dir = absolute("XDG_CONFIG_HOME").or_else(|| Some(absolute("HOME")?.join(".config")));
    Some(dir?.join("holdfast/client.toml"))
}

/// Returns the real path of a file, or `None` if the file does not exist or is in a directory that
/// is closed to this user. Fails unless only root and this user can change the file and its
/// directory.
fn trusted(path: &Path) -> Result<Option<PathBuf>, String> {
    let real = match path.canonicalize() {
        Ok(real) => real,
        Err(error)
            if [ErrorKind::NotFound, ErrorKind::PermissionDenied].contains(&error.kind()) =>
        {
            return Ok(None);
        }
        Err(error) => return Err(format!("{}: {error}", path.display())),
    };

    for part in [parent(&real), &real] {
        let metadata = part.metadata().map_err(|error| format!("{}: {error}", part.display()))?;
        let owners = [0, rustix::process::geteuid().as_raw()];
        if !owners.contains(&metadata.uid()) || metadata.mode() & 0o022 != 0 {
            return Err(format!(
                "{} is not used, because another user can change {} (correct its owner, or run \
                 chmod go-w)",
                path.display(),
                part.display()
            ));
        }
    }

    Ok(Some(real))
}

fn read_user_file(path: &Path) -> Result<Option<SavedConnection>, String> {
    let Some(path) = trusted(path)? else { return Ok(None) };
    let mut saved: SavedConnection = read_file(&path).map_err(|error| with_causes(&error))?;

    // A relative path must not depend on the current directory.
    for file in [&mut saved.cacert, &mut saved.cert, &mut saved.key].into_iter().flatten() {
        *file = parent(&path).join(&*file);
    }
    Ok(Some(saved))
}

/// Returns the connection to this host's server. The caller is the first administrator while the
/// host has the CAs that `setup server` created. Otherwise it is the server itself if `as_server`
/// is set.
fn read_server_file(path: &Path, as_server: bool) -> Result<Option<SavedConnection>, String> {
    let Some(real) = trusted(path)? else { return Ok(None) };

    let sources = ConfigSources { config: Some(real), ..ConfigSources::default() };
    // The status must be readable on a server whose root key file is the fault.
    let config = sources.load_without_key_file();
    let config = config.map_err(|error| format!("{}: {}", path.display(), with_causes(&error)))?;

    let tls = &config.tls;
    if [&tls.node_ca, &tls.cert, &tls.key, &config.data_dir].iter().any(|path| path.is_relative()) {
        return Err(format!("{} is not used, because it has relative paths", path.display()));
    }

    // The status must be readable on a server while the name servers are down.
    SavedAddresses::load(StdFs, &config.data_dir);

    let credentials = match certificate_in(&parent(path).join("pki")) {
        Some(cert) => Some((cert.clone(), cert.with_extension("key"))),
        None => as_server.then(|| (tls.current_cert(&config.data_dir), tls.key.clone())),
    };
    let (cert, key) = credentials.unzip();
    let addr = Some(config.client_address.clone());
    let cacert = Some(tls.node_ca.clone());
    Ok(Some(SavedConnection { addr, cacert, cert, key }))
}

/// Runs `holdfast setup client`.
pub(crate) fn save(context: &Context) -> CommandResult {
    let no_home = || CliError::usage("set HOME or XDG_CONFIG_HOME to an absolute path");
    let path = user_file().ok_or_else(no_home)?;

    let changed = save_to(context, &path)?;
    let description = format!("the connection is saved in {}", path.display());
    context.printer.print(&ChangedView { what: description, changed })?;
    Ok(Exit::Ok)
}

/// Checks the given options and adds them to the file. Returns true if that changes the file.
fn save_to(context: &Context, path: &Path) -> Result<bool, CliError> {
    let failed = |error: std::io::Error| CliError::failed(error.to_string());
    let read = || read_user_file(path).map(Option::unwrap_or_default).map_err(CliError::usage);

    let given = ConnectionArgs { access_token_file: None, ..context.connection.clone() };
    let context = Context { connection: read()?.below(&given), printer: context.printer };
    context.connection.anonymous_options()?;
    pinned_ca(&context)?;

    let ConnectionArgs { addr, cacert, cert, key, .. } = context.connection;
    match (&cert, &key) {
        (Some(cert), Some(key)) => {
            Identity::load(cert, key).map_err(|error| CliError::usage(with_causes(&error)))?;
        }
        (None, None) => {}
        _ => return Err(CliError::usage("give both --cert and --key, or neither")),
    }

    let absolute =
        |file: Option<PathBuf>| file.map(std::path::absolute).transpose().map_err(failed);
    let new = SavedConnection {
        addr,
        cacert: absolute(cacert)?,
        cert: absolute(cert)?,
        key: absolute(key)?,
    };
    let changed = new != read()?;

    let text = toml::to_string(&new).map_err(|error| CliError::failed(error.to_string()))?;
    create_private_dir(parent(path)).map_err(failed)?;
    replace_private(path, text.as_bytes()).map_err(failed)?;

    // An existing directory may be writable by others, and every command would refuse the file.
    read()?;
    Ok(changed)
}

#[cfg(test)]
mod tests;
