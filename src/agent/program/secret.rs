//! A secret that opens a volume, from a file, from standard input, or typed by a person: never from an argument.

use std::fs::File;
use std::io::{IsTerminal as _, stdin};
use std::path::Path;

use holdfast_client::console::CliError;
use holdfast_core::fs::private::read_secret;
use zeroize::Zeroizing;

use crate::control::secret_of;
use crate::volume::{UNLOCK_SECRET_BYTES, UnlockSecret, without_line_end};

/// Reads a secret. A key file is taken byte by byte, a line of standard input or what is typed without its end. What is new is asked
/// for twice, since nobody could say later what was mistyped.
pub(super) fn read(key_file: Option<&Path>, is_new: bool) -> Result<UnlockSecret, CliError> {
    let most = u64::try_from(UNLOCK_SECRET_BYTES).unwrap_or(u64::MAX);
    let bytes = match key_file {
        Some(path) if path == Path::new("-") => read_secret(stdin().lock(), most),
        Some(path) => File::open(path).and_then(|file| read_secret(file, most)),
        None if stdin().is_terminal() => return typed(is_new),
        None => read_secret(stdin().lock(), most).map(|mut line| {
            let length = without_line_end(&line).map_or(line.len(), <[u8]>::len);
            line.truncate(length);
            line
        }),
    };
    let from = key_file.unwrap_or(Path::new("-"));
    secret_of(bytes.map_err(|error| CliError::usage(format!("{}: {error}", from.display())))?)
}

fn typed(is_new: bool) -> Result<UnlockSecret, CliError> {
    let ask = |prompt: &str| {
        let typed = rpassword::prompt_password(prompt);
        let typed =
            typed.map_err(|error| CliError::usage(format!("nothing was typed: {error}")))?;
        Ok::<_, CliError>(Zeroizing::new(typed.into_bytes()))
    };
    if !is_new {
        return secret_of(ask("a passphrase that opens the volume: ")?);
    }
    let first = ask("the passphrase that is to open the volume from now on: ")?;
    if *first == *ask("once more: ")? {
        secret_of(first)
    } else {
        Err(CliError::usage("the two passphrases differ; nothing was changed"))
    }
}
