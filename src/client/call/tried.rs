//! What the failed attempts of a call say together: whether to go on, and what to tell whoever called.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::ClientError;

/// Reason of a server that has no root key: somebody has to give it one, and waiting doesn't.
pub(super) const SEALED: &str = "SEALED";

/// Reason of a server that this device has left as many records at as it may for now. Each server counts for itself.
pub(super) const TOO_MANY_RECORDS: &str = "TOO_MANY_RECORDS";

/// Why a server didn't do it.
pub(super) struct Said {
    pub(super) what: String,
    /// How long it wants to be left alone, if it said so.
    pub(super) pause: Option<Duration>,
}

/// What each server said last, by its place in the pool.
pub(super) type Answers = BTreeMap<usize, Said>;

/// What one failed attempt means.
pub(super) enum Failure {
    /// Give up: no other attempt can end otherwise.
    Final(ClientError),
    /// No use to ask this server again, but another one may do it: it is in no cluster (it may wait to be added), or one of the two
    /// doesn't believe the other's certificate (its clock or its own certificate may be wrong), or it is sealed, or takes no
    /// more of this device. Final once it is so with all.
    PassOver(ClientError, Option<Duration>),
    /// Try another server, or again.
    Retry { what: String, outcome_unknown: bool, after: Option<Duration>, line: Line },
}

/// What became of the connection to a server that gave no answer that counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Line {
    /// There was none.
    Away,
    /// It broke off before there was an answer.
    Broken,
    /// It is as good as it was.
    Fine,
}

/// What became of the attempts so far.
pub(super) struct Tried {
    servers: usize,
    passed_over: BTreeSet<usize>,
    /// Servers of which one doesn't believe the other's certificate.
    mistrusted: BTreeSet<usize>,
    /// Servers to which there was no connection the last time.
    away: BTreeSet<usize>,
    /// A server of which nothing is to be had before somebody has done something, and why.
    lasting: Option<(usize, ClientError)>,
    /// Whether one of them may have been carried out.
    pub(super) unknown: bool,
    /// What each server said last.
    pub(super) said: Answers,
}

impl Tried {
    pub(super) fn new(servers: usize) -> Self {
        Self {
            servers,
            passed_over: BTreeSet::new(),
            mistrusted: BTreeSet::new(),
            away: BTreeSet::new(),
            lasting: None,
            unknown: false,
            said: Answers::new(),
        }
    }

    /// Notes how an attempt at a server failed; `is_cut` if our own deadline cut it short. Answers how long that server wants to be left
    /// alone.
    ///
    /// # Errors
    /// What failed, if no other attempt can end otherwise. It says too whether an earlier one may have been carried out.
    pub(super) fn note(
        &mut self,
        index: usize,
        failure: Failure,
        is_cut: bool,
    ) -> Result<Option<Duration>, ClientError> {
        let noted = self.take(index, failure, is_cut);
        noted.map_err(|error| error.after_attempt(self.unknown))
    }

    fn take(
        &mut self,
        index: usize,
        failure: Failure,
        is_cut: bool,
    ) -> Result<Option<Duration>, ClientError> {
        let after = match failure {
            Failure::Final(error) => return Err(error),
            Failure::PassOver(error, after) => {
                self.passed_over.insert(index);
                if is_mistrust(&error) {
                    self.mistrusted.insert(index);
                }
                self.away.remove(&index);
                if self.passed_over.len() == self.servers {
                    return Err(error);
                }
                self.said.insert(index, Said { what: error.to_string(), pause: after });
                if is_lasting(&error) {
                    self.lasting = Some((index, error));
                }
                after
            }
            // In TLS 1.3 a server refuses a certificate when the client has sent its request already, and the connection may end before
            // the client has read why. Who has read it once knows.
            Failure::Retry { line: Line::Broken, after, .. }
                if self.mistrusted.contains(&index) =>
            {
                after
            }
            Failure::Retry { what, outcome_unknown, after, line } => {
                self.passed_over.remove(&index);
                self.mistrusted.remove(&index);
                drop(self.lasting.take_if(|(server, _)| *server == index));
                if line == Line::Away {
                    self.away.insert(index);
                } else {
                    self.away.remove(&index);
                }
                self.unknown |= outcome_unknown;
                // A try that our own deadline cut short says less than what this server answered before.
                if !(outcome_unknown && is_cut && self.said.contains_key(&index)) {
                    self.said.insert(index, Said { what, pause: after });
                }
                after
            }
        };
        // A server that is down is no reason to keep a person waiting who has to unseal the others, or to take another certificate.
        let none_is_left = self.passed_over.len().saturating_add(self.away.len()) == self.servers;
        match self.lasting.take_if(|_| none_is_left && !self.unknown) {
            Some((_, why)) => Err(why),
            None => Ok(after),
        }
    }
}

/// Whether waiting within a call does not help: the server has no root key or no room for this device, or one of the two doesn't believe
/// the other's certificate.
fn is_lasting(error: &ClientError) -> bool {
    [SEALED, TOO_MANY_RECORDS].contains(&error.reason()) || is_mistrust(error)
}

const fn is_mistrust(error: &ClientError) -> bool {
    matches!(error, ClientError::IdentityRefused { .. } | ClientError::ServerNotTrusted { .. })
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;
    use crate::Refusal;

    #[test]
    fn a_refusal_after_a_lost_answer_says_that_the_first_attempt_may_have_been_carried_out() {
        for sent in [true, false] {
            let mut tried = Tried::new(3);
            let line = if sent { Line::Broken } else { Line::Away };
            let what = "connection reset".to_owned();
            let lost = Failure::Retry { what, outcome_unknown: sent, after: None, line };
            tried.note(0, lost, false).unwrap();
            let refusal = Refusal::from_status(&Status::failed_precondition("changed meanwhile"));
            let last = Failure::Final(ClientError::Refused(refusal));
            assert_eq!(tried.note(1, last, false).unwrap_err().outcome_unknown(), sent);
        }
    }
}
