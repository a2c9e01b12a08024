//! The one loop that every call goes through: attempt, fail over, wait, try again, give up.
//!
//! A retry repeats the very same message, request id and all, so the servers recognise it: nothing is done twice. Only
//! failures that say nothing about the request itself are retried; a refusal never is.

mod backoff;
mod tried;

use std::future::Future;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use self::backoff::Backoff;
use self::tried::{Answers, Failure, Line, SEALED, Said, TOO_MANY_RECORDS, Tried};
use super::endpoint::{Endpoint, LocalFailure, local_failure};
use super::error::{ClientError, Refusal};

/// Where an access token stands.
const AUTHORIZATION: &str = "authorization";
/// A server's reason when it takes no more calls for the moment.
const OVERLOADED: &str = "OVERLOADED";
/// Reason of a server that has failed.
const NODE_STOPPED: &str = "NODE_STOPPED";

/// The servers, and which of them answered last.
pub(super) struct Pool {
    endpoints: Vec<Endpoint>,
    /// What goes with every call beside the certificate, if anything.
    bearer: Option<MetadataValue<Ascii>>,
    preferred: Mutex<Preferred>,
}

/// The server that is asked next, and the one connection that there is.
struct Preferred {
    index: usize,
    channel: Option<Channel>,
}

/// How long a call is tried.
#[derive(Clone, Copy)]
pub(super) struct Patience {
    /// Over all servers and attempts.
    pub(super) deadline: Duration,
    /// For one attempt.
    pub(super) attempt: Duration,
}

/// Reason of a server that is in no cluster yet.
const NOT_INITIALISED: &str = "CLUSTER_NOT_INITIALISED";
impl Pool {
    /// A pool that prefers the first endpoint.
    pub(super) const fn new(
        endpoints: Vec<Endpoint>,
        bearer: Option<MetadataValue<Ascii>>,
    ) -> Self {
        let preferred = Mutex::new(Preferred { index: 0, channel: None });
        Self { endpoints, bearer, preferred }
    }

    /// The endpoint that answered last.
    pub(super) fn preferred(&self) -> Option<&Endpoint> {
        self.endpoints.get(self.preferred.lock().index)
    }

    /// The same, with its place in the pool and the connection to it.
    fn connection(&self) -> Option<(usize, &Endpoint, Channel)> {
        let mut preferred = self.preferred.lock();
        let endpoint = self.endpoints.get(preferred.index)?;
        let channel = preferred.channel.get_or_insert_with(|| endpoint.channel()).clone();
        Some((preferred.index, endpoint, channel))
    }

    /// Prefers the next endpoint, unless another call already turned away from `failed`. The connection to that one closes as soon as
    /// no call is left on it: a fleet that goes on from a server to the next must not fill the ports of both.
    fn turn_from(&self, failed: usize) {
        let next = failed.saturating_add(1).checked_rem(self.endpoints.len()).unwrap_or(0);
        let mut preferred = self.preferred.lock();
        if preferred.index == failed && next != failed {
            *preferred = Preferred { index: next, channel: None };
        }
    }

    /// What each server answered last, servers that said the same together.
    fn told(&self, said: &Answers) -> String {
        let mut told: Vec<(&str, Vec<String>)> = Vec::new();
        for (index, Said { what, .. }) in said {
            let address = self.endpoints.get(*index).map(|endpoint| endpoint.address().to_string());
            match told.iter_mut().find(|(before, _)| before == what) {
                Some((_, addresses)) => addresses.extend(address),
                None => told.push((what, address.into_iter().collect())),
            }
        }
        let told = told.iter().map(|(what, who)| format!("{}: {what}", who.join(", ")));
        told.collect::<Vec<_>>().join("; ")
    }

