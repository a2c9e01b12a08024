//! Runs operations and records their invocation and completion in the history.

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use holdfast_client::{ClientError, Refusal, with_causes};

use super::connection::locked;
use crate::check::page_name;
use crate::history::{Audit, Call, Event, Finding, Invoke, OpId, Outcome, Reply, Return};
use crate::recorder::Recorder;

/// Refusals that are final, because they follow from the content of the log or from the request
/// itself. After one of them, neither this attempt nor an earlier one can take effect. Any other
/// error may reflect only one server's state, so the outcome of the call is unknown.
const FINAL_REFUSALS: [&str; 15] = [
    "FOREIGN_DEVICE",
    "FOREIGN_VOLUME",
    "INVALID_FIELD",
    "NOT_AN_AGENT",
    "NOT_AN_OPERATOR",
    "QUOTA_EXCEEDED",
    "REPEAT_TOO_LATE",
    "REQUEST_ID_REUSED",
    "STALE_VERSION",
    "TOO_MANY_USERS",
    "TOO_MANY_VOLUMES",
    "UNKNOWN_DEVICE",
    "UNKNOWN_KEY",
    "UNKNOWN_VOLUME",
    "USER_REQUIRED",
];

/// Refusals that depend on the state of a device. That state can change back, so a repeated request
/// could succeed. However, only the life-cycle and network-unlock clients get these refusals, and
/// they never repeat a request. A refusal is therefore final, unless an earlier attempt within the
/// same call may have been executed.
const STATE_REFUSALS: [&str; 15] = [
    "ALREADY_LOST",
    "ALREADY_MERGED",
    "ALREADY_ON_HOLD",
    "ALREADY_RETIRED",
    "APPROVAL_REQUIRED",
    "DELETION_HELD",
    "DELETION_MERGED",
    "DELETION_NOT_RETIRED",
    "DELETION_SCHEDULED",
    "DEVICE_RESTRICTED",
    "NOT_LOST",
    "NOT_MERGED",
    "NOT_ON_HOLD",
    "NO_DELETION",
    UNLOCK_REFUSED,
];

/// The reason recorded for a refused request for network unlock, which has only an HTTP status.
pub(super) const UNLOCK_REFUSED: &str = "UNLOCK_REFUSED";

/// The reason of a refusal that must never occur, whatever fault is active.
const BUG: &str = "BUG";

/// Assigns operation IDs and records operations.
#[derive(Debug)]
pub(super) struct Caller {
    recorder: Arc<Recorder>,
    next: AtomicU64,
    /// Names of the audit pages that are already recorded.
    pages: Mutex<BTreeSet<String>>,
}

/// The calling client, and the node that it is pinned to.
#[derive(Debug, Clone, Copy)]
pub(super) struct CallRoute {
    pub(super) client: u64,
    pub(super) node: Option<u64>,
}

impl Caller {
    pub(super) const fn new(recorder: Arc<Recorder>) -> Self {
        Self { recorder, next: AtomicU64::new(1), pages: Mutex::new(BTreeSet::new()) }
    }

    pub(super) fn recorder(&self) -> &Recorder {
        &self.recorder
    }

    /// Records an audit page unless it is already recorded, and returns its name.
    pub(super) fn record_page(&self, records: Vec<Audit>) -> String {
        let page = page_name(&records);
        let is_new = locked(&self.pages).insert(page.clone());
        if is_new {
            self.recorder.record(&Event::AuditPage { page: page.clone(), records });
        }
        page
    }

    /// Runs an operation. `answer` is not polled before the invocation is recorded.
    pub(super) async fn call(
        &self,
        route: CallRoute,
        call: Call,
        answer: impl Future<Output = Result<Reply, ClientError>>,
    ) -> Outcome {
        let browser = false;
        self.run_and_record(route, browser, call, answer).await
    }

    /// Makes a call like [`Self::call`], and marks it as a browser's.
    pub(super) async fn call_as_browser(
        &self,
        client: u64,
        call: Call,
        answer: impl Future<Output = Result<Reply, ClientError>>,
    ) -> Outcome {
        let browser = true;
        self.run_and_record(CallRoute { client, node: None }, browser, call, answer).await
    }

