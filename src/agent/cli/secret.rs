//! Reads a secret that unlocks a volume from a file, standard input or a prompt, but never from an
//! argument.

use std::fs::File;
use std::io::{IsTerminal as _, stdin};
use std::path::Path;

use holdfast_client::console::CliError;
use holdfast_core::fs::private::read_secret;
use zeroize::Zeroizing;

use crate::service::control::secret_of;
use crate::volume::{MAX_UNLOCK_SECRET_BYTES, UnlockSecret, without_line_end};

/// Reads a secret. A key file is used byte for byte; input from standard input or a prompt is used
/// without its line ending. A new passphrase is prompted for twice, because a typo could not be
/// reconstructed later.
pub(super) fn read(key_file: Option<&Path>, is_new: bool) -> Result<UnlockSecret, CliError> {
    let max_bytes = u64::try_from(MAX_UNLOCK_SECRET_BYTES).unwrap_or(u64::MAX);
    let bytes = match key_file {
        Some(path) if path == Path::new("-") => read_secret(stdin().lock(), max_bytes),
        Some(path) => File::open(path).and_then(|file| read_secret(file, max_bytes)),
        None if stdin().is_terminal() => return prompt_secret(is_new),
        None => read_secret(stdin().lock(), max_bytes).map(|mut line| {
            let length = without_line_end(&line).map_or(line.len(), <[u8]>::len);
            line.truncate(length);
            line
        }),
    };

    let source = key_file.unwrap_or(Path::new("-"));
    secret_of(bytes.map_err(|error| CliError::usage(format!("{}: {error}", source.display())))?)
}

fn prompt_secret(is_new: bool) -> Result<UnlockSecret, CliError> {
    let ask = |prompt: &str| {
        let typed = rpassword::prompt_password(prompt);
        let typed =
            typed.map_err(|error| CliError::usage(format!("nothing was typed: {error}")))?;
        Ok::<_, CliError>(Zeroizing::new(typed.into_bytes()))
    };

    if !is_new {
        return secret_of(ask("a passphrase that opens the volume: ")?);
    }

    let first = ask("new passphrase for the volume: ")?;
    if *first == *ask("repeat the passphrase: ")? {
        secret_of(first)
    } else {
        Err(CliError::usage("the two passphrases differ; nothing was changed"))
    }
}