    /// Makes a call until it is answered, refused, or out of time. `attempt` gets a clone of `message` each time. With
    /// `tell_limit` the server learns how long it may take; a stream must not be cut off by that.
    pub(super) async fn call<Q, R, F, Fut>(
        &self,
        patience: Patience,
        message: &Q,
        tell_limit: bool,
        attempt: F,
    ) -> Result<R, ClientError>
    where
        Q: Clone,
        F: Fn(Channel, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let started = Instant::now();
        let end = started.checked_add(patience.deadline).unwrap_or(started);
        let mut attempts: u32 = 0;
        let mut tried = Tried::new(self.endpoints.len());
        let mut backoff = Backoff::new(self.endpoints.len());
        loop {
            let Some((index, endpoint, channel)) = self.connection() else {
                return Err(ClientError::Answer("there is no endpoint to call".to_owned()));
            };
            let limit = patience.attempt.min(end.saturating_duration_since(Instant::now()));
            attempts = attempts.saturating_add(1);
            let mut request = Request::new(message.clone());
            if let Some(bearer) = &self.bearer {
                request.metadata_mut().insert(AUTHORIZATION, bearer.clone());
            }
            if tell_limit {
                request.set_timeout(limit);
            }
            let failure = match once(endpoint, limit, attempt(channel, request)).await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            let after = tried.note(index, failure, limit < patience.attempt)?;
            self.turn_from(index);
            let pause = backoff.next(after);
            let rest = end.saturating_duration_since(Instant::now());
            if pause >= rest {
                let waited = started.elapsed();
                return Err(ClientError::Unreachable {
                    waited,
                    attempts,
                    answers: self.told(&tried.said),
                    outcome_unknown: tried.unknown,
                    retry_after: tried.said.values().filter_map(|said| said.pause).max(),
                });
            }
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
        }
    }
}

async fn once<R>(
    endpoint: &Endpoint,
    limit: Duration,
    attempt: impl Future<Output = Result<Response<R>, Status>>,
) -> Result<R, Failure> {
    match tokio::time::timeout(limit, attempt).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(failure_of(&status, endpoint)),
        Err(_) => {
            let what = format!("no answer within {limit:.1?}");
            Err(Failure::Retry { what, outcome_unknown: true, after: None, line: Line::Fine })
        }
    }
}

fn failure_of(status: &Status, endpoint: &Endpoint) -> Failure {
    let local = local_failure(status);
    if local.is_none() {
        let refusal = Refusal::from_status(status);
        if [NOT_INITIALISED, SEALED, TOO_MANY_RECORDS].contains(&refusal.reason.as_str()) {
            let after = refusal.retry_after;
            return Failure::PassOver(ClientError::Refused(refusal), after);
        }
    }
    match classify(status, endpoint) {
        Ok(
            error @ (ClientError::IdentityRefused { .. } | ClientError::ServerNotTrusted { .. }),
        ) => Failure::PassOver(error, None),
        Ok(error) => Failure::Final(error),
        Err((what, outcome_unknown, after)) => {
            let line = match local {
                Some(LocalFailure::Transport { sent: false, .. }) => Line::Away,
                Some(LocalFailure::Transport { sent: true, .. }) => Line::Broken,
                _ => Line::Fine,
            };
            Failure::Retry { what, outcome_unknown, after, line }
        }
    }
}

/// The error that a status stands for, or why the call should be tried again.
fn classify(
    status: &Status,
    endpoint: &Endpoint,
) -> Result<ClientError, (String, bool, Option<Duration>)> {
    match local_failure(status) {
        Some(LocalFailure::Untrusted(what)) => {
            let endpoint = endpoint.address().to_string();
            Ok(ClientError::ServerNotTrusted { endpoint, what, outcome_unknown: false })
        }
        Some(LocalFailure::IdentityRefused(what)) => {
            let endpoint = endpoint.address().to_string();
            Ok(ClientError::IdentityRefused { endpoint, what, outcome_unknown: false })
        }
        Some(LocalFailure::Transport { what, sent }) => Err((what, sent, None)),
        None => {
            let refusal = Refusal::from_status(status);
            match status.code() {
                Code::Unavailable => {
                    // It may have stopped after the request was done.
                    let has_stopped = refusal.reason == NODE_STOPPED;
                    Err((refusal.to_string(), has_stopped, refusal.retry_after))
                }
                Code::DeadlineExceeded | Code::Cancelled | Code::Aborted => {
                    Err((refusal.to_string(), true, refusal.retry_after))
                }
                // A server that waits to be added says this of itself; the others are in the cluster already.
                Code::FailedPrecondition if refusal.reason == NOT_INITIALISED => {
                    Err((refusal.to_string(), false, refusal.retry_after))
                }
                // A node that serves as much as it may names no fault of the request: another one may be free.
                Code::ResourceExhausted if refusal.reason == OVERLOADED => {
                    Err((refusal.to_string(), false, refusal.retry_after))
                }
                _ => Ok(ClientError::Refused(refusal)),
            }
        }
    }
}

