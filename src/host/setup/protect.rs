//! `holdfast root-key protect`: moves an installed server's root key into a systemd credential.
//!
//! The order is: verify the offline copy; store the credential; change the configuration; restart
//! the server; destroy the unencrypted file. Each step is atomic and leaves a configuration that
//! starts, so the command can be repeated after an interruption at any point.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};

use holdfast_cli::pki::PassphraseArgs;
use holdfast_client::console::{CliError, CommandResult, Exit, Printer};
use holdfast_client::views::ChangedView;
use holdfast_core::crypto::RootKey;
use holdfast_core::fs::private::{create_private_dir, replace_private};
use holdfast_core::fs::{parent, text};
use holdfast_core::settings::read_file;
use holdfast_devtools::local_cluster::http_get;
use holdfast_server::config::Layer;

use super::custody::{ALTERNATIVES, EXPOSURE, PLAIN_FILE, cluster_of};
use super::host;
use super::steps::{failed, run};
use crate::custody::credential;
use crate::custody::offline_copy::{self, RootKeyCopy};

/// Maximum size of the configuration file, in bytes.
const MAX_CONFIG_BYTES: u64 = 1024 * 1024;

/// Arguments of `holdfast root-key protect`.
#[derive(Debug, clap::Args)]
pub(crate) struct ProtectArgs {
    /// Copy of the root key: a file on a removable medium, or - for standard input
    ///
    /// The encrypted copy from the PKI directory, encrypted-root.key, may be anywhere.
    #[arg(long, value_name = "FILE")]
    copy: PathBuf,
    #[command(flatten)]
    passphrase: PassphraseArgs,
}

pub(crate) async fn protect(args: &ProtectArgs, printer: Printer) -> CommandResult {
    if !rustix::process::geteuid().is_root() {
        return Err(CliError::usage("run it as root: it changes files in /etc and a service"));
    }

    let path = host::etc("server.toml");
    // The settings are not validated, because the root key that they name may be unusable.
    let layer: Layer = read_file(&path).map_err(|error| CliError::usage(error.to_string()))?;
    if layer.auto_unseal_command.is_some() {
        return Err(CliError::usage(
            "this server gets the root key from auto_unseal_command: remove that setting first",
        ));
    }

    let monitoring =
        layer.http_listen.map_or_else(|| host::HEALTH.to_owned(), |address| address.to_string());
    let root = read_copy(args)?;
    let check = offline_copy::check_value(&root, cluster_of(&layer)?)?;
    verify(&check, &monitoring, &layer).await?;
    printer.progress("the copy holds the cluster's root key");
    set_key(&path, "root_key_copy_check", &check)?;

    if !credential::has_tpm() {
        printer.progress(format!(
            "warning: this host has no TPM, so the root key was not encrypted, and a root key \
             file stays as it is. {EXPOSURE}. {ALTERNATIVES}"
        ));
        return Ok(Exit::Partial);
    }

    install(&credential::encrypt(&root)?, &path, &monitoring, printer).await?;
    let leftovers = remove_plaintext(&root, &layer)?;
    for file in &leftovers {
        printer.progress(format!(
            "warning: {} was left, and the server no longer reads it. Destroy it, unless it is \
             the only copy of a key that backups need",
            file.display()
        ));
    }

    let description = "the root key is encrypted with this host's TPM. Wait until `holdfast \
         cluster status --safe-to-stop` succeeds before you continue with the next host. After a \
         rekey, wait only until `holdfast root-key status` shows all servers unsealed";
    printer.print(&ChangedView { what: description.to_owned(), changed: true })?;
    Ok(if leftovers.is_empty() { Exit::Ok } else { Exit::Partial })
}

fn read_copy(args: &ProtectArgs) -> Result<RootKey, CliError> {
    let is_stdin = args.copy == Path::new("-");
    // A redirection from a file gets the same check as its path.
    let (path, copy) = match is_stdin {
        true => (Path::new("/dev/stdin"), RootKeyCopy::read_stdin()),
        false => (args.copy.as_path(), RootKeyCopy::read(&args.copy)),
    };

    if !copy.as_ref().is_ok_and(RootKeyCopy::is_encrypted) && (!is_stdin || path.is_file()) {
        offline_copy::check_location(path).map_err(|mut error| {
            error.add_advice("or send the copy from another machine with --copy -".to_owned());
            error
        })?;
    }

    copy?.open(&mut args.passphrase.unlocker())
}

