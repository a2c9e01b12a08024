//! The portal as a program uses it: the same disclosures, asked for over HTTP.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use holdfast_auth::fetch::{FetchError, Fetcher};
use holdfast_client::{ClientError, ErrorKind, IdentityFiles, Refusal, with_causes};
use holdfast_core::crypto::Authority;
use holdfast_core::tls::{Connector, Identity, TlsError, collector_config};
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{Request, StatusCode};
use serde::Deserialize;

use super::door::DEADLINE_ALL;
use super::help_desk::Ask;
use crate::history::{Position, Reply};

/// How long one server is asked.
const TIMEOUT: Duration = Duration::from_millis(2500);
/// How long a TLS handshake may take, as in the configurations of `deploy/proxy`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between the attempts of the portal's retry page.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Longest answer, in bytes.
const ANSWER_BYTES: usize = 64 * 1024;
const JSON: &str = "application/json";

/// For each server's client address that of its portal.
pub type Portals = BTreeMap<String, String>;

/// A server's portal, with an operator's certificate.
pub(super) struct Portal {
    fetcher: Fetcher,
    address: String,
}

#[derive(Deserialize)]
struct Disclosed {
    recovery_key: String,
    key: Key,
    audit_sequence: u64,
    position: Position,
    repeated: bool,
}

#[derive(Deserialize)]
struct Key {
    version: u32,
}

#[derive(Deserialize)]
struct Refused {
    error: Why,
}

#[derive(Deserialize)]
struct Why {
    reason: String,
    message: String,
}

impl Portal {
    pub(super) fn new(
        ca: &std::path::Path,
        files: &IdentityFiles,
        address: String,
    ) -> Result<Self, TlsError> {
        let authority = Authority::from_pem_file("node", ca)?;
        let config = collector_config(&authority, &Identity::load(&files.cert, &files.key)?)?;
        Ok(Self {
            fetcher: Fetcher::over(Connector::new(config, CONNECT_TIMEOUT), TIMEOUT),
            address,
        })
    }

    /// Asks for the newest key of an id.
    pub(super) async fn disclose(&self, ask: Ask) -> Result<Reply, ClientError> {
        let url = format!("https://{}/keys/{}/disclose", self.address, ask.protector);
        let asked = serde_json::json!({
            "request_id": ask.request.to_string(),
            "reason": "LOST_PIN",
            "user": "CHAOS\\alice",
            "ticket": "INC-1",
        });
        let request = Request::post("/").header(ACCEPT, JSON).header(CONTENT_TYPE, JSON);
        let body = Bytes::from(asked.to_string());
        let answer = self.fetcher.ask(&url, request, body, ANSWER_BYTES).await;
        let (status, answer) = answer.map_err(|error| self.unreachable(&error))?;
        if !status.is_success() {
            let Refused { error: Why { reason, message } } = read(&answer)?;
            let kind = match status {
                StatusCode::SERVICE_UNAVAILABLE => ErrorKind::Unavailable,
                _ => ErrorKind::Conflict,
            };
            return Err(ClientError::Refused(Refusal {
                kind,
                reason,
                message,
                fields: Box::default(),
                current_version: None,
                retry_after: None,
                outcome_unknown: true,
            }));
        }
        let Disclosed { recovery_key, key, audit_sequence, position, repeated } = read(&answer)?;
        let (key, version) = (recovery_key, key.version);
        Ok(Reply::Disclose { key, version, audit: audit_sequence, position, repeated })
    }

    /// Asks the server to refuse connections if it is unhealthy, as the retry page does.
    async fn request_failover(&self) -> Result<(), FetchError> {
        let url = format!("https://{}/failover", self.address);
        let request = Request::post("/").header(CONTENT_TYPE, JSON);
        self.fetcher.ask(&url, request, Bytes::from_static(b"{}"), ANSWER_BYTES).await.map(drop)
    }

    fn unreachable(&self, error: &FetchError) -> ClientError {
        ClientError::Unreachable {
            waited: TIMEOUT,
            attempts: 1,
            answers: format!("{}: {}", self.address, with_causes(error)),
            outcome_unknown: !matches!(error, FetchError::Connect(_)),
            retry_after: None,
        }
    }
}

/// Discloses a key as a browser does: at the first address that accepts a connection, also after a
/// 503. A server that does not answer at all is skipped, as a proxy would skip it.
pub(super) async fn disclose_with_failover(
    portals: &[Portal],
    ask: Ask,
) -> Result<Reply, ClientError> {
    let (mut attempts, mut last) = (0, String::new());
    let trying = async {
        loop {
            for portal in portals {
                attempts += 1;
                match portal.disclose(ask).await {
                    Err(error @ ClientError::Unreachable { .. }) => last = with_causes(&error),
                    Err(ClientError::Refused(refusal))
                        if refusal.kind == ErrorKind::Unavailable =>
                    {
                        last = match portal.request_failover().await {
                            Ok(()) => refusal.message,
                            Err(error) => with_causes(&error),
                        };
                        break;
                    }
                    answer => return answer,
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };
    let answer = tokio::time::timeout(DEADLINE_ALL, trying).await;
    answer.unwrap_or(Err(ClientError::Unreachable {
        waited: DEADLINE_ALL,
        attempts,
        answers: last,
        outcome_unknown: true,
        retry_after: None,
    }))
}

fn read<'a, T: Deserialize<'a>>(answer: &'a [u8]) -> Result<T, ClientError> {
    serde_json::from_slice(answer).map_err(|error| ClientError::Answer(error.to_string()))
}
