//! Reads the configuration and the certificates at the start of a server.
//!
//! The files may be on a file system that hangs. They are read on another thread, so that the
//! server can name the file that it waits for, and still handles signals.

use std::error::Error;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::time::Duration;

use holdfast_core::bulkhead::Bulkhead;
use holdfast_core::crypto::{CryptoError, RootKey, RootKeyFault};
use holdfast_core::settings::invalid_setting;
use holdfast_core::telemetry::stderr_queue;

use super::config::{Config, ConfigSources, Layer};
use super::credentials::Credentials;

/// Interval between the messages about a file that the start waits for.
const MESSAGE_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for the check of the root key file, after which the server starts without it.
const KEY_FILE_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why the files of a server cannot be loaded.
pub(super) enum LoadError {
    /// A file is missing or invalid. A restart does not help.
    Invalid(Box<dyn Error + Send + Sync>),
    /// A file system has failed. A later start may succeed.
    Unavailable(io::Error),
}

impl From<io::Error> for LoadError {
    fn from(error: io::Error) -> Self {
        Self::Unavailable(error)
    }
}

fn invalid(error: impl Error + Send + Sync + 'static) -> LoadError {
    LoadError::Invalid(Box::new(error))
}

/// Loads and validates the configuration and the certificates. Waits for them without a time limit.
pub(super) async fn load(sources: ConfigSources) -> Result<(Config, Credentials), LoadError> {
    let path = sources.config.clone().unwrap_or_default();
    let subject = format!("the configuration file {}", path.display());
    let layer = wait_for(&subject, move || sources.merge()).await?.map_err(invalid)?;

    // Try to open each file first, so that a failing file system is reported as `Unavailable`. A
    // wrong path is reported as `Invalid` by `load_certificates` below.
    for (key, path) in certificate_files(&layer) {
        let subject = format!("{key} ({})", path.display());
        let open_error = wait_for(&subject, move || File::open(path).err()).await?;
        if let Some(error) = open_error
            && !is_configuration_mistake(&error)
        {
            return Err(io::Error::other(format!("{subject}: {error}")).into());
        }
    }

    let (config, credentials) =
        wait_for("the certificate files", move || load_certificates(layer)).await??;

    check_key_file(&config).await?;
    Ok((config, credentials))
}

/// Validates the configuration and loads the certificates that it names. This may block.
fn load_certificates(layer: Layer) -> Result<(Config, Credentials), LoadError> {
    let config = Config::without_key_file_check(layer)
        .and_then(Config::require_credential)
        .map_err(invalid)?;
    let credentials = Credentials::load(&config).map_err(invalid)?;
    Ok((config, credentials))
}

/// Runs a blocking call that the start depends on, and prints `subject` while it does not return.
pub(super) async fn wait_for<T: Send + 'static>(
    subject: &str,
    call: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let thread = Bulkhead::new("startup", 1);
    let mut running = std::pin::pin!(thread.run(Duration::MAX, move || Ok(call())));

    loop {
        if let Ok(result) = tokio::time::timeout(MESSAGE_INTERVAL, &mut running).await {
            return result;
        }
        // Write to standard error directly, because the log cannot be set up before the
        // configuration is loaded.
        stderr_queue().push(format!("warning: the start is waiting for {subject}\n").into_bytes());
    }
}

fn certificate_files(layer: &Layer) -> Vec<(&'static str, PathBuf)> {
    let Layer { tls, portal, .. } = layer;
    let files = [
        ("tls.node_ca", &tls.node_ca),
        ("tls.agent_ca", &tls.agent_ca),
        ("tls.operator_ca", &tls.operator_ca),
        ("tls.cert", &tls.cert),
        ("tls.key", &tls.key),
        ("portal.cert", &portal.cert),
        ("portal.key", &portal.key),
    ];
    files.into_iter().filter_map(|(key, path)| Some((key, path.clone()?))).collect()
}

/// Returns true if a wrong path or wrong permissions explain the error, and not a failure of the
/// file system.
fn is_configuration_mistake(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied
    )
}

/// Rejects a root key file with the wrong mode, location or content. A file that cannot be read
/// does not prevent the start, because escrow does not need the root key. The running server
/// reports the unreadable file.
async fn check_key_file(config: &Config) -> Result<(), LoadError> {
    let Some(path) = config.auto_unseal_key_file.clone() else { return Ok(()) };
    let data_dir = config.data_dir.clone();

    let outcome = Bulkhead::new("startup", 1)
        .run(KEY_FILE_TIMEOUT, move || Ok(RootKey::load(&path, &data_dir).err()))
        .await;
    match outcome {
        Err(_) | Ok(None | Some(CryptoError::RootKeyFile { fault: RootKeyFault::Io(_), .. })) => {
            Ok(())
        }
        Ok(Some(error)) => Err(invalid(invalid_setting("auto_unseal_key_file", error.to_string()))),
    }
}
