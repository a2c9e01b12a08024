//! Client errors, classified by what the caller has to do about them.
//!
//! A gRPC status is converted into a [`Refusal`] once, here, and no outer layer inspects gRPC
//! codes. Errors never hold key material: servers put none into errors, and the client's own errors
//! name fields, not values.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_core::domain::{FieldError, KeyVersion};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use crate::reason::ErrorReason;

/// Key of the error metadata that accompanies a stale version, as listed in
/// `docs/reference/errors.md`.
const CURRENT_VERSION: &str = "current_version";

holdfast_core::named_enum! {
    /// The category of a client error. Commands map it to their exit code.
    #[derive(PartialOrd, Ord, Hash)]
    pub enum ErrorKind {
        /// No server responded or could serve the request: no quorum, no leader, or a timeout.
        /// Retry later.
        Unavailable = "unavailable",
        /// The requested object does not exist.
        NotFound = "not-found",
        /// The caller is not authorised: it lacks a role grant or a valid certificate.
        Denied = "denied",
        /// The state differs from what the caller expected, for example a stale version or a reused
        /// request id.
        Conflict = "conflict",
        /// A field of the request is malformed.
        Invalid = "invalid",
        /// A quota or the server's capacity is used up.
        Exhausted = "exhausted",
        /// A signature, receipt or digest does not verify. Nothing that came with it can be
        /// trusted.
        Integrity = "integrity",
        /// A local file error or an internal server error.
        Internal = "internal",
    }
}

/// An error response from a server, decoded from its gRPC status and details.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    pub kind: ErrorKind,
    /// The server's machine-readable error reason in UPPER_SNAKE, as listed in
    /// `docs/reference/errors.md`; empty if the server sent none.
    pub reason: String,
    pub message: String,
    /// The request fields that the server rejected as malformed, as pairs of name and description.
    pub fields: Box<[(String, String)]>,
    /// The current version of the volume's key on the servers, sent with a `STALE_VERSION` error;
    /// otherwise `None`.
    pub current_version: Option<KeyVersion>,
    /// The addresses for the set-up file of a pending enrolment token; otherwise empty.
    pub servers: Box<[String]>,
    /// The delay after which a retry may succeed; `None` if the server specified none.
    pub retry_after: Option<Duration>,
    /// Whether an earlier attempt of the call may have been executed. If so, the request may have
    /// taken effect despite this refusal.
    pub outcome_unknown: bool,
}

impl Refusal {
    /// Creates a refusal from a server's gRPC status, including its google.rpc details.
    pub fn from_status(status: &Status) -> Self {
        let details = status.get_error_details();
        let info = details.error_info();
        let current_version =
            info.and_then(|info| info.metadata.get(CURRENT_VERSION)?.parse().ok());
        let servers = info.and_then(|info| info.metadata.get("servers"));
        let fields = match details.bad_request() {
            Some(bad_request) => bad_request
                .field_violations
                .iter()
                .map(|violation| (violation.field.clone(), violation.description.clone()))
                .collect(),
            None => Box::default(),
        };

        Self {
            kind: kind_of(status.code()),
            reason: info.map(|info| info.reason.clone()).unwrap_or_default(),
            message: status.message().to_owned(),
            fields,
            current_version: current_version.map(KeyVersion::new),
            servers: servers.iter().flat_map(|list| list.split(',')).map(str::to_owned).collect(),
            retry_after: details.retry_info().and_then(|retry| retry.retry_delay),
            outcome_unknown: false,
        }
    }

    /// Returns true if the server has given this reason.
    pub fn has_reason(&self, reason: ErrorReason) -> bool {
        self.reason == reason.as_str()
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.message.is_empty() {
            f.write_str(self.kind.as_str())?;
        } else {
            f.write_str(&self.message)?;
        }

        for (field, problem) in &self.fields {
            // With a single bad field, the message usually contains the description already.
            if !self.message.contains(problem.as_str()) {
                write!(f, "; {field}: {problem}")?;
            }
        }

        if self.reason.is_empty() { Ok(()) } else { write!(f, " [{}]", self.reason) }
    }
}