/// Compares the check value of the copy with the replicated one. If the server cannot report that,
/// for example because its TPM was cleared, the value of the last verification is used.
async fn verify(check: &str, monitoring: &str, layer: &Layer) -> Result<(), CliError> {
    let page = http_get(monitoring, "/metrics").await.map(|(_, page)| page).unwrap_or_default();
    let replicated = page.lines().find_map(|line| {
        Some(line.strip_prefix("holdfast_root_key_info{check=\"")?.split_once('"')?.0)
    });

    let problem = match (replicated, layer.root_key_copy_check.as_deref()) {
        (Some(known), _) | (None, Some(known)) if known == check => return Ok(()),
        (Some(_), _) => "the copy is not this cluster's current root key",
        (None, Some(_)) => {
            "the server does not report its root key, and the copy is not the one that was last \
             verified on this host (root_key_copy_check)"
        }
        (None, None) => "the copy can't be verified before the server runs and is in a cluster",
    };
    Err(CliError::failed(format!("{problem}; nothing was changed")))
}

/// Stores the credential, and restarts the server with it. If the server does not start, restores
/// the previous credential and configuration.
async fn install(
    encrypted: &[u8],
    config: &Path,
    monitoring: &str,
    printer: Printer,
) -> Result<(), CliError> {
    let path = credential::path(credential::NAME);
    let old_config = text::read(config, MAX_CONFIG_BYTES).map_err(failed(config))?;
    let old_credential = match std::fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        read => Some(read.map_err(failed(&path))?),
    };

    let store = |bytes: &[u8]| {
        let stored = create_private_dir(parent(&path)).and_then(|()| replace_private(&path, bytes));
        stored.map_err(|error| CliError::failed(error.to_string()))
    };

    store(encrypted)?;
    set_key(config, "auto_unseal_key_file", credential::SETTING)?;

    printer.progress("restarting the server");
    let Err(mut error) = restart(monitoring, printer).await else { return Ok(()) };

    let undone = async {
        replace_config(config, &old_config).map_err(failed(config))?;
        match old_credential {
            Some(old) => store(&old)?,
            None => std::fs::remove_file(&path).map_err(failed(&path))?,
        }
        restart(monitoring, printer).await
    };
    error.add_advice(match undone.await {
        Ok(()) => "the server runs as before".to_owned(),
        Err(error) => format!("the previous configuration does not run either: {error}"),
    });
    Err(error)
}

/// Restarts the server, which opens its monitoring port only after it has read the root key.
async fn restart(monitoring: &str, printer: Printer) -> Result<(), CliError> {
    run("systemctl", &["restart", "holdfast"])?;
    host::wait_until_live(monitoring, printer).await
}

/// Sets a top-level key of the configuration, and keeps all comments.
fn set_key(path: &Path, key: &str, value: &str) -> Result<(), CliError> {
    let set = || {
        let text = text::read(path, MAX_CONFIG_BYTES)?;
        let mut document: toml_edit::DocumentMut = text.parse().map_err(io::Error::other)?;
        *document.entry(key).or_insert(toml_edit::Item::None) = toml_edit::value(value);
        replace_config(path, &document.to_string())
    };
    set().map_err(failed(path))
}

/// Replaces a file atomically, and keeps its owner and mode.
fn replace_config(path: &Path, text: &str) -> io::Result<()> {
    let path = path.canonicalize()?;
    let old = path.metadata()?;

    let mut new = tempfile::NamedTempFile::new_in(parent(&path))?;
    new.write_all(text.as_bytes())?;
    fchown(&new, Some(old.uid()), Some(old.gid()))?;
    new.as_file().set_permissions(old.permissions())?;
    new.as_file().sync_all()?;

    new.persist(&path)?;
    File::open(parent(&path))?.sync_all()
}

/// Overwrites and removes `/etc/holdfast/root.key` if it holds the verified key. Returns the root
/// key files that are left: a file elsewhere may be the offline copy itself, and a file with
/// another key may be the last copy of that key.
fn remove_plaintext(root: &RootKey, previous: &Layer) -> Result<Vec<PathBuf>, CliError> {
    let path = Path::new(PLAIN_FILE);
    let plain_file =
        path.symlink_metadata().ok().filter(|file| file.is_file() && file.nlink() == 1);
    let is_verified =
        offline_copy::read(path).is_ok_and(|key| key.expose_secret() == root.expose_secret());

    if let Some(metadata) = plain_file.filter(|_| is_verified) {
        let destroy = || {
            let mut file = OpenOptions::new().write(true).open(path)?;
            io::copy(&mut io::Read::take(io::repeat(0), metadata.len()), &mut file)?;
            file.sync_all()?;
            std::fs::remove_file(path)?;
            File::open(parent(path))?.sync_all()
        };
        destroy().map_err(failed(path))?;
    }

    let other = previous.auto_unseal_key_file.clone().filter(|file| file != path);
    Ok(other.into_iter().chain([path.to_owned()]).filter(|file| file.exists()).collect())
}
