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

/// Encrypts the root key with the TPM and systemd's host key. Returns the credential only after it
/// has been decrypted again.
pub(crate) fn encrypt(root: &RootKey) -> Result<Vec<u8>, CliError> {
    let plain = root.expose_file_text();
    let name = format!("--name={NAME}");
    let round_trip = || {
        // Firmware does not extend PCR 16, so no update changes it. systemd 252 cannot decrypt a
        // credential that is bound to no PCR at all.
        let args = ["encrypt", &name, "--with-key=host+tpm2", "--tpm2-pcrs=16"];
        let encrypted = systemd_creds(&args, plain.as_bytes())?;
        if systemd_creds(&["decrypt", &name], &encrypted)?.as_slice() != plain.as_bytes() {
            return Err("systemd-creds decrypts its credential to other bytes".to_owned());
        }
        Ok(encrypted.to_vec())
    };

    round_trip().map_err(|reason: String| {
        CliError::failed(format!(
            "the TPM can't be used: {reason}; it needs systemd 251 or later, and the libraries \
             listed under \"Encrypt the root key with a TPM\" in the manual"
        ))
    })
}

/// Decrypts the stored credential with this name, which only root can do.
pub(super) fn load(name: &Path) -> Result<RootKey, CliError> {
    let file = path(name);
    let load = || {
        let encrypted =
            text::read(&file, MAX_CREDENTIAL_BYTES).map_err(|error| error.to_string())?;
        let args = ["decrypt", &format!("--name={}", name.display())];
        let plain = systemd_creds(&args, encrypted.as_bytes())?;
        RootKey::parse(str::from_utf8(&plain).unwrap_or_default())
            .map_err(|fault| fault.to_string())
    };

    load().map_err(|reason: String| {
        CliError::failed(format!(
            "{}: {reason}; decrypting the root key needs root and this host's TPM (see \"Encrypt \
             the root key with a TPM\" in the manual)",
            file.display()
        ))
    })
}

/// Runs systemd-creds as a filter. The input must fit into the buffer of a pipe.
fn systemd_creds(args: &[&str], input: &[u8]) -> Result<Zeroizing<Vec<u8>>, String> {
    let failed = |error| format!("systemd-creds: {error}");
    let mut command = Command::new("systemd-creds");
    command.args(args).args(["-", "-"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());

    let mut child = command.spawn().map_err(failed)?;
    let written = child.stdin.take().map(|mut stdin| stdin.write_all(input));
    let ended = child.wait_with_output().map_err(failed)?;
    let output = Zeroizing::new(ended.stdout);

    if !ended.status.success() {
        let reason = String::from_utf8_lossy(&ended.stderr);
        return Err(format!("systemd-creds: {}", reason.trim().replace('\n', " ")));
    }

    written.transpose().map_err(failed)?;
    Ok(output)
}