/// The error for a stream that broke, and whether it makes sense to open it again.
pub(super) fn stream_error(status: &Status, endpoint: &Endpoint) -> (ClientError, bool) {
    match classify(status, endpoint) {
        Ok(error) => (error, false),
        Err((what, outcome_unknown, retry_after)) => {
            let answers = format!("{}: {what}", endpoint.address());
            let (waited, attempts) = (Duration::ZERO, 1);
            let error = ClientError::Unreachable {
                waited,
                attempts,
                answers,
                outcome_unknown,
                retry_after,
            };
            (error, true)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use holdfast_proto::v1;
    use holdfast_proto::v1::escrow_service_client::EscrowServiceClient;
    use tokio::net::TcpListener;
    use tonic_types::{ErrorDetails, StatusExt as _};

    use super::*;
    use crate::ErrorKind;

    /// A pool of servers on this machine.
    fn pool(ports: &[u16]) -> Pool {
        let ca = holdfast_core::crypto::testing::TestCa::new("node").authority();
        let tls = holdfast_core::tls::client_config(&ca, None).unwrap();
        let address = |port: &u16| format!("127.0.0.1:{port}").parse().unwrap();
        let endpoints = ports.iter().map(|port| Endpoint::new(address(port), Arc::clone(&tls)));
        Pool::new(endpoints.collect::<Result<_, _>>().unwrap(), None)
    }

    const PATIENCE: Patience =
        Patience { deadline: Duration::from_secs(15), attempt: Duration::from_secs(5) };

    #[tokio::test(start_paused = true)]
    async fn whoever_gives_up_is_told_the_longest_pause_that_servers_asked_for_last() {
        let refusals = [
            (Code::Unavailable, "NO_LEADER", 1),
            (Code::ResourceExhausted, "OVERLOADED", 30),
            (Code::Unavailable, "DRAINING", 2),
        ];
        let tries = AtomicUsize::new(0);
        let attempt = |_, _: Request<()>| {
            let (code, reason, pause) = refusals[tries.fetch_add(1, Ordering::Relaxed) % 3];
            let mut details = ErrorDetails::with_retry_info(Some(Duration::from_secs(pause)));
            details.set_error_info(reason, "holdfast", [] as [(String, String); 0]);
            let status = Status::with_error_details(code, "not now", details);
            std::future::ready(Err::<Response<()>, _>(status))
        };
        let failed = pool(&[1, 2, 3]).call(PATIENCE, &(), true, attempt).await.unwrap_err();
        assert!(matches!(failed, ClientError::Unreachable { .. }), "{failed}");
        assert_eq!(failed.retry_after(), Some(Duration::from_secs(30)));
    }

    #[tokio::test]
    async fn whoever_finds_all_servers_sealed_hears_it_at_once_also_if_one_of_them_is_down() {
        let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().port();
        for first_is_down in [false, true] {
            let tries = AtomicUsize::new(0);
            let attempt = |channel, request| {
                let is_first = tries.fetch_add(1, Ordering::Relaxed) == 0;
                async move {
                    if is_first && first_is_down {
                        return EscrowServiceClient::new(channel).get_escrow_key(request).await;
                    }
                    let mut details = ErrorDetails::with_retry_info(Some(Duration::from_secs(5)));
                    details.set_error_info(SEALED, "holdfast", [] as [(String, String); 0]);
                    Err(Status::with_error_details(Code::Unavailable, "give it shares", details))
                }
            };
            let message = v1::GetEscrowKeyRequest {};
            let failed = pool(&[closed, 2, 3]).call(PATIENCE, &message, true, attempt).await;
            assert_eq!(failed.unwrap_err().reason(), SEALED);
            assert_eq!(tries.load(Ordering::Relaxed), 3, "each is asked once");
        }
    }

    #[tokio::test]
    async fn a_device_that_has_left_too_much_at_one_server_is_served_by_the_next_or_hears_it_at_once()
     {
        for others_have_room in [true, false] {
            let tries = AtomicUsize::new(0);
            let attempt = |_, _: Request<()>| {
                let is_first = tries.fetch_add(1, Ordering::Relaxed) == 0;
                let mut details = ErrorDetails::with_retry_info(Some(Duration::from_secs(432)));
                details.set_error_info(TOO_MANY_RECORDS, "holdfast", [] as [(String, String); 0]);
                let refusal =
                    Status::with_error_details(Code::ResourceExhausted, "enough", details);
                let served = others_have_room && !is_first;
                std::future::ready(if served { Ok(Response::new(())) } else { Err(refusal) })
            };
            let called = pool(&[1, 2, 3]).call(PATIENCE, &(), true, attempt).await;
            if others_have_room {
                called.unwrap();
            } else {
                let error = called.unwrap_err();
                assert_eq!(
                    (error.kind(), error.reason()),
                    (ErrorKind::Exhausted, TOO_MANY_RECORDS)
                );
                assert_eq!(error.retry_after(), Some(Duration::from_secs(432)));
                assert_eq!(tries.load(Ordering::Relaxed), 3, "each is asked once");
            }
        }
    }

    #[tokio::test]
    async fn whose_certificate_is_refused_by_all_that_run_hears_it_at_once() {
        let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().port();
        let tries = AtomicUsize::new(0);
        let attempt = |channel, request| {
            let is_first = tries.fetch_add(1, Ordering::Relaxed) == 0;
            async move {
                if is_first {
                    return EscrowServiceClient::new(channel).get_escrow_key(request).await;
                }
                let alert = std::io::Error::other("received fatal alert: DecryptError");
                Err(Status::from_error(Box::new(alert)))
            }
        };
        let message = v1::GetEscrowKeyRequest {};
        let failed = pool(&[closed, 2, 3]).call(PATIENCE, &message, true, attempt).await;
        let failed = failed.unwrap_err();
        assert!(matches!(failed, ClientError::IdentityRefused { .. }), "{failed}");
        assert_eq!(tries.load(Ordering::Relaxed), 3, "each is asked once");
    }

    #[tokio::test(start_paused = true)]
    async fn whose_certificate_is_refused_hears_it_also_if_most_connections_end_before_they_say_so()
    {
        let tries = AtomicUsize::new(0);
        let attempt = |_, _: Request<()>| {
            let turn = tries.fetch_add(1, Ordering::Relaxed);
            // In each round another one of the three gets its reason through.
            let (round, server) = (turn / 3, turn % 3);
            let said = if round % 3 == server {
                "received fatal alert: CertificateExpired"
            } else {
                "broken pipe"
            };
            let error = Status::from_error(Box::new(std::io::Error::other(said)));
            std::future::ready(Err::<Response<()>, _>(error))
        };
        let failed = pool(&[1, 2, 3]).call(PATIENCE, &(), true, attempt).await.unwrap_err();
        assert_eq!(failed.kind(), ErrorKind::Denied, "{failed}");
        assert_eq!(tries.load(Ordering::Relaxed), 9);
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_that_never_answers_costs_one_attempt_and_the_next_one_is_asked() {
        let (begun, tries) = (Instant::now(), AtomicUsize::new(0));
        let attempt = |_, _: Request<()>| {
            let is_first = tries.fetch_add(1, Ordering::Relaxed) == 0;
            async move {
                if is_first {
                    std::future::pending::<()>().await;
                }
                Ok(Response::new(()))
            }
        };
        let pool = pool(&[1, 2]);
        pool.call(PATIENCE, &(), true, attempt).await.unwrap();
        assert_eq!(begun.elapsed(), PATIENCE.attempt);
        assert_eq!(pool.preferred().unwrap().address().port(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_that_has_stopped_may_have_done_it_before() {
        let attempt = |_, _: Request<()>| {
            let mut details = ErrorDetails::new();
            details.set_error_info(NODE_STOPPED, "holdfast", [] as [(String, String); 0]);
            let status = Status::with_error_details(Code::Unavailable, "it failed", details);
            std::future::ready(Err::<Response<()>, _>(status))
        };
        let failed = pool(&[1]).call(PATIENCE, &(), true, attempt).await.unwrap_err();
        assert!(failed.outcome_unknown(), "{failed}");
    }

    #[tokio::test]
    async fn of_servers_that_accept_and_then_say_nothing_each_is_asked() {
        let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let silent = [bind().await, bind().await];
        let pool = pool(&silent.each_ref().map(|server| server.local_addr().unwrap().port()));
        let patience =
            Patience { deadline: Duration::from_secs(1), attempt: Duration::from_millis(400) };
        let attempt = |channel, request| async move {
            EscrowServiceClient::new(channel).get_escrow_key(request).await
        };
        let message = v1::GetEscrowKeyRequest {};
        let failed = pool.call(patience, &message, true, attempt).await.unwrap_err();
        assert_eq!(failed.kind(), ErrorKind::Unavailable, "{failed}");
        for server in silent {
            let asked = tokio::time::timeout(Duration::from_secs(5), server.accept()).await;
            assert!(asked.is_ok(), "{failed}");
        }
    }
}
