//! Decides where `holdfast setup server` stores the root key.
//!
//! One firmware update can clear the TPMs of all servers. The key is therefore encrypted with the
//! TPM only if a copy that needs no TPM has been verified. That copy is either on a removable
//! medium, or in the PKI directory, where it is encrypted with the passphrase of the CA keys.

use std::fs::File;
use std::path::{Path, PathBuf};

use holdfast_cli::pki::Pki;
use holdfast_client::console::{CliError, Printer};
use holdfast_core::crypto::{RootKey, system_rng};
use holdfast_core::domain::ClusterId;
use holdfast_core::fs::parent;
use holdfast_server::config::Layer;
use secrecy::SecretString;

use super::host;
use super::steps::{Steps, failed};
use crate::custody::credential;
use crate::custody::offline_copy::{self, RootKeyCopy};

/// Path of the root key on a host that does not encrypt it.
pub(super) const PLAIN_FILE: &str = "/etc/holdfast/root.key";
/// The consequence of a root key that is not encrypted.
pub(super) const EXPOSURE: &str = "Anyone who obtains this host's disk, a snapshot of it or a \
     backup with that file can read every recovery key, and the audit log will not show it";
/// The remedies on a host without a TPM.
pub(super) const ALTERNATIVES: &str = "A virtual TPM, a hardware module, Vault or key shares \
     prevent this (see \"Choose where servers keep the root key\" in the manual)";

/// The options of `holdfast setup server` that concern the root key.
#[derive(Debug, clap::Args)]
pub(super) struct CustodyArgs {
    /// Write the offline copy of the new root key to this file on a removable medium
    ///
    /// By default, the copy is /etc/holdfast/pki/encrypted-root.key, encrypted with the passphrase
    /// of the CA keys. Once a copy is verified, this server and those that join later encrypt the
    /// root key with their TPMs. A host without a TPM stores it unencrypted.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["join", "restore"])]
    root_key_copy: Option<PathBuf>,
    /// Store the root key unencrypted, even if this host has a TPM
    #[arg(long)]
    no_tpm: bool,
}

impl CustodyArgs {
    fn uses_tpm(&self) -> bool {
        !self.no_tpm && credential::has_tpm()
    }

    /// Checks the medium and the TPM before anything is changed or an invitation is used up.
    pub(super) fn check(&self) -> Result<(), CliError> {
        let leftover = credential::path(credential::NAME);
        if leftover.exists() {
            return Err(CliError::usage(format!(
                "{} holds the root key of an earlier server: move it away",
                leftover.display()
            )));
        }

        if let Some(copy) = &self.root_key_copy {
            offline_copy::check_location(copy).map_err(|error| error.about("--root-key-copy"))?;
        }

        // Test the TPM by encrypting a throwaway key.
        if self.uses_tpm()
            && let Err(mut error) = credential::encrypt(&RootKey::generate(&mut system_rng()))
        {
            error.add_advice("to store the root key unencrypted, pass --no-tpm".to_owned());
            return Err(error);
        }

        Ok(())
    }

    /// Writes and verifies the copy of a new root key, if there is a medium or a passphrase.
    /// Returns the line of configuration that records the verification, or an empty text.
    pub(super) fn write_copy(
        &self,
        steps: &mut Steps,
        root: &RootKey,
        pki: &Pki,
        passphrase: Option<&SecretString>,
    ) -> Result<String, CliError> {
        let (path, read_back) = match (&self.root_key_copy, passphrase) {
            (Some(path), _) => {
                steps.announce(format!("offline copy of the root key in {}", path.display()));
                steps.create_file(path, root.expose_file_text().as_bytes(), 0o400)?;
                sync_parent(path)?;
                (path.clone(), offline_copy::read(path)?)
            }
            (None, Some(passphrase)) => {
                let path = pki.root_key_copy();
                steps.announce(format!("encrypted copy of the root key in {}", path.display()));
                pki.write_root_key_copy(root, passphrase)?;
                let read_back = RootKeyCopy::read(&path)?.open(&mut passphrase.clone().into())?;
                (path, read_back)
            }
            (None, None) => return Ok(String::new()),
        };

        if read_back.expose_secret() != root.expose_secret() {
            let message = "the medium returns another key than was written: use another medium";
            return Err(CliError::failed(message).about(&path.display().to_string()));
        }

        verification_line(root, pki.cluster())
    }

