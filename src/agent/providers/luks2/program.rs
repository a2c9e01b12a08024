//! Runs systemd's programs, whose success is judged only by their exit code.

use std::ffi::OsString;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use zeroize::Zeroizing;

use super::run::{self, Call};

/// Binds what the TPM2 seals to PCR 7, the Secure Boot policy. Passed on every call:
/// systemd-cryptenroll and systemd-creds use this default up to systemd 258, but from 259 on they
/// bind to no PCR, so that any system booted on the machine could unseal the secret (systemd's
/// NEWS).
pub(crate) const TPM2_PCRS: &str = "--tpm2-pcrs=7";

/// The reason why a program has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProgramError {
    #[error(
        "the TPM is in dictionary-attack lockout, for example after several power cuts; nothing \
         is lost: leave the machine on until the lockout ends, or end it now \
         (tpm2_dictionarylockout --clear-lockout)"
    )]
    TpmLockout,
    /// Any other failure, with a message for the user.
    #[error("{0}")]
    Other(String),
}

/// A systemd program, with its timeout.
pub(crate) struct Program<'a> {
    pub(crate) path: &'a Path,
    pub(crate) deadline: Duration,
}

impl Program<'_> {
    /// Runs the program with `input` on its standard input, and returns its standard output.
    pub(crate) async fn run(
        &self,
        args: &[OsString],
        input: &[u8],
    ) -> Result<Zeroizing<Vec<u8>>, ProgramError> {
        self.call(args, input, None, None).await
    }

    /// Like [`Self::run`], but with a file as standard input, which the program can reopen as
    /// `/proc/self/fd/0`, and with an optional environment variable.
    pub(super) async fn run_on(
        &self,
        args: &[OsString],
        file: &File,
        variable: Option<(&str, &[u8])>,
    ) -> Result<Zeroizing<Vec<u8>>, ProgramError> {
        self.call(args, &[], Some(file), variable).await
    }

    async fn call(
        &self,
        args: &[OsString],
        input: &[u8],
        file: Option<&File>,
        variable: Option<(&str, &[u8])>,
    ) -> Result<Zeroizing<Vec<u8>>, ProgramError> {
        let Self { path: program, deadline } = *self;
        let call = Call { program, args, input, file, directory: Path::new("/"), deadline };

        match run::run_with(&call, variable).await {
            Ok(answer) if answer.code == 0 => Ok(answer.output),
            Ok(answer) if answer.is_tpm_lockout => Err(ProgramError::TpmLockout),
            Ok(answer) => {
                let name = program.file_name().unwrap_or_default().to_string_lossy();
                Err(ProgramError::Other(format!(
                    "{name} exited with code {}: {}",
                    answer.code, answer.stderr
                )))
            }
            Err(error) => Err(ProgramError::Other(format!("{}: {error}", program.display()))),
        }
    }
}
