//! Tracks the failed attempts of a call, to decide whether to retry and which error to return.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::ClientError;
use crate::endpoint::ServerCertificate;
use crate::reason::ErrorReason;

/// The last error from one server during a call, with the retry delay that the server requested.
pub(super) struct ServerError {
    pub(super) problem: String,
    /// The retry delay that the server requested, if any.
    pub(super) retry_after: Option<Duration>,
}

/// A server's failure that will not go away while the call is being retried.
struct PersistentError {
    /// The index of the server in the pool.
    index: usize,
    error: ClientError,
}

/// Each server's last failure, by its index in the pool.
pub(super) type LastErrors = BTreeMap<usize, ServerError>;

/// The classification of a call's failed attempt: give up, skip this server, or retry.
pub(super) enum Failure {
    /// A failure that ends the call, because no retry can have a different result.
    Final(ClientError),
    /// Retrying this server is pointless, but another may succeed. The call fails once every server
    /// has been skipped. A server is skipped if:
    ///
    /// - it is not in a cluster (it may be waiting to be added);
    /// - one side does not trust the other's certificate (the server's clock or certificate may be
    ///   wrong);
    /// - it is sealed; or
    /// - this device has used up its quota there.
    SkipServer(ClientError, Option<Duration>),
    /// A transient failure: the call is retried, on another server or on the same one.
    Retry {
        problem: String,
        outcome_unknown: bool,
        after: Option<Duration>,
        connection: ConnectionState,
    },
}

/// The state of the connection after a retryable failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConnectionState {
    /// No connection to the server could be established, so the request was not sent.
    Unreachable,
    /// The connection broke before a response arrived.
    Dropped,
    /// No connection failure was detected: the server returned an error, or the attempt timed out.
    Healthy,
}

/// The accumulated results of a call's failed attempts.
pub(super) struct RetryState {
    servers: usize,
    skipped: BTreeSet<usize>,
    /// Pool indexes of the servers where one side does not trust the other's certificate.
    untrusted: BTreeSet<usize>,
    /// Pool indexes of the servers that were unreachable on their last attempt.
    unreachable: BTreeSet<usize>,
    /// The most recent failure that will not go away during the call (sealed, quota used up, or
    /// untrusted certificate); `None` if there is none.
    persistent_error: Option<PersistentError>,
    /// Whether a server may have executed the request in any of the failed attempts.
    pub(super) outcome_unknown: bool,
    pub(super) last_errors: LastErrors,
    /// The servers at which an attempt has failed. They are identified by certificate, because one
    /// address may lead to several servers.
    pub(super) failed_servers: Vec<ServerCertificate>,
    /// The subset of `failed_servers` whose failure was a [`Failure::SkipServer`].
    pub(super) skipped_servers: Vec<ServerCertificate>,
}

impl RetryState {
    pub(super) fn new(servers: usize) -> Self {
        Self {
            servers,
            skipped: BTreeSet::new(),
            untrusted: BTreeSet::new(),
            unreachable: BTreeSet::new(),
            persistent_error: None,
            outcome_unknown: false,
            last_errors: LastErrors::new(),
            failed_servers: Vec::new(),
            skipped_servers: Vec::new(),
        }
    }

    /// Returns the pool indexes at which the last attempt has ended in a [`Failure::SkipServer`].
    pub(super) fn skipped_indexes(&self) -> Vec<usize> {
        self.skipped.iter().copied().collect()
    }

    /// Records which server has failed. Call this before [`Self::record_failure`]. Returns true if
    /// this is the server's first failure. If no server was reached, returns true if this is the
    /// first failure at the address.
    pub(super) fn record_server(
        &mut self,
        index: usize,
        server: Option<ServerCertificate>,
        failure: &Failure,
    ) -> bool {
        let Some(server) = server else { return !self.last_errors.contains_key(&index) };

        if !self.skipped_servers.contains(&server) {
            // If the address is marked as untrusted, the TLS alert came from a different server
            // behind the same address. That alert does not explain this server's failure.
            self.untrusted.remove(&index);
            if matches!(failure, Failure::SkipServer(..)) {
                self.skipped_servers.push(server.clone());
            }
        }

        let is_first = !self.failed_servers.contains(&server);
        if is_first {
            self.failed_servers.push(server);
        }
        is_first
    }