    async fn run_and_record(
        &self,
        route: CallRoute,
        browser: bool,
        call: Call,
        answer: impl Future<Output = Result<Reply, ClientError>>,
    ) -> Outcome {
        let op: OpId = self.next.fetch_add(1, Ordering::Relaxed);
        let at = self.recorder.now();
        let CallRoute { client, node } = route;
        self.recorder.record(&Event::Invoke(Invoke { at, op, client, node, browser, call }));

        let outcome = match answer.await {
            Ok(reply) => Outcome::Ok { reply },
            Err(error) => {
                if let Some(checker) = anomaly_checker(&error) {
                    self.recorder.record(&Event::Finding(Finding {
                        at: self.recorder.now(),
                        checker: checker.to_owned(),
                        bad: true,
                        what: format!("call {op}: {}", with_causes(&error)),
                    }));
                }
                outcome_of(&error)
            }
        };

        let completion = Return { at: self.recorder.now(), op, outcome: outcome.clone() };
        self.recorder.record(&Event::Return(completion));
        outcome
    }
}

fn is_final(refusal: &Refusal) -> bool {
    let reason = refusal.reason.as_str();
    FINAL_REFUSALS.contains(&reason)
        || (STATE_REFUSALS.contains(&reason) && !refusal.outcome_unknown)
}

fn outcome_of(error: &ClientError) -> Outcome {
    let message = with_causes(error);
    match error {
        ClientError::Refused(refusal) if is_final(refusal) => {
            Outcome::Refused { reason: refusal.reason.clone(), message }
        }
        ClientError::Unreachable { outcome_unknown: false, .. } => {
            Outcome::Unknown { message, reported_not_done: true }
        }
        _ => Outcome::Unknown { message, reported_not_done: false },
    }
}

/// If the error is an anomaly that no fault can justify, returns the checker name under which it is
/// recorded as a finding.
fn anomaly_checker(error: &ClientError) -> Option<&'static str> {
    match error {
        ClientError::Receipt(_) | ClientError::EscrowKey(_) => Some("receipt"),
        ClientError::AuditChain(_) => Some("chain"),
        ClientError::BadResponse(_) => Some("answer"),
        ClientError::Refused(refusal) if refusal.reason == BUG => Some("bug"),
        ClientError::Refused(_)
        | ClientError::Unreachable { .. }
        | ClientError::IdentityRefused { .. }
        | ClientError::ServerNotTrusted { .. }
        | ClientError::Deferred(_)
        | ClientError::File { .. }
        | ClientError::Field(_)
        | ClientError::Format(_)
        | ClientError::Encryption(_) => None,
    }
}

/// Returns true if the outcome is known.
pub(super) const fn is_definite(outcome: &Outcome) -> bool {
    !matches!(outcome, Outcome::Unknown { .. })
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_client::ErrorKind;
    use std::time::Duration;

    fn refused(reason: &str) -> Outcome {
        outcome_of(&ClientError::Refused(Refusal {
            kind: ErrorKind::Conflict,
            reason: reason.to_owned(),
            message: String::new(),
            fields: Box::default(),
            current_version: None,
            servers: Box::default(),
            retry_after: None,
            outcome_unknown: false,
        }))
    }

    #[test]
    fn only_final_refusals_are_recorded_as_refused() {
        for reason in FINAL_REFUSALS.into_iter().chain(STATE_REFUSALS) {
            assert!(matches!(refused(reason), Outcome::Refused { .. }), "{reason}");
        }
        let others = [
            "OUTCOME_UNKNOWN",
            "NODE_STOPPED",
            "LOCAL_FAULT",
            "INTEGRITY_CHECK_FAILED",
            "BUG",
            "CERTIFICATE_INVALID",
            "ROLE_MISSING",
            "NOT_GRANTED",
            "OVERLOADED",
            "UNREADABLE",
            "",
        ];
        for reason in others {
            assert!(matches!(refused(reason), Outcome::Unknown { .. }), "{reason}");
        }
    }

    #[test]
    fn unanswered_call_is_unknown_whatever_the_client_reports() {
        for outcome_unknown in [false, true] {
            let error = ClientError::Unreachable {
                waited: Duration::ZERO,
                attempts: 1,
                answers: String::new(),
                outcome_unknown,
                retry_after: None,
            };

            let Outcome::Unknown { reported_not_done, .. } = outcome_of(&error) else { panic!() };
            assert_eq!(reported_not_done, !outcome_unknown);
        }
    }
}
