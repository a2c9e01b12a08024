//! systemd's programs, of which nothing is known but how they end.

use std::ffi::OsString;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use zeroize::Zeroizing;

use super::run::{self, Call};

/// Binds what the TPM2 seals to PCR 7, the Secure Boot policy. In each call: by themselves systemd-cryptenroll and systemd-creds do so up
/// to systemd 258, and from 259 on bind to no PCR, so that any system started on the machine could unseal it (systemd's NEWS).
pub(crate) const TPM2_PCRS: &str = "--tpm2-pcrs=7";

/// One of them.
pub(crate) struct Program<'a> {
    pub path: &'a Path,
    pub(crate) deadline: Duration,
}

impl Program<'_> {
    /// Runs it with this on its standard input, and gives what it writes. If it fails, why, for a person.
    pub async fn run(&self, args: &[OsString], input: &[u8]) -> Result<Zeroizing<Vec<u8>>, String> {
        self.call(args, input, None).await
    }

    /// The same with a file as its standard input, which it may open anew as `/proc/self/fd/0`.
    pub(super) async fn run_on(
        &self,
        args: &[OsString],
        file: &File,
    ) -> Result<Zeroizing<Vec<u8>>, String> {
        self.call(args, &[], Some(file)).await
    }

    async fn call(
        &self,
        args: &[OsString],
        input: &[u8],
        file: Option<&File>,
    ) -> Result<Zeroizing<Vec<u8>>, String> {
        let Self { path: program, deadline } = *self;
        let call = Call { program, args, input, file, directory: Path::new("/"), deadline };
        match run::run(&call).await {
            Ok(answer) if answer.code == 0 => Ok(answer.output),
            Ok(answer) => {
                let name = program.file_name().unwrap_or_default().to_string_lossy();
                Err(format!("{name} ended with {}: {}", answer.code, answer.said))
            }
            Err(error) => Err(format!("{}: {error}", program.display())),
        }
    }
}
