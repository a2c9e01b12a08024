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
/// without its line ending. A new passphrase is prompted for twice, because the user could not
/// reproduce a mistyped passphrase later.
pub(super) fn read(key_file: Option<&Path>, is_new: bool) -> Result<UnlockSecret, CliError> {
    let max_bytes = MAX_UNLOCK_SECRET_BYTES as u64;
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
    let bytes = bytes.map_err(|error| CliError::usage(format!("{}: {error}", source.display())))?;
    secret_of(bytes)
}

fn prompt_secret(is_new: bool) -> Result<UnlockSecret, CliError> {
    if !is_new {
        let passphrase = prompt_hidden_line("a passphrase that opens the volume: ")?;
        return secret_of(passphrase);
    }

    let passphrase = prompt_hidden_line("new passphrase for the volume: ")?;
    let repetition = prompt_hidden_line("repeat the passphrase: ")?;
    if *passphrase != *repetition {
        return Err(CliError::usage("the two passphrases differ; nothing was changed"));
    }
    secret_of(passphrase)
}

/// Reads one line from the terminal without echoing it.
fn prompt_hidden_line(prompt: &str) -> Result<Zeroizing<Vec<u8>>, CliError> {
    let line = rpassword::prompt_password(prompt)
        .map_err(|error| CliError::usage(format!("nothing was typed: {error}")))?;
    Ok(Zeroizing::new(line.into_bytes()))
}
