//! Lets the machine's TPM2 open a volume, by systemd-cryptenroll: it writes the token that systemd-cryptsetup unlocks with at boot.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use rustix::fs::MemfdFlags;

use super::Luks2;
use super::program::{Program, TPM2_PCRS};
use crate::VolumeError;
use crate::volume::UnlockSecret;

/// Longest token of systemd's for a TPM2, with the public key of a signed policy.
const TOKEN_BYTES: usize = 2048;

impl Luks2 {
    pub(super) async fn enrol_tpm(
        &self,
        path: &Path,
        unlock: &UnlockSecret,
    ) -> Result<(), VolumeError> {
        let volume = self.opened(path).await?;
        // Where its token finds no room, systemd-cryptenroll leaves the slot behind that it has added before, and another one each time.
        volume.room(TOKEN_BYTES)?;
        let path = volume.disk.path;
        // It seeks in the file with the secret, so that this can be no pipe: it is a file that exists in memory alone.
        let secret = in_memory(unlock.expose_secret());
        let secret = secret.map_err(|error| VolumeError::io("a file in memory", error))?;
        // By the name that it has in the program itself: nobody may look into the agent's own descriptors.
        let args = [
            "--unlock-key-file=/proc/self/fd/0".into(),
            format!("--tpm2-device={}", self.options.tpm2_device).into(),
            TPM2_PCRS.into(),
            path.clone().into(),
        ];
        let (program, deadline) = (&self.options.cryptenroll, self.options.deadline);
        let done = Program { path: program, deadline }.run_on(&args, &secret).await;
        done.map(drop).map_err(|why| VolumeError::Tpm { path, why })
    }
}

fn in_memory(bytes: &[u8]) -> io::Result<File> {
    let mut file = File::from(rustix::fs::memfd_create("secret", MemfdFlags::CLOEXEC)?);
    file.write_all(bytes)?;
    Ok(file)
}