    /// Records a failed attempt at a server. `hit_deadline` is true if the call's own deadline cut
    /// the attempt short. Returns the retry delay that the server requested.
    ///
    /// # Errors
    /// Returns the failure if no other attempt can have a different result. The error also records
    /// whether an earlier attempt may have been executed.
    pub(super) fn record_failure(
        &mut self,
        index: usize,
        failure: Failure,
        hit_deadline: bool,
    ) -> Result<Option<Duration>, ClientError> {
        self.update(index, failure, hit_deadline)
            .map_err(|error| error.after_attempt(self.outcome_unknown))
    }

    fn update(
        &mut self,
        index: usize,
        failure: Failure,
        hit_deadline: bool,
    ) -> Result<Option<Duration>, ClientError> {
        let retry_after =
            match failure {
                Failure::Final(error) => return Err(error),
                Failure::SkipServer(error, retry_after) => {
                    self.skipped.insert(index);
                    if is_trust_failure(&error) {
                        self.untrusted.insert(index);
                    }
                    self.unreachable.remove(&index);

                    self.last_errors
                        .insert(index, ServerError { problem: error.to_string(), retry_after });

                    if self.skipped.len() == self.servers {
                        return Err(error);
                    }
                    if is_persistent(&error) {
                        self.persistent_error = Some(PersistentError { index, error });
                    }
                    retry_after
                }
                // In TLS 1.3 the server rejects a certificate after the client has already sent its
                // request, and the connection may close before the client reads the alert. So if
                // this server has sent an alert before, treat a dropped connection as the same
                // rejection, and leave the recorded state unchanged.
                Failure::Retry {
                    connection: ConnectionState::Dropped, after: retry_after, ..
                } if self.untrusted.contains(&index) => retry_after,
                Failure::Retry { problem, outcome_unknown, after: retry_after, connection } => {
                    self.skipped.remove(&index);
                    self.untrusted.remove(&index);
                    if self
                        .persistent_error
                        .as_ref()
                        .is_some_and(|persistent| persistent.index == index)
                    {
                        self.persistent_error = None;
                    }

                    if connection == ConnectionState::Unreachable {
                        self.unreachable.insert(index);
                    } else {
                        self.unreachable.remove(&index);
                    }

                    self.outcome_unknown |= outcome_unknown;
                    // If the call's own deadline cut the attempt short, keep this server's previous
                    // error, which is more informative than the timeout.
                    if !(hit_deadline && self.last_errors.contains_key(&index)) {
                        self.last_errors.insert(index, ServerError { problem, retry_after });
                    }
                    retry_after
                }
            };

        // If every server was skipped or is unreachable, return the persistent error now. The user
        // has to act, for example by unsealing the servers or using another certificate, and should
        // not wait until the deadline because one server is down.
        let none_is_left =
            self.skipped.len().saturating_add(self.unreachable.len()) == self.servers;
        if none_is_left
            && !self.outcome_unknown
            && let Some(persistent) = self.persistent_error.take()
        {
            return Err(persistent.error);
        }
        Ok(retry_after)
    }
}

/// Returns true if waiting within a call cannot help: the server is sealed, this device has used up
/// its quota, or one side does not trust the other's certificate.
fn is_persistent(error: &ClientError) -> bool {
    ErrorReason::is_among(error.reason(), &[ErrorReason::Sealed, ErrorReason::TooManyRecords])
        || is_trust_failure(error)
}

const fn is_trust_failure(error: &ClientError) -> bool {
    matches!(error, ClientError::IdentityRefused { .. } | ClientError::ServerNotTrusted { .. })
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;
    use crate::Refusal;

    #[test]
    fn refusal_after_a_lost_response_reports_an_unknown_outcome() {
        for sent in [true, false] {
            let mut retry_state = RetryState::new(3);
            let connection =
                if sent { ConnectionState::Dropped } else { ConnectionState::Unreachable };
            let problem = "connection reset".to_owned();
            let lost = Failure::Retry { problem, outcome_unknown: sent, after: None, connection };
            retry_state.record_failure(0, lost, false).unwrap();

            let refusal = Refusal::from_status(&Status::failed_precondition("changed meanwhile"));
            let last = Failure::Final(ClientError::Refused(refusal));
            assert_eq!(
                retry_state.record_failure(1, last, false).unwrap_err().outcome_unknown(),
                sent
            );
        }
    }
}
