//! Distributes new key shares: they are written to files or shown, exactly once.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use holdfast_client::console::CliError;
use holdfast_client::console::{Format, Printer, TextOutput};
use holdfast_client::{ClientError, ErrorReason};
use holdfast_core::crypto::Share;
use holdfast_core::domain::ShareSet;
use serde::Serialize;

use crate::Context;

/// Returns true if the request may have been applied although the call failed: either in the last
/// attempt, or in an earlier one that the rejection does not cover.
pub(super) fn may_have_been_applied(error: &ClientError) -> bool {
    match error {
        _ if error.outcome_unknown() => true,
        // A rejected request has changed nothing. A server that cannot tell the outcome uses one of
        // these reasons.
        ClientError::Refused(refusal) => {
            refusal.reason.is_empty()
                || ErrorReason::is_among(
                    &refusal.reason,
                    &[ErrorReason::IntegrityCheckFailed, ErrorReason::LocalFault, ErrorReason::Bug],
                )
        }
        ClientError::Unreachable { .. }
        | ClientError::IdentityRefused { .. }
        | ClientError::ServerNotTrusted { .. }
        | ClientError::Deferred(_)
        | ClientError::File { .. }
        | ClientError::Field(_)
        | ClientError::Format(_)
        | ClientError::Encryption(_)
        | ClientError::EscrowKey(_)
        | ClientError::Receipt(_)
        | ClientError::AuditChain(_) => false,
        ClientError::BadResponse(_) => true,
    }
}

/// The destination of new key shares.
#[derive(Debug, clap::Args)]
pub(crate) struct ShareArgs {
    /// Write each share to its own file in this directory instead of showing it
    #[arg(long, value_name = "DIR", requires = "key_shares")]
    share_dir: Option<PathBuf>,
    /// Encrypt each share file to its holder's age recipient (repeatable)
    ///
    /// Give one recipient for each share, in the order of the shares. Requires the program age.
    #[arg(long = "share-recipient", value_name = "AGE1...", requires = "share_dir")]
    share_recipients: Vec<String>,
}

impl ShareArgs {
    /// Writes each share to a new owner-only file, or shows all shares. On failure no file is left,
    /// and the root key must not be sent to any server.
    pub(super) fn distribute(
        &self,
        context: &Context,
        shares: &[Share],
    ) -> Result<DistributedShares, CliError> {
        let Some(set) = shares.first().map(|share| share.label().set) else {
            return Err(CliError::usage("--key-shares: must be 2 or more"));
        };
        let files = match &self.share_dir {
            Some(dir) => Some(self.write(dir, context, shares)?),
            None => {
                show(shares, context.printer)?;
                None
            }
        };
        Ok(DistributedShares { files, set })
    }

    fn write(
        &self,
        dir: &Path,
        context: &Context,
        shares: &[Share],
    ) -> Result<Vec<PathBuf>, CliError> {
        let holders = self.share_recipients.len();
        if holders != 0 && holders != shares.len() {
            let what =
                format!("--share-recipient: there are {} shares, not {holders}", shares.len());
            return Err(CliError::usage(what));
        }
        let mut files = Vec::with_capacity(shares.len());
        let written = self.write_all(dir, shares, &mut files);
        written.map_err(|(path, error)| {
            remove(&files, context.printer);
            CliError::usage(format!("{}: {error}; nothing was created", path.display()))
        })?;
        Ok(files)
    }

    fn write_all(
        &self,
        dir: &Path,
        shares: &[Share],
        files: &mut Vec<PathBuf>,
    ) -> Result<(), (PathBuf, io::Error)> {
        let at = |path: &Path| {
            let path = path.to_owned();
            move |error| (path, error)
        };
        std::fs::create_dir_all(dir).map_err(at(dir))?;
        for (index, share) in shares.iter().enumerate() {
            let recipient = self.share_recipients.get(index);
            let ending = if recipient.is_some() { "age" } else { "txt" };
            let label = share.label();
            let name = format!("share-{}-of-{}.{ending}", label.number, label.set.shares());
            let path = dir.join(name);
            let mut text = share.expose_text();
            text.push('\n');
            let opened = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
            let mut file = opened.map_err(at(&path))?;
            files.push(path.clone());
            let filled = match recipient {
                Some(recipient) => encrypt(recipient, text.as_bytes(), &file),
                None => file.write_all(text.as_bytes()),
            };
            filled.and_then(|()| file.sync_all()).map_err(at(&path))?;
        }
        std::fs::File::open(dir).and_then(|dir| dir.sync_all()).map_err(at(dir))
    }
}

