//! What is done on a host step by step, and undone if a later step fails.

use std::fs::{DirBuilder, File, Permissions};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::{Command, Stdio};

use holdfast_client::console::{CliError, Printer};
use holdfast_core::fs::text;

type Undo = Box<dyn FnOnce() -> Result<(), CliError> + Send>;

/// Says how to undo what was done so far, should this be interrupted. Gone at the end.
const JOURNAL: &str = "/etc/holdfast.setup";
const JOURNAL_BYTES: u64 = 64 * 1024;

/// What was done so far.
pub(super) struct Steps {
    printer: Printer,
    undo: Vec<(String, Undo)>,
    journal: File,
}

impl Steps {
    pub(super) fn begin(printer: Printer) -> Result<Self, CliError> {
        let journal = File::create_new(JOURNAL).map_err(failed(Path::new(JOURNAL)))?;
        Ok(Self { printer, undo: Vec::new(), journal })
    }

    /// Refuses to go on where another setup is at work, or was interrupted and has left something.
    pub(super) fn check() -> Result<(), CliError> {
        let left = match text::read(Path::new(JOURNAL), JOURNAL_BYTES) {
            Ok(left) => left,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(failed(Path::new(JOURNAL))(error)),
        };
        let left: Vec<_> = left.lines().rev().collect();
        Err(CliError::usage(format!(
            "another `holdfast setup server` runs here, or was interrupted. If none runs, do this first, and then run it again: {}; remove {JOURNAL}",
            left.join("; ")
        )))
    }

    /// What was left undone doesn't matter any more.
    pub(super) fn forget() {
        drop(std::fs::remove_file(JOURNAL));
    }

    /// All is done.
    pub(super) fn complete(self) -> Result<(), CliError> {
        std::fs::remove_file(JOURNAL).map_err(failed(Path::new(JOURNAL)))
    }

    /// Says what is done now.
    pub(super) fn say(&self, what: impl AsRef<str>) {
        self.printer.progress(what);
    }

    /// Notes how something that was done is undone.
    pub(super) fn undo_by(
        &mut self,
        what: impl Into<String>,
        undo: impl FnOnce() -> Result<(), CliError> + Send + 'static,
    ) {
        let what = what.into();
        // It is for an interruption only: nothing fails because of it.
        let noted = writeln!(self.journal, "{what}").and_then(|()| self.journal.sync_data());
        if let Err(error) = noted {
            self.say(format!("note: {JOURNAL}: {error}"));
        }
        self.undo.push((what, Box::new(undo)));
    }

    /// Gives a directory this mode, regardless of the umask. A missing one is created, with its
    /// missing parents (0755), and is to be removed with all that is in it by then.
    pub(super) fn directory(&mut self, path: &Path, mode: u32) -> Result<(), CliError> {
        if !path.is_dir() {
            if let Some(parent) = path.parent().filter(|parent| !parent.is_dir()) {
                self.directory(parent, 0o755)?;
            }
            DirBuilder::new().mode(mode).create(path).map_err(failed(path))?;
            let own = path.to_owned();
            self.undo_by(format!("remove {}", path.display()), move || {
                std::fs::remove_dir_all(&own).map_err(failed(&own))
            });
        }
        std::fs::set_permissions(path, Permissions::from_mode(mode)).map_err(failed(path))
    }

    /// Writes a new file with this mode, regardless of the umask, and is to remove it.
    pub(super) fn file(&mut self, path: &Path, text: &[u8], mode: u32) -> Result<(), CliError> {
        let mut options = std::fs::OpenOptions::new();
        let opened = options.write(true).create_new(true).mode(mode).open(path);
        let mut file = opened.map_err(failed(path))?;
        let own = path.to_owned();
        self.undo_by(format!("remove {}", path.display()), move || {
            std::fs::remove_file(&own).map_err(failed(&own))
        });
        file.set_permissions(Permissions::from_mode(mode)).map_err(failed(path))?;
        file.write_all(text).and_then(|()| file.sync_all()).map_err(failed(path))
    }

    /// Undoes everything, the last thing first. What can't be undone is named, and the rest is undone all the same.
    pub(super) fn undo_all(mut self) {
        let printer = self.printer;
        for (what, undo) in std::mem::take(&mut self.undo).into_iter().rev() {
            match undo() {
                Ok(()) => printer.progress(format!("undone: {what}")),
                Err(error) => {
                    printer.progress(format!("NOT undone, do it by hand: {what}: {error}"));
                }
            }
        }
        if let Err(error) = self.complete() {
            printer.progress(error.to_string());
        }
    }
}

/// An error of a path.
pub(super) fn failed(path: &Path) -> impl Fn(std::io::Error) -> CliError + use<> {
    let path = path.to_owned();
    move |error| CliError::failed(format!("{}: {error}", path.display()))
}

/// Runs a program of this host.
pub(super) fn run(program: &str, args: &[&str]) -> Result<(), CliError> {
    let line = format!("{program} {}", args.join(" "));
    let ended = Command::new(program).args(args).stdin(Stdio::null()).output();
    let ended = ended.map_err(|error| CliError::failed(format!("{line}: {error}")))?;
    if ended.status.success() {
        return Ok(());
    }
    let why = String::from_utf8_lossy(&ended.stderr).trim().to_owned();
    Err(CliError::failed(format!("{line}: {} {why}", ended.status)))
}
