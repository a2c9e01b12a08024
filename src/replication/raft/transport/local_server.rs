//! The client with which commands call the server on their own host. It uses the peer port and the
//! server's certificate, so it works without a quorum.

use std::sync::Arc;
use std::time::Duration;

use holdfast_core::clock::SharedClock;
use holdfast_core::fs::StdFs;
use holdfast_core::runtime::random_u64;
use holdfast_proto::peer::v1 as pb;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Response, Status};

use super::dial::TlsDial;
use super::peers::{ConnectionClass, PeerClient, Peers};
use crate::raft::api::{Identity, Member, NodeOptions, RaftError};
use crate::raft::start::StartError;
use crate::storage::layout::{DataDir, ExpectedIdentity};

/// Time after which a failed call is no longer repeated.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a call with all its attempts.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum delay between two attempts, in milliseconds. Two servers that try to freeze at the same
/// time refuse each other. A random delay that can exceed a round trip between sites keeps their
/// retries from colliding again.
const MAX_RETRY_DELAY_MS: u64 = 1500;

/// A connection to the server on this host.
pub struct LocalServer(PeerClient);

impl LocalServer {
    /// Prepares calls to the server with these options, whose peer port is at `address`.
    ///
    /// # Errors
    /// Fails if the server's data directory or certificates cannot be read.
    pub fn new(
        options: &NodeOptions,
        address: String,
        clock: SharedClock,
    ) -> Result<Self, LocalServerError> {
        let &NodeOptions { cluster, id, .. } = options;
        let expected = ExpectedIdentity { cluster, node: id };
        let incarnation = DataDir::identity_of(&StdFs.into(), &options.data_dir, expected)
            .map_err(StartError::from)?
            .incarnation;
        let identity = Identity { cluster, id, incarnation };

        let dial = TlsDial::new(identity, &options.tls).map_err(StartError::from)?;
        let member =
            Member { id, peer_address: address, client_address: String::new(), incarnation };
        // Use a bulk connection, because it is the only class that stays open when a busy host
        // pauses.
        let client =
            Peers::new(identity, Arc::new(dial), clock).client(&member, ConnectionClass::Bulk)?;
        Ok(Self(client))
    }

    /// Freezes the server for up to `at_most`, or thaws it if `at_most` is `None`. Returns whether
    /// its files were frozen before the call. A refusal is retried too, because it ends when
    /// another server thaws.
    pub async fn freeze(&self, at_most: Option<Duration>) -> Result<bool, LocalServerError> {
        let request = pb::FreezeRequest { at_most_ms: encode_duration(at_most) };
        let send_freeze = || async move { self.0.clone().freeze(request).await };
        let response = retry(send_freeze, |code| code != Code::PermissionDenied).await?;
        Ok(response.was_frozen)
    }

    /// Compares the voters' logs, and continues from the newest one if `confirmed`.
    pub async fn resume(&self, confirmed: bool) -> Result<pb::ResumeResponse, LocalServerError> {
        let send_resume =
            || async move { self.0.clone().resume(pb::ResumeRequest { confirmed }).await };
        retry(send_resume, |code| code == Code::Unavailable).await
    }
}

async fn retry<T, F: Future<Output = Result<Response<T>, Status>>>(
    call: impl Fn() -> F,
    is_transient: fn(Code) -> bool,
) -> Result<T, LocalServerError> {
    let started = Instant::now();
    let attempts = async {
        loop {
            match call().await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) if is_transient(status.code()) && started.elapsed() < RETRY_TIMEOUT => {
                    sleep(Duration::from_millis(random_u64() % MAX_RETRY_DELAY_MS)).await;
                }
                Err(status) => return Err(LocalServerError::Refused(status.message().to_owned())),
            }
        }
    };

    timeout(CALL_TIMEOUT, attempts).await.unwrap_or(Err(LocalServerError::TimedOut))
}

/// Returns the `at_most_ms` field of a freeze request. 0 means thaw (`None`), so a duration is
/// encoded as at least 1 ms.
fn encode_duration(at_most: Option<Duration>) -> u64 {
    at_most.map_or(0, |at_most| u64::try_from(at_most.as_millis()).unwrap_or(u64::MAX).max(1))
}

/// The reason why a call to this host's server failed.
#[derive(Debug, thiserror::Error)]
pub enum LocalServerError {
    /// The server's data directory or certificates cannot be read.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The call to the server could not be made.
    #[error(transparent)]
    Call(#[from] RaftError),
    /// The server refused the request or the connection.
    #[error("{0}")]
    Refused(String),
    /// The server did not respond.
    #[error("the server did not answer within {} seconds", CALL_TIMEOUT.as_secs())]
    TimedOut,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_call_is_repeated_for_30_seconds_and_ends_after_60() {
        for (busy_for, succeeds) in [(29, true), (32, false)] {
            let begun = Instant::now();
            let call = || async move {
                let is_busy = begun.elapsed().as_secs() < busy_for;
                if is_busy { Err(Status::unavailable("busy")) } else { Ok(Response::new(())) }
            };
            assert_eq!(retry(call, |_| true).await.is_ok(), succeeds);
        }

        let begun = Instant::now();
        let hung = retry::<(), _>(std::future::pending, |_| true).await;
        assert!(matches!(hung, Err(LocalServerError::TimedOut)));
        assert_eq!(begun.elapsed().as_secs(), 60);
    }

    #[test]
    fn only_a_thaw_is_encoded_as_zero() {
        assert_eq!(encode_duration(None), 0);
        assert_eq!(encode_duration(Some(Duration::ZERO)), 1);
        assert_eq!(encode_duration(Some(Duration::from_micros(999))), 1);
        assert_eq!(encode_duration(Some(Duration::from_secs(60))), 60_000);
        assert_eq!(encode_duration(Some(Duration::MAX)), u64::MAX);
    }
}
