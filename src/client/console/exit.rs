//! Exit codes, and the one-line error message that describes a failure and what to do about it.

use std::fmt;

use holdfast_core::domain::FieldError;

use crate::reason::ErrorReason;
use crate::{ClientError, ErrorKind};

holdfast_core::listed_enum! {
    /// The process exit codes of the command-line programs. Scripts rely on them; they never
    /// change.
    #[repr(u8)]
    pub enum Exit {
        /// The command succeeded.
        Ok = 0,
        /// The command failed for a reason that has no more specific exit code.
        Failed = 1,
        /// The command line or one of its values is invalid.
        Usage = 2,
        /// No server responded, there is no quorum or no leader, or a quota is used up. Retry
        /// later.
        Unavailable = 3,
        /// The requested object does not exist.
        NotFound = 4,
        /// The caller is not authorised.
        Denied = 5,
        /// The request conflicts with the cluster's current state, for example because of a stale
        /// version.
        Conflict = 6,
        /// The command succeeded only in part, or found something that needs attention: for
        /// example, a member is unreachable or sealed, or an audit export is valid but may be
        /// incomplete.
        Partial = 7,
        /// The change is not in force yet: it waits for a second administrator or for its delay.
        Pending = 8,
    }
}

impl Exit {
    /// Converts a numeric exit code reported by another process. An unknown number maps to
    /// `Failed`.
    pub fn from_code(number: u8) -> Self {
        Self::ALL.into_iter().find(|exit| *exit as u8 == number).unwrap_or(Self::Failed)
    }

    /// Returns the exit code's name, used as the error's `kind` in JSON output.
    const fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Failed => "failed",
            Self::Usage => "usage",
            Self::Unavailable => "unavailable",
            Self::NotFound => "not-found",
            Self::Denied => "denied",
            Self::Conflict => "conflict",
            Self::Partial => "partial",
            Self::Pending => "pending",
        }
    }
}

impl From<Exit> for u8 {
    fn from(exit: Exit) -> Self {
        exit as Self
    }
}

/// The error of a failed command: its exit code, message and machine-readable reason.
#[derive(Debug, Clone)]
pub struct CliError {
    exit: Exit,
    message: String,
    /// Machine-readable error reason: the server's, such as `UNKNOWN_KEY`, or the command's own.
    /// May be empty.
    reason: String,
}

impl CliError {
    /// Creates an error with the given exit code.
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit, message: message.into(), reason: String::new() }
    }

    /// Creates an error with the generic failure exit code.
    pub fn failed(message: impl Into<String>) -> Self {
        Self::new(Exit::Failed, message)
    }

    /// Creates an error for an invalid value on the command line.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Formats the error as one line of JSON.
    pub(crate) fn to_json(&self) -> String {
        let error = serde_json::json!({
            "exit_code": self.exit as u8,
            "kind": self.exit.as_str(),
            "message": self.message,
            "reason": self.reason,
        });
        serde_json::json!({ "error": error }).to_string()
    }

    /// Sets the error's machine-readable reason, in UPPER_SNAKE.
    #[must_use]
    pub fn with_reason(mut self, reason: &str) -> Self {
        reason.clone_into(&mut self.reason);
        self
    }

    /// Prefixes the error message with its subject, as `subject: message`.
    #[must_use]
    pub fn about(mut self, subject: &str) -> Self {
        self.message = format!("{subject}: {}", self.message);
        self
    }

    /// Appends advice on what to do to the error message.
    pub fn add_advice(&mut self, advice: String) {
        self.message = format!("{}; {advice}", self.message);
    }

    /// Returns true if a server has refused the call for this reason.
    pub fn has_reason(&self, reason: ErrorReason) -> bool {
        self.reason == reason.as_str()
    }

    /// Returns the error's machine-readable reason, which may be empty.
    pub fn reason(&self) -> &str {
        &self.reason
    }

    /// Returns the process exit code for this error.
    pub const fn exit(&self) -> Exit {
        self.exit
    }
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for CliError {}

impl From<FieldError> for CliError {
    fn from(error: FieldError) -> Self {
        Self::usage(error.to_string())
    }
}

impl From<ClientError> for CliError {
    fn from(error: ClientError) -> Self {
        let exit = if matches!(error, ClientError::File { .. }) {
            // The file was named on the command line or in an environment variable.
            Exit::Usage
        } else if error.is_pending() {
            Exit::Pending
        } else {
            exit_of(error.kind())
        };

        let message = match find_advice(&error) {
            Some(advice) => format!("{error}; {advice}"),
            None => error.to_string(),
        };
        Self { exit, message, reason: error.reason().to_owned() }
    }
}

