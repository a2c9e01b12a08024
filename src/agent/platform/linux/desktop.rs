//! Dialogs on the user's desktop, shown by zenity or kdialog. Secrets come back through a file
//! in memory.

use std::fs::File;
use std::io::{self, Seek as _};
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};

use holdfast_client::console::{CliError, Exit};
use holdfast_core::fs::private::read_secret;
use rustix::fs::{MemfdFlags, memfd_create};

use crate::service::prompt::{Interface, Typed, wrap};
use crate::volume::without_line_end;

const TITLE: &str = "Disk encryption (Holdfast)";
/// Maximum size of a dialog program's output, in bytes.
const MAX_OUTPUT_BYTES: u64 = 64 * 1024;

/// The desktop's dialog program.
pub(crate) enum Desktop {
    Zenity(PathBuf),
    Kdialog(PathBuf),
}

impl Desktop {
    /// Finds the dialog program, preferring the one that belongs to the desktop.
    pub(crate) fn new() -> Result<Self, CliError> {
        let find_in_path = |name: &str| {
            let path = std::env::var_os("PATH")?;
            std::env::split_paths(&path).map(|dir| dir.join(name)).find(|file| file.is_file())
        };
        let zenity = find_in_path("zenity").map(Self::Zenity);
        let kdialog = find_in_path("kdialog").map(Self::Kdialog);

        let is_kde = std::env::var("XDG_CURRENT_DESKTOP").is_ok_and(|name| name.contains("KDE"));
        let desktop = if is_kde { kdialog.or(zenity) } else { zenity.or(kdialog) };
        let advice = "no dialog can be shown: install zenity or kdialog, or run holdfast-agent \
             prompt in a terminal";
        desktop.ok_or_else(|| CliError::new(Exit::NotFound, advice))
    }

    /// Shows a dialog. Runs the program in use with its arguments (`zenity` or `kdialog`), followed
    /// by `text`. Returns the output if the user accepts, and `None` if the user cancels.
    fn show(
        &self,
        zenity: &[&str],
        kdialog: &[&str],
        text: &str,
    ) -> Result<Option<Typed>, CliError> {
        let (program, args) = match self {
            Self::Zenity(program) => (program, zenity),
            Self::Kdialog(program) => (program, kdialog),
        };
        let dialog_error =
            |reason: String| CliError::failed(format!("{}: {reason}", program.display()));

        let mut command = Command::new(program);
        let text = if args == ["--msgbox"] { text.to_owned() } else { wrap(text) };
        command.args(["--title", TITLE]).args(args).arg(text);

        let (status, answer) =
            run_dialog(&mut command).map_err(|error| dialog_error(error.to_string()))?;

        match status.code() {
            Some(0) => Ok(Some(answer)),
            Some(1 | 2) => Ok(None),
            _ => Err(dialog_error(status.to_string())),
        }
    }
}

/// Runs a dialog program, and returns its exit status and its output.
fn run_dialog(command: &mut Command) -> io::Result<(ExitStatus, Typed)> {
    // The output goes to a file in memory instead of a pipe. Helpers that the dialog starts, such
    // as a session bus, would inherit a pipe and keep it open, so reading it would never end.
    let mut output = File::from(memfd_create("answer", MemfdFlags::CLOEXEC)?);
    let status = command.stdin(Stdio::null()).stdout(output.try_clone()?).status()?;

    output.rewind()?;
    let answer = read_secret(&output, MAX_OUTPUT_BYTES);

    // Truncate the file, so that a helper that has inherited it does not keep the secret.
    output.set_len(0)?;
    Ok((status, answer?))
}

impl Interface for Desktop {
    fn ask(&mut self, text: &str, is_long: bool) -> Result<Option<Typed>, CliError> {
        // In the label of zenity's entry, an underscore marks a keyboard shortcut, so literal
        // underscores are doubled.
        let text = match self {
            Self::Zenity(_) => text.replace('_', "__"),
            Self::Kdialog(_) => text.to_owned(),
        };

        let (zenity, kdialog) =
            if is_long { ("--width=640", "--inputbox") } else { ("--hide-text", "--password") };
        let zenity = ["--entry", zenity, "--cancel-label=Later", "--text"];

        let Some(mut line) = self.show(&zenity, &[kdialog], &text)? else { return Ok(None) };
        let length = without_line_end(&line).map_or(line.len(), <[u8]>::len);
        line.truncate(length);
        if line.is_empty() { Ok(None) } else { Ok(Some(line)) }
    }

    fn confirm(&mut self, text: &str) -> Result<bool, CliError> {
        let zenity = ["--question", "--default-cancel", "--no-markup", "--no-wrap", "--text"];
        // kdialog's message boxes always default to Yes, so it shows a list instead.
        let answer = self.show(&zenity, &["No", "Yes", "--default", "No", "--combobox"], text)?;
        Ok(answer
            .is_some_and(|chosen| matches!(self, Self::Zenity(_)) || chosen.starts_with(b"Yes")))
    }

    fn inform(&mut self, text: &str) -> Result<(), CliError> {
        self.show(&["--info", "--no-markup", "--no-wrap", "--text"], &["--msgbox"], text)?;
        Ok(())
    }
}
