//! Enrols the machine's TPM2 as an unlock method with systemd-cryptenroll, which writes the token
//! that systemd-cryptsetup uses at boot.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use rustix::fs::MemfdFlags;

use super::Luks2;
use super::program::{Program, TPM2_PCRS};
use crate::VolumeError;
use crate::volume::UnlockSecret;

/// Maximum size in bytes of systemd's TPM2 token in a LUKS2 header, including the public key of a
/// signed policy.
const MAX_TPM_TOKEN_BYTES: usize = 2048;

impl Luks2 {
    pub(super) async fn enrol_tpm(
        &self,
        path: &Path,
        unlock: &UnlockSecret,
    ) -> Result<(), VolumeError> {
        let volume = self.read_volume(path).await?;
        // If there is no space for its token, systemd-cryptenroll leaves behind the slot that it
        // has just added, and another one on each attempt.
        volume.find_placement(MAX_TPM_TOKEN_BYTES)?;
        let path = volume.disk.path;
        // systemd-cryptenroll seeks in the key file, so it cannot be a pipe. Use a memfd instead.
        let secret = in_memory(unlock.expose_secret());
        let secret = secret.map_err(|error| VolumeError::io("a file in memory", error))?;
        // Refer to the file by the child's own descriptor, because other processes may not access
        // the agent's descriptors.
        let args = [
            "--unlock-key-file=/proc/self/fd/0".into(),
            format!("--tpm2-device={}", self.options.tpm2_device).into(),
            TPM2_PCRS.into(),
            path.clone().into(),
        ];
        let (program, deadline) = (&self.options.cryptenroll, self.options.deadline);
        let done = Program { path: program, deadline }.run_on(&args, &secret).await;
        done.map(drop).map_err(|error| VolumeError::Tpm { path, why: error.to_string() })
    }
}

fn in_memory(bytes: &[u8]) -> io::Result<File> {
    let mut file = File::from(rustix::fs::memfd_create("secret", MemfdFlags::CLOEXEC)?);
    file.write_all(bytes)?;
    Ok(file)
}