/// Maps an error category to its exit code.
pub const fn exit_of(kind: ErrorKind) -> Exit {
    match kind {
        ErrorKind::Unavailable | ErrorKind::Exhausted => Exit::Unavailable,
        ErrorKind::NotFound => Exit::NotFound,
        ErrorKind::Denied => Exit::Denied,
        ErrorKind::Conflict => Exit::Conflict,
        ErrorKind::Invalid => Exit::Usage,
        ErrorKind::Integrity | ErrorKind::Internal => Exit::Failed,
    }
}

/// Returns advice on how to resolve a client error; `None` if there is none or the message already
/// includes it.
fn find_advice(error: &ClientError) -> Option<&'static str> {
    match error {
        ClientError::Unreachable { outcome_unknown: false, .. } => Some(
            "check the addresses (--addr, HOLDFAST_ADDR or the connection file), the name \
             servers, the network, and that a majority of the servers is running; see \
             \"Troubleshoot names and connections\" in the manual",
        ),
        ClientError::Unreachable { outcome_unknown: true, .. } => Some(
            "find out whether it took effect before you repeat it; check the addresses (--addr, \
             HOLDFAST_ADDR or the connection file), the name servers, the network, and that a \
             majority of the servers is running; see \"Troubleshoot names and connections\" in \
             the manual",
        ),
        ClientError::IdentityRefused { .. } => Some(
            "use a certificate that `holdfast user create` or `holdfast cert issue` issued for \
             this cluster and that has not expired",
        ),
        ClientError::Receipt(_) => Some("don't use the key for encryption; escrow it again"),
        ClientError::Refused(refusal) => match refusal.kind {
            ErrorKind::Denied
                if ErrorReason::is_among(
                    &refusal.reason,
                    &[ErrorReason::RoleMissing, ErrorReason::NotGranted],
                ) =>
            {
                Some("an administrator grants roles with `holdfast user grant NAME ROLE`")
            }
            ErrorKind::Denied if refusal.has_reason(ErrorReason::OutsideGroups) => Some(
                "check the digits; an administrator grants the role again, listing all of its \
                 groups (`holdfast user grant NAME ROLE --group GROUP...`), or puts the device \
                 into a group with `holdfast device group add`",
            ),
            ErrorKind::Invalid if refusal.has_reason(ErrorReason::UnknownGroup) => Some(
                "`holdfast device group list` lists the groups, and `holdfast device group create \
                 NAME` creates one",
            ),
            ErrorKind::Invalid
                if refusal.fields.iter().any(|(field, _)| field == "reason.code") =>
            {
                Some("`holdfast key reasons` lists the codes")
            }
            ErrorKind::Conflict if refusal.has_reason(ErrorReason::ClusterNotInitialised) => {
                Some("initialise the cluster with `holdfast cluster init`")
            }
            ErrorKind::Unavailable if refusal.has_reason(ErrorReason::Sealed) => {
                Some("`holdfast root-key status` shows what each server needs")
            }
            ErrorKind::Exhausted if refusal.retry_after.is_some() => Some("try again later"),
            ErrorKind::Exhausted
            | ErrorKind::Denied
            | ErrorKind::Unavailable
            | ErrorKind::NotFound
            | ErrorKind::Conflict
            | ErrorKind::Invalid
            | ErrorKind::Integrity
            | ErrorKind::Internal => None,
        },
        ClientError::ServerNotTrusted { .. }
        | ClientError::Deferred(_)
        | ClientError::File { .. }
        | ClientError::Field(_)
        | ClientError::Format(_)
        | ClientError::Encryption(_)
        | ClientError::EscrowKey(_)
        | ClientError::AuditChain(_)
        | ClientError::BadResponse(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_failure_has_its_documented_exit_code() {
        let codes = [
            (ErrorKind::Unavailable, 3),
            (ErrorKind::Exhausted, 3),
            (ErrorKind::NotFound, 4),
            (ErrorKind::Denied, 5),
            (ErrorKind::Conflict, 6),
            (ErrorKind::Invalid, 2),
            (ErrorKind::Integrity, 1),
            (ErrorKind::Internal, 1),
        ];

        for (kind, code) in codes {
            assert_eq!(exit_of(kind) as u8, code, "{}", kind.as_str());
        }
        assert_eq!(Exit::Partial as u8, 7);
        assert_eq!(Exit::Pending as u8, 8);
    }
}