/// Maps a gRPC code to an error category.
const fn kind_of(code: Code) -> ErrorKind {
    match code {
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Aborted => {
            ErrorKind::Unavailable
        }
        Code::NotFound => ErrorKind::NotFound,
        Code::PermissionDenied | Code::Unauthenticated => ErrorKind::Denied,
        Code::AlreadyExists | Code::FailedPrecondition => ErrorKind::Conflict,
        Code::InvalidArgument | Code::OutOfRange => ErrorKind::Invalid,
        Code::ResourceExhausted => ErrorKind::Exhausted,
        Code::DataLoss => ErrorKind::Integrity,
        Code::Ok | Code::Unknown | Code::Unimplemented | Code::Internal => ErrorKind::Internal,
    }
}

/// The error of a client call.
///
/// Every call fails with [`Self::Unreachable`] if no server responds. It fails with
/// [`Self::Refused`] if the caller lacks the required role or scope, a value is invalid, or the
/// request names something that does not exist or is in the wrong state.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// A server returned an error.
    #[error("{0}")]
    Refused(Refusal),
    /// No server completed the request before the deadline.
    #[error(
        "{}: {answers}{}",
        describe_attempts(*waited, *attempts),
        describe_unknown_outcome(*outcome_unknown)
    )]
    Unreachable {
        /// Total time spent on the call before giving up; zero for a broken stream.
        waited: Duration,
        attempts: u32,
        /// Each server's address with its last error.
        answers: String,
        /// Whether a server may have executed the request although no response arrived.
        outcome_unknown: bool,
        /// The longest retry delay requested in the servers' last responses; `None` if none was
        /// requested.
        retry_after: Option<Duration>,
    },
    /// A server refused the client's certificate in the TLS handshake.
    #[error("{endpoint} refused this client's certificate: {problem}")]
    IdentityRefused {
        /// The address of the server that refused the client's certificate.
        endpoint: String,
        /// A description of the TLS alert with which the server refused the client's certificate.
        problem: String,
        /// Whether a server may have executed the request in an earlier attempt.
        outcome_unknown: bool,
    },
    /// A server's certificate doesn't chain to the pinned node CA, or isn't for the address that
    /// was dialled.
    #[error("{endpoint} is not trusted: {problem}")]
    ServerNotTrusted {
        /// The address of the server whose certificate is not trusted.
        endpoint: String,
        /// What is wrong with the server's certificate.
        problem: String,
        /// Whether a server may have executed the request in an earlier attempt.
        outcome_unknown: bool,
    },
    /// The caller is deferring the call, for the given human-readable reason. Nothing was sent.
    #[error("{0}")]
    Deferred(String),
    /// A local file cannot be read or used.
    #[error("{}", describe_file_error(path, problem))]
    File {
        path: PathBuf,
        /// A description of why the local file cannot be read or used.
        problem: String,
    },
    /// The client found a request field malformed. Nothing was sent.
    #[error(transparent)]
    Field(#[from] FieldError),
    /// The recovery key is malformed. Nothing was sent.
    #[error("the recovery key is not well-formed: {0}")]
    Format(#[from] holdfast_core::domain::FormatError),
    /// Encryption on the client failed. Nothing was sent.
    #[error("encryption failed: {0}")]
    Encryption(#[from] holdfast_core::crypto::CryptoError),
    /// The escrow key that a server returned is not the cluster's. Nothing was encrypted to it.
    #[error("the escrow key doesn't verify: {0}")]
    EscrowKey(String),
    /// The escrow receipt fails verification, so it doesn't prove that the key is stored. Don't use
    /// the key for encryption.
    #[error("the receipt doesn't verify: {0}")]
    Receipt(String),
    /// The audit log's hash chain does not verify.
    #[error("the audit log doesn't verify: {0}")]
    AuditChain(String),
    /// A server's response is malformed.
    #[error("the server's answer is not well-formed: {0}")]
    BadResponse(String),
}

/// Formats a file error, adding the path unless the description already contains it.
fn describe_file_error(path: &Path, problem: &str) -> String {
    let path = path.display().to_string();
    if problem.contains(&path) { problem.to_owned() } else { format!("{path}: {problem}") }
}

/// Describes how long a failed call was retried, for its error message. A zero duration means a
/// broken stream, which is not retried.
fn describe_attempts(waited: Duration, attempts: u32) -> String {
    if waited.is_zero() {
        return "the server ended before its answer was complete".to_owned();
    }
    format!("no server completed the request within {waited:.1?} ({attempts} attempts)")
}

const fn describe_unknown_outcome(outcome_unknown: bool) -> &'static str {
    if outcome_unknown { "; it may have been carried out anyway" } else { "" }
}

impl ClientError {
    /// Returns the category of the failure.
    pub const fn kind(&self) -> ErrorKind {
        match self {
            Self::Refused(refusal) => refusal.kind,
            Self::Unreachable { .. } | Self::Deferred(_) => ErrorKind::Unavailable,
            Self::IdentityRefused { .. } => ErrorKind::Denied,
            Self::Field(_) | Self::Format(_) => ErrorKind::Invalid,
            Self::ServerNotTrusted { .. }
            | Self::EscrowKey(_)
            | Self::Receipt(_)
            | Self::AuditChain(_)
            | Self::BadResponse(_) => ErrorKind::Integrity,
            Self::File { .. } | Self::Encryption(_) => ErrorKind::Internal,
        }
    }

    /// Returns whether a server may have executed the request despite the error, in this attempt or
    /// an earlier one.
    pub const fn outcome_unknown(&self) -> bool {
        match self {
            Self::Refused(Refusal { outcome_unknown, .. })
            | Self::Unreachable { outcome_unknown, .. }
            | Self::IdentityRefused { outcome_unknown, .. }
            | Self::ServerNotTrusted { outcome_unknown, .. } => *outcome_unknown,
            _ => false,
        }
    }

    /// Marks the outcome as unknown if `unknown` is set, that is, if an earlier attempt may have
    /// been executed.
    pub(super) fn after_attempt(mut self, unknown: bool) -> Self {
        if unknown && let Some(outcome_unknown) = self.outcome_unknown_mut() {
            *outcome_unknown = true;
        }
        self
    }

    /// Clears the unknown-outcome flag, because a read-only call has no effects.
    pub(super) fn for_read_only_call(mut self) -> Self {
        if let Some(outcome_unknown) = self.outcome_unknown_mut() {
            *outcome_unknown = false;
        }
        self
    }

    const fn outcome_unknown_mut(&mut self) -> Option<&mut bool> {
        match self {
            Self::Refused(Refusal { outcome_unknown, .. })
            | Self::Unreachable { outcome_unknown, .. }
            | Self::IdentityRefused { outcome_unknown, .. }
            | Self::ServerNotTrusted { outcome_unknown, .. } => Some(outcome_unknown),
            _ => None,
        }
    }

    const fn refusal(&self) -> Option<&Refusal> {
        if let Self::Refused(refusal) = self { Some(refusal) } else { None }
    }

    /// Returns the retry delay that the servers requested, if any.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Unreachable { retry_after, .. } => *retry_after,
            other => other.refusal()?.retry_after,
        }
    }

    /// Returns true if a server has refused the call for this reason.
    pub fn has_reason(&self, reason: ErrorReason) -> bool {
        self.refusal().is_some_and(|refusal| refusal.has_reason(reason))
    }

    /// Returns the server's error reason in UPPER_SNAKE; empty unless the error is a server's
    /// refusal.
    pub fn reason(&self) -> &str {
        self.refusal().map_or("", |refusal| &refusal.reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic_types::ErrorDetails;

    #[test]
    fn a_refusal_names_the_reason_and_the_field() {
        let mut details = ErrorDetails::new();
        let current = ("current_version".to_owned(), "7".to_owned());
        details.set_error_info("BAD_FIELD", "holdfast", [current]);
        details.add_bad_request_violation("device_id", "must be a UUID");
        details.set_retry_info(Some(Duration::from_millis(30)));
        let status = Status::with_error_details(Code::InvalidArgument, "bad request", details);

        let refusal = Refusal::from_status(&status);

        assert_eq!(refusal.kind, ErrorKind::Invalid);
        assert_eq!(refusal.to_string(), "bad request; device_id: must be a UUID [BAD_FIELD]");
        assert_eq!(refusal.retry_after, Some(Duration::from_millis(30)));
        assert_eq!(refusal.current_version, Some(KeyVersion::new(7)));
    }
}
