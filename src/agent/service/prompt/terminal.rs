//! Asks the user in a terminal, or reads one answer per line if standard input is not a terminal.

use std::io::{self, IsTerminal as _, Read as _, Write as _, stderr, stdin, stdout};

use holdfast_client::console::CliError;
use zeroize::Zeroizing;

use super::{Interface, MAX_TYPED_BYTES, Typed, wrap};

/// The text interface. Questions go to standard error, and results to standard output.
pub(crate) struct Terminal;

impl Interface for Terminal {
    fn ask(&mut self, text: &str, _: bool) -> Result<Option<Typed>, CliError> {
        writeln!(stderr(), "{}", wrap(text)).map_err(input_error)?;

        let line = if self.is_script() {
            read_line().map_err(input_error)?
        } else {
            let prompt = "(not shown; Enter alone postpones) > ";
            let password = rpassword::prompt_password(prompt).map_err(input_error)?;
            Zeroizing::new(password.into_bytes())
        };
        Ok(if line.is_empty() { None } else { Some(line) })
    }

    fn confirm(&mut self, text: &str) -> Result<bool, CliError> {
        write!(stderr(), "{} [y/N] ", wrap(text)).map_err(input_error)?;
        let line = read_line().map_err(input_error)?;
        Ok([&b"y"[..], b"yes"].iter().any(|yes| line.trim_ascii().eq_ignore_ascii_case(yes)))
    }

    fn inform(&mut self, text: &str) -> Result<(), CliError> {
        writeln!(stdout(), "{}", wrap(text)).map_err(input_error)
    }

    fn is_script(&self) -> bool {
        !stdin().is_terminal()
    }
}

/// Reads a line without its ending. The line is empty at the end of the input.
fn read_line() -> io::Result<Typed> {
    // The buffer is allocated at its full size, so that no reallocation leaves a copy of a secret
    // in freed memory. The extra byte is for the carriage return of a CRLF line ending.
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

fn input_error(error: io::Error) -> CliError {
    CliError::usage(format!("the answer can't be read: {error}"))
}
