//! The root key as a systemd credential, encrypted with the host's TPM.
//!
//! The plaintext is passed to and from systemd-creds through pipes, and never written to a disk.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use holdfast_client::console::CliError;
use holdfast_core::crypto::RootKey;
use holdfast_core::fs::text;
use zeroize::Zeroizing;

/// The directory in which systemd searches for encrypted credentials.
pub(crate) const STORE: &str = "/etc/credstore.encrypted";
/// The name of the credential that the shipped unit loads.
pub(crate) const NAME: &str = "holdfast.root-key";
/// The value of `auto_unseal_key_file` for that credential.
pub(crate) const SETTING: &str = "$CREDENTIALS_DIRECTORY/holdfast.root-key";
/// Maximum size of an encrypted credential, in bytes.
const MAX_CREDENTIAL_BYTES: u64 = 64 * 1024;

/// Returns the path of the encrypted credential with this name.
pub(crate) fn path(name: impl AsRef<Path>) -> PathBuf {
    Path::new(STORE).join(name)
}

/// Returns true if the kernel has found a TPM 2.0, or systemd's variable names one.
pub(crate) fn has_tpm() -> bool {
    Path::new("/dev/tpmrm0").exists() || std::env::var_os("SYSTEMD_TPM2_DEVICE").is_some()
}

/// Encrypts the root key with the TPM and systemd's host key. Returns the credential only after a
/// test decryption has succeeded.
pub(crate) fn encrypt(root: &RootKey) -> Result<Vec<u8>, CliError> {
    encrypt_and_verify(root).map_err(|reason| {
        CliError::failed(format!(
            "the TPM can't be used: {reason}; it needs systemd 251 or later, and the libraries \
             listed under \"Encrypt the root key with a TPM\" in the manual"
        ))
    })
}

/// Encrypts the root key, and checks that the credential decrypts to the same bytes.
fn encrypt_and_verify(root: &RootKey) -> Result<Vec<u8>, String> {
    let plain = root.expose_file_text();
    let name = format!("--name={NAME}");

    // systemd 252 cannot decrypt a credential that is bound to no PCR at all. PCR 16 is chosen
    // because firmware does not extend it, so no update changes its value.
    let args = ["encrypt", &name, "--with-key=host+tpm2", "--tpm2-pcrs=16"];
    let encrypted = run_systemd_creds(&args, plain.as_bytes())?;

    let decrypted = run_systemd_creds(&["decrypt", &name], &encrypted)?;
    if decrypted.as_slice() != plain.as_bytes() {
        return Err("systemd-creds decrypts its credential to other bytes".to_owned());
    }

    Ok(encrypted.to_vec())
}

/// Decrypts the stored credential with this name, which only root can do.
pub(super) fn load(name: &Path) -> Result<RootKey, CliError> {
    let file = path(name);
    decrypt(&file, name).map_err(|reason| {
        CliError::failed(format!(
            "{}: {reason}; decrypting the root key needs root and this host's TPM (see \"Encrypt \
             the root key with a TPM\" in the manual)",
            file.display()
        ))
    })
}

/// Reads a credential from its file, and decrypts the root key in it.
fn decrypt(file: &Path, name: &Path) -> Result<RootKey, String> {
    let encrypted = text::read(file, MAX_CREDENTIAL_BYTES).map_err(|error| error.to_string())?;
    let args = ["decrypt", &format!("--name={}", name.display())];
    let plain = run_systemd_creds(&args, encrypted.as_bytes())?;
    RootKey::parse(str::from_utf8(&plain).unwrap_or_default()).map_err(|fault| fault.to_string())
}

/// Runs systemd-creds with `input` as its standard input, and returns its standard output. The
/// input must fit into the buffer of a pipe, because it is written completely before any output is
/// read.
fn run_systemd_creds(args: &[&str], input: &[u8]) -> Result<Zeroizing<Vec<u8>>, String> {
    let error_message = |error| format!("systemd-creds: {error}");
    let mut command = Command::new("systemd-creds");
    command.args(args).args(["-", "-"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());

    let mut child = command.spawn().map_err(error_message)?;
    let write_result = match child.stdin.take() {
        Some(mut stdin) => stdin.write_all(input),
        None => Ok(()),
    };
    let output = child.wait_with_output().map_err(error_message)?;
    let stdout = Zeroizing::new(output.stdout);

    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(format!("systemd-creds: {}", reason.trim().replace('\n', " ")));
    }

    // A write error is reported only now, because a failure of systemd-creds has the more useful
    // message.
    write_result.map_err(error_message)?;
    Ok(stdout)
}
