//! The durable record of logins to a token, which prevents a refused PIN from being tried again.
//!
//! Tokens lock or erase themselves after a few wrong PINs, and both the server and systemd retry
//! without limit. A marker file is therefore created before each login. If the token accepts the
//! PIN, the file is removed. If the token refuses the PIN, the file is renamed, which works even on
//! a full disk. The record contains nothing that is derived from the PIN.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use holdfast_client::console::CliError;
use holdfast_core::fs::parent;

/// The reason why no further login is attempted.
#[derive(Debug, Clone, Copy)]
pub(super) enum LoginFailure {
    /// The token has reported that the PIN is wrong.
    PinRefused,
    /// The login has failed for a reason that may be a wrong PIN.
    Unexplained,
}

/// The record that belongs to one wrapped root key. It holds a lock on its directory, so that two
/// processes cannot try the same PIN at once.
pub(super) struct PinRecord {
    dir: File,
    wrapped: PathBuf,
    unanswered: PathBuf,
}

impl PinRecord {
    /// Locks the record next to the file `wrapped`. Fails if a [`LoginFailure`] is recorded.
    pub(super) fn open(wrapped: &Path) -> Result<Self, CliError> {
        let path = parent(wrapped);
        let dir = File::open(path).map_err(failed(path))?;
        dir.lock().map_err(failed(path))?;

        let unanswered = wrapped.with_added_extension("login-unanswered");
        let record = Self { dir, wrapped: wrapped.to_owned(), unanswered };

        for failure in [LoginFailure::PinRefused, LoginFailure::Unexplained] {
            let path = record.path_of(failure);
            if path.try_exists().map_err(failed(&path))? {
                return Err(record.error_of(failure));
            }
        }

        Ok(record)
    }

    /// Records that a login begins. Fails if an earlier login got no answer and the token reports a
    /// failed login, because that earlier login may have been refused for its PIN.
    pub(super) fn begin(&self, token_counts_failures: bool) -> Result<(), CliError> {
        match File::create_new(&self.unanswered) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && token_counts_failures => {
                Err(self.block(LoginFailure::Unexplained))
            }
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                Err(failed(&self.unanswered)(error))
            }
            Ok(_) | Err(_) => self.dir.sync_all().map_err(failed(&self.unanswered)),
        }
    }

    /// Records that the token has accepted the PIN.
    pub(super) fn accept(&self) -> Result<(), CliError> {
        std::fs::remove_file(&self.unanswered).map_err(failed(&self.unanswered))?;
        self.dir.sync_all().map_err(failed(&self.unanswered))
    }

    /// Records that the login has failed, and returns the error to report.
    pub(super) fn block(&self, failure: LoginFailure) -> CliError {
        let path = self.path_of(failure);
        match std::fs::rename(&self.unanswered, &path).and_then(|()| self.dir.sync_all()) {
            Ok(()) => self.error_of(failure),
            Err(error) => failed(&path)(error),
        }
    }

    fn path_of(&self, failure: LoginFailure) -> PathBuf {
        self.wrapped.with_added_extension(match failure {
            LoginFailure::PinRefused => "pin-refused",
            LoginFailure::Unexplained => "login-failed",
        })
    }

    fn error_of(&self, failure: LoginFailure) -> CliError {
        let (problem, remedy) = match failure {
            LoginFailure::PinRefused => ("the token has refused the PIN", "correct the PIN file"),
            LoginFailure::Unexplained => (
                "a login has failed, and the PIN may be right or wrong",
                "check the token and the PIN file",
            ),
        };

        CliError::failed(format!(
            "{problem}. To keep the token from locking, no login is attempted until you {remedy} \
             and remove {}",
            self.path_of(failure).display()
        ))
    }
}

fn failed(path: &Path) -> impl Fn(io::Error) -> CliError {
    move |error| {
        CliError::failed(format!("the login can't be recorded in {}: {error}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unanswered_login_is_repeated_only_if_the_token_has_counted_no_failure() {
        let dir = tempfile::tempdir().unwrap();
        let wrapped = dir.path().join("root-key.wrapped");
        let begin = |counts_failures| PinRecord::open(&wrapped)?.begin(counts_failures);

        // Failures of other programs do not prevent a login after an accepted one.
        begin(true).unwrap();
        PinRecord::open(&wrapped).unwrap().accept().unwrap();
        begin(true).unwrap();
        begin(false).unwrap();
        assert!(begin(true).unwrap_err().to_string().contains("root-key.wrapped.login-failed"));
        assert!(begin(false).is_err());
    }
}