/// Encrypts `text` into `file` with the program `age`. Its error messages go to standard error.
fn encrypt(recipient: &str, text: &[u8], file: &File) -> io::Result<()> {
    let mut age = Command::new("age");
    age.arg("--encrypt").arg(format!("--recipient={recipient}"));
    let age = age.stdin(Stdio::piped()).stdout(file.try_clone()?).spawn();
    let mut age = age.map_err(|error| io::Error::other(format!("the program age: {error}")))?;
    // If `age` exits early, it has printed the reason, and its exit code takes precedence over the
    // write error.
    let written = age.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(text));
    let ended = age.wait()?;
    if ended.success() {
        written
    } else {
        Err(io::Error::other(format!("the program age refuses the recipient {recipient}")))
    }
}

/// Prints new root key shares to standard output. Fails if the output format is JSON.
fn show(shares: &[Share], printer: Printer) -> Result<(), CliError> {
    if printer.format() == Format::Json {
        return Err(CliError::usage("--share-dir: is needed with -o json"));
    }
    let output = shares.iter().zip(1..).fold(TextOutput::new(), |output, (share, number)| {
        output.line(format!("share {number}: {}", share.expose_text().as_str()))
    });
    printer.print_or_fail(&output.line("")).map_err(|mut error| {
        error.add_advice("nothing was created".to_owned());
        error
    })
}

/// Removes the files of root key shares that never became valid, and warns about any that cannot be
/// removed.
fn remove(files: &[PathBuf], printer: Printer) {
    for path in files {
        if let Err(error) = std::fs::remove_file(path) {
            let what = format!("the invalid share {} can't be removed: {error}", path.display());
            printer.progress(what);
        }
    }
}

/// New root key shares that their holders have received or can retrieve. Only then may the root key
/// be sent to a server.
pub(super) struct DistributedShares {
    /// The share files; `None` if the shares were printed.
    pub(super) files: Option<Vec<PathBuf>>,
    pub(super) set: ShareSet,
}

impl DistributedShares {
    /// Converts the error of the call that should have activated the new shares, and cleans up. The
    /// share files are removed if the shares are certainly invalid. Otherwise they are kept,
    /// because they may be the only copy of the root key. `done` describes the operation for the
    /// error message.
    pub(super) fn after_failure(
        self,
        error: ClientError,
        done: &str,
        printer: Printer,
    ) -> CliError {
        let may_have_been_applied = may_have_been_applied(&error);
        let mut error = CliError::from(error);
        match (&self.files, may_have_been_applied) {
            (Some(files), false) => remove(files, printer),
            (None, false) => {
                error.add_advice("the shares that were shown are not valid".to_owned())
            }
            (_, true) => {
                let set = self.set.id();
                error.add_advice(format!(
                    "it is not known whether {done}. Keep the new shares, and ask `holdfast root-key status` in a minute: they are valid if it names \
                     set {set}, and not valid if it names another one"
                ));
            }
        }
        error
    }
}

/// The share set and its files, for the command output.
#[derive(Serialize)]
pub(super) struct SharesView {
    share_set: String,
    threshold: u8,
    #[serde(skip)]
    count: u8,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    share_files: Vec<PathBuf>,
}

impl SharesView {
    pub(super) fn new(DistributedShares { files, set }: DistributedShares) -> Self {
        Self {
            share_set: set.id().to_string(),
            threshold: set.threshold(),
            count: set.shares(),
            share_files: files.unwrap_or_default(),
        }
    }

    /// Appends the share set to the text output.
    pub(super) fn add_to(&self, output: TextOutput) -> TextOutput {
        let output = output.key_values([
            ("shares", format!("{} of {} unseal a server", self.threshold, self.count)),
            ("share set", self.share_set.clone()),
        ]);
        let files = self.share_files.iter();
        files.fold(output, |output, path| output.line(path.display().to_string()))
    }
}

#[cfg(test)]
mod tests {
    use holdfast_client::Refusal;
    use holdfast_core::crypto::RootKey;
    use holdfast_core::crypto::testing::{CLUSTER, rng};
    use tonic::Status;

    use super::*;

    #[test]
    fn share_files_are_removed_only_if_no_attempt_can_have_succeeded() {
        let dir = tempfile::tempdir().unwrap();
        let shares = Share::split(&RootKey::generate(&mut rng()), CLUSTER, (3, 2), &mut rng());
        let set = shares.unwrap()[0].label().set;
        for outcome_unknown in [true, false] {
            let path = dir.path().join("share-1-of-3.txt");
            File::create(&path).unwrap();
            let changed = Refusal::from_status(&Status::failed_precondition("changed meanwhile"));
            let reason = "KEYRING_CHANGED".to_owned();
            let refused = ClientError::Refused(Refusal { outcome_unknown, reason, ..changed });
            let handed = DistributedShares { files: Some(vec![path.clone()]), set };
            let printer = Printer::new(Format::Table);
            let error = handed.after_failure(refused, "it was done", printer).to_string();
            assert_eq!(path.exists(), outcome_unknown);
            assert_eq!(error.contains(&set.id().to_string()), outcome_unknown, "{error}");
        }
    }
}
