//! What the command lines of both programs share: results, progress, failures and exit codes.

mod exit;
mod output;
#[cfg(unix)]
mod stop;

use std::ffi::OsString;
use std::io::Write as _;
use std::process::ExitCode;

pub use exit::{CliError, Exit, exit_of};
pub use output::read_time;
pub use output::{Format, Printer, Sheet, Show};
pub use output::{dash, time};
#[cfg(unix)]
pub use stop::Stop;

/// How a command ended: well, or partly.
pub type Done = Result<Exit, CliError>;

/// Reads a command line, the program's name first; otherwise help or what is wrong with it is printed, and the process
/// is to end with this code.
pub fn parsed<T: clap::Parser>(line: impl IntoIterator<Item = OsString>) -> Result<T, ExitCode> {
    T::try_parse_from(line).map_err(|error| {
        // Help and version are no errors; for the rest clap's code is 2, which is ours for usage.
        let code = if error.use_stderr() { Exit::Usage } else { Exit::Ok };
        match error.print() {
            Ok(()) => code.into(),
            Err(_) => Exit::Failed.into(),
        }
    })
}

/// Says how a command ended: to a person in a line, to a program in a line of JSON, both the last one on stderr.
pub fn finish(done: Done, printer: Printer) -> ExitCode {
    match done {
        Ok(exit) => exit.into(),
        Err(error) => {
            match printer.format() {
                Format::Table | Format::Csv => printer.progress(format!("error: {error}")),
                // As it is: an escape for a person is none for JSON. What can't be written is lost.
                Format::Json => drop(writeln!(std::io::stderr().lock(), "{}", error.to_json())),
            }
            error.exit().into()
        }
    }
}