    /// Stores the root key on this host, and returns the value of `auto_unseal_key_file`.
    /// `configuration` is the part of the configuration that all servers share.
    pub(super) fn store(
        &self,
        steps: &mut Steps,
        root: &RootKey,
        configuration: &str,
    ) -> Result<&'static str, CliError> {
        let shared: Layer = toml::from_str(configuration).map_err(|error| {
            CliError::failed(format!("the configuration that came with the admission: {error}"))
        })?;

        // `root_key_copy_check` records that an offline copy of this root key has been verified.
        // Without that record the TPM is not used, and the key is stored unencrypted.
        let check = offline_copy::check_value(root, cluster_of(&shared)?)?;
        if !self.uses_tpm() || shared.root_key_copy_check != Some(check) {
            host::write_secret(steps, "root.key", root.expose_file_text().as_bytes(), 0o400)?;
            return Ok(PLAIN_FILE);
        }

        let encrypted = credential::encrypt(root)?;
        let path = credential::path(credential::NAME);
        steps.create_directory(Path::new(credential::STORE), 0o700)?;
        steps.create_file(&path, &encrypted, 0o600)?;
        sync_parent(&path)?;
        Ok(credential::SETTING)
    }

    /// Reports how the installed server keeps the root key, and what a thief would obtain.
    pub(super) fn report(&self, printer: Printer) -> Result<(), CliError> {
        let config = host::config()?;
        if let Some(copy) = &self.root_key_copy {
            printer.progress(format!(
                "the offline copy {} is verified: unmount the medium, and put it into a safe",
                copy.display()
            ));
        }

        if let Ok(pki) = Pki::open(&host::etc("pki"))
            && let copy = pki.root_key_copy()
            && copy.exists()
        {
            printer.progress(format!(
                "copy {} to another machine now, and put its passphrase into a safe: if the \
                 servers or their TPMs are lost, no key can be decrypted without both",
                copy.display()
            ));
        }

        if config.inaccessible_credential().is_some() {
            printer.progress(
                "the root key is encrypted with this host's TPM: a copy of the disk \
                 does not reveal it, but a thief who takes the whole host can decrypt it",
            );
        } else if config.auto_unseal_key_file.is_none() {
            printer.progress(
                "this server has no root key, and stays sealed until it gets key \
                 shares or an auto_unseal_command (see \"Choose where servers keep the root key\" \
                 in the manual)",
            );
        } else {
            let remedy = if self.uses_tpm() {
                "This host has a TPM, which is not used before an offline copy is verified: copy \
                 the file to a removable medium, and run `holdfast root-key protect --copy FILE`"
            } else {
                ALTERNATIVES
            };
            printer.progress(format!(
                "warning: the root key is unencrypted in {PLAIN_FILE}. {EXPOSURE}. {remedy}"
            ));
        }

        Ok(())
    }
}

/// Returns the cluster id of a configuration that has not been validated.
pub(super) fn cluster_of(layer: &Layer) -> Result<ClusterId, CliError> {
    layer
        .cluster_id
        .as_deref()
        .and_then(|id| id.parse().ok())
        .map(ClusterId::new)
        .ok_or_else(|| CliError::usage("cluster_id: must be a UUID"))
}

fn verification_line(root: &RootKey, cluster: ClusterId) -> Result<String, CliError> {
    Ok(format!("root_key_copy_check = \"{}\"\n", offline_copy::check_value(root, cluster)?))
}

/// Makes the directory entry of a new file durable.
fn sync_parent(path: &Path) -> Result<(), CliError> {
    File::open(parent(path)).and_then(|dir| dir.sync_all()).map_err(failed(path))
}
