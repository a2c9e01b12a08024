//! New shares: written to files or shown, once.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use holdfast_client::ClientError;
use holdfast_client::console::CliError;
use holdfast_client::console::{Format, Printer, Sheet};
use holdfast_core::crypto::Share;
use holdfast_core::domain::ShareSet;
use serde::Serialize;

use crate::Context;

/// Whether it may have been done although the call failed: in its last attempt, or in an earlier one that a refusal says nothing of.
pub(super) fn may_be_done(error: &ClientError) -> bool {
    match error {
        _ if error.outcome_unknown() => true,
        // A server that says no has made nothing; what it could not tell it says by another reason.
        ClientError::Refused(refusal) => {
            ["INTEGRITY_CHECK_FAILED", "LOCAL_FAULT", "BUG", ""].contains(&refusal.reason.as_str())
        }
        ClientError::Unreachable { .. }
        | ClientError::IdentityRefused { .. }
        | ClientError::ServerNotTrusted { .. }
        | ClientError::NotYet(_)
        | ClientError::File { .. }
        | ClientError::Field(_)
        | ClientError::Format(_)
        | ClientError::Seal(_)
        | ClientError::EscrowKey(_)
        | ClientError::Receipt(_)
        | ClientError::AuditChain(_) => false,
        ClientError::Answer(_) => true,
    }
}

/// Where new shares go.
#[derive(Debug, clap::Args)]
pub(crate) struct ShareArgs {
    /// Write each share to a file of its own in this directory instead of showing it
    #[arg(long, value_name = "DIR", requires = "key_shares")]
    share_dir: Option<PathBuf>,
    /// Encrypt these files to their holders with the program age: once for each share, the first share's holder first
    #[arg(long = "share-recipient", value_name = "AGE1...", requires = "share_dir")]
    share_recipients: Vec<String>,
}

impl ShareArgs {
    /// Writes each share to a new file of its own, for its owner alone, or shows them all. If that fails none is left, and no server may hear of
    /// the root key.
    pub(super) fn hand_out(
        &self,
        context: &Context,
        shares: &[Share],
    ) -> Result<HandedOut, CliError> {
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
        Ok(HandedOut { files, set })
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
            CliError::usage(format!("{}: {error}; nothing was made", path.display()))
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
        for (place, share) in shares.iter().enumerate() {
            let recipient = self.share_recipients.get(place);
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

/// Has the program `age` encrypt a text into a file. What it says against that goes to standard error.
fn encrypt(recipient: &str, text: &[u8], file: &File) -> io::Result<()> {
    let mut age = Command::new("age");
    age.arg("--encrypt").arg(format!("--recipient={recipient}"));
    let age = age.stdin(Stdio::piped()).stdout(file.try_clone()?).spawn();
    let mut age = age.map_err(|error| io::Error::other(format!("the program age: {error}")))?;
    // One that has ended early has said why; its exit code counts.
    let written = age.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(text));
    let ended = age.wait()?;
    if ended.success() {
        written
    } else {
        Err(io::Error::other(format!("the program age refuses the recipient {recipient}")))
    }
}

/// Shows shares, once.
fn show(shares: &[Share], printer: Printer) -> Result<(), CliError> {
    if printer.format() == Format::Json {
        return Err(CliError::usage("--share-dir: is needed with -o json"));
    }
    let sheet = shares.iter().zip(1..).fold(Sheet::new(), |sheet, (share, number)| {
        sheet.line(format!("share {number}: {}", share.expose_text().as_str()))
    });
    printer.hand_over(&sheet.line("")).map_err(|mut error| {
        error.add("nothing was made".to_owned());
        error
    })
}

/// Takes shares away that are of nothing.
fn remove(files: &[PathBuf], printer: Printer) {
    for path in files {
        if let Err(error) = std::fs::remove_file(path) {
            let what = format!("the invalid share {} can't be removed: {error}", path.display());
            printer.progress(what);
        }
    }
}

/// New shares that their holders have, or can find: only then a server may hear of their root key.
pub(super) struct HandedOut {
    /// The files that they are in; none if they were shown.
    pub(super) files: Option<Vec<PathBuf>>,
    pub(super) set: ShareSet,
}

impl HandedOut {
    /// What becomes of them when the call that was to make them count has failed: files are taken away if they are certainly of nothing. Otherwise
    /// they may be all that there is of the root key; `done` is what they count by, if it was done.
    pub(super) fn after_failure(
        self,
        error: ClientError,
        done: &str,
        printer: Printer,
    ) -> CliError {
        let may_be_done = may_be_done(&error);
        let mut error = CliError::from(error);
        match (&self.files, may_be_done) {
            (Some(files), false) => remove(files, printer),
            (None, false) => error.add("the shares that were shown are not valid".to_owned()),
            (_, true) => {
                let set = self.set.id();
                error.add(format!(
                    "it is not known whether {done}. Keep the new shares, and ask `holdfast operator status` in a minute: they are valid if it names \
                     set {set}, and not valid if it names another one"
                ));
            }
        }
        error
    }
}

/// How many shares there are, and the files that they are in.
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
    pub(super) fn new(HandedOut { files, set }: HandedOut) -> Self {
        Self {
            share_set: set.id().to_string(),
            threshold: set.threshold(),
            count: set.shares(),
            share_files: files.unwrap_or_default(),
        }
    }

    /// The same for a person, below other facts.
    pub(super) fn add_to(&self, sheet: Sheet) -> Sheet {
        let sheet = sheet.facts([
            ("shares", format!("{} of {} unseal a server", self.threshold, self.count)),
            ("share set", self.share_set.clone()),
        ]);
        let files = self.share_files.iter();
        files.fold(sheet, |sheet, path| sheet.line(path.display().to_string()))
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
    fn shares_are_taken_away_only_if_no_attempt_can_have_made_them_count() {
        let dir = tempfile::tempdir().unwrap();
        let shares = Share::split(&RootKey::generate(&mut rng()), CLUSTER, (3, 2), &mut rng());
        let set = shares.unwrap()[0].label().set;
        for outcome_unknown in [true, false] {
            let path = dir.path().join("share-1-of-3.txt");
            File::create(&path).unwrap();
            let changed = Refusal::from_status(&Status::failed_precondition("changed meanwhile"));
            let reason = "KEYRING_CHANGED".to_owned();
            let refused = ClientError::Refused(Refusal { outcome_unknown, reason, ..changed });
            let handed = HandedOut { files: Some(vec![path.clone()]), set };
            let printer = Printer::new(Format::Table);
            let error = handed.after_failure(refused, "it was done", printer).to_string();
            assert_eq!(path.exists(), outcome_unknown);
            assert_eq!(error.contains(&set.id().to_string()), outcome_unknown, "{error}");
        }
    }
}
