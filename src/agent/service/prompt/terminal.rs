//! Asks the user in a terminal, or reads one answer per line if standard input is not a terminal.

use std::io::{self, IsTerminal as _, Read as _, Write as _, stderr, stdin, stdout};

use holdfast_client::console::CliError;
use zeroize::Zeroizing;

use super::{Interface, MAX_TYPED_BYTES, Typed, wrap};

/// The text interface. Questions go to standard error, and results to standard output.
pub(crate) struct Terminal;

impl Interface for Terminal {
    fn ask(&mut self, text: &str, _: bool) -> Result<Option<Typed>, CliError> {
        writeln!(stderr(), "{}", wrap(text)).map_err(failed)?;

        let typed = if self.is_script() {
            read_line()
        } else {
            let typed = rpassword::prompt_password("(not shown; Enter alone postpones) > ");
            typed.map(|typed| Zeroizing::new(typed.into_bytes()))
        };
        Ok(Some(typed.map_err(failed)?).filter(|typed| !typed.is_empty()))
    }

    fn confirm(&mut self, text: &str) -> Result<bool, CliError> {
        write!(stderr(), "{} [y/N] ", wrap(text)).map_err(failed)?;
        let line = read_line().map_err(failed)?;
        Ok([&b"y"[..], b"yes"].iter().any(|yes| line.trim_ascii().eq_ignore_ascii_case(yes)))
    }

    fn inform(&mut self, text: &str) -> Result<(), CliError> {
        writeln!(stdout(), "{}", wrap(text)).map_err(failed)
    }

    fn is_script(&self) -> bool {
        !stdin().is_terminal()
    }
}

/// Reads a line without its ending. The line is empty at the end of the input.
fn read_line() -> io::Result<Typed> {
    // The capacity suffices, so that no reallocation leaves a copy of a secret.
    let max_bytes = MAX_TYPED_BYTES + 1;
    let mut line = Zeroizing::new(Vec::with_capacity(max_bytes));
    for byte in stdin().lock().bytes() {
        match byte? {
            b'\n' => break,
            byte if line.len() < max_bytes => line.push(byte),
            _ => return Err(io::Error::other(format!("it has more than {MAX_TYPED_BYTES} bytes"))),
        }
    }

    line.pop_if(|last| *last == b'\r');
    Ok(line)
}

fn failed(error: io::Error) -> CliError {
    CliError::usage(format!("the answer can't be read: {error}"))
}
