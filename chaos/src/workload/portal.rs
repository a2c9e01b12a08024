//! A programmatic client of the portal, which requests the same disclosures over HTTP.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use holdfast_auth::fetch::{FetchError, FetchOptions, Fetcher};
use holdfast_client::{ClientError, ErrorKind, IdentityFiles, Refusal, with_causes};
use holdfast_core::crypto::Authority;
use holdfast_core::tls::{Identity, TlsError, syslog_client_config};
use http::header::CONTENT_TYPE;
use http::{Request, StatusCode};
use serde::Deserialize;

use super::connection::FAILOVER_CALL_TIMEOUT;
use super::request::DiscloseRequest;
use crate::history::{Position, Reply};

/// Timeout of a request to one server.
const TIMEOUT: Duration = Duration::from_millis(2500);
/// How long a TLS handshake may take, as in the configurations of `deploy/proxy`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between the attempts of the portal's retry page.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum size of a response, in bytes.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;
const JSON: &str = "application/json";

/// The portal address for each server's client address.
pub type Portals = BTreeMap<String, String>;

/// A client of one server's portal, with an operator's certificate.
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
struct Problem {
    reason: String,
    detail: String,
}

impl Portal {
    pub(super) fn new(
        ca: &std::path::Path,
        files: &IdentityFiles,
        address: String,
    ) -> Result<Self, TlsError> {
        let authority = Authority::from_pem_file("node", ca)?;
        let config = syslog_client_config(&authority, &Identity::load(&files.cert, &files.key)?)?;

        let options = FetchOptions {
            connect_timeout: CONNECT_TIMEOUT,
            request_timeout: TIMEOUT,
            keep_alive: false,
        };
        Ok(Self { fetcher: Fetcher::with_tls(&config, options)?, address })
    }

    /// Requests the newest key for a key ID.
    pub(super) async fn disclose(&self, disclosure: DiscloseRequest) -> Result<Reply, ClientError> {
        let url = format!("https://{}/api/v1/keys/{}/disclose", self.address, disclosure.protector);
        let payload = serde_json::json!({
            "request_id": disclosure.request.to_string(),
            "reason": "LOST_PIN",
            "user": "CHAOS\\alice",
            "ticket": "INC-1",
        });
        let request = Request::post("/").header(CONTENT_TYPE, JSON);
        let body = Bytes::from(payload.to_string());

        let response = self
            .fetcher
            .send(&url, request, body, MAX_RESPONSE_BYTES)
            .await
            .map_err(|error| self.unreachable(&error))?;
        let status = response.status();
        let answer = response.into_body();

        if !status.is_success() {
            let Problem { reason, detail: message } = parse_json(&answer)?;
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
                servers: Box::default(),
                retry_after: None,
                outcome_unknown: true,
            }));
        }

        let Disclosed { recovery_key, key, audit_sequence, position, repeated } =
            parse_json(&answer)?;
        Ok(Reply::Disclose {
            key: recovery_key,
            version: key.version,
            audit: audit_sequence,
            position,
            repeated,
        })
    }

    /// Asks the server to refuse connections if it is unhealthy, as the retry page does.
    async fn request_failover(&self) -> Result<(), FetchError> {
        let url = format!("https://{}/failover", self.address);
        let request = Request::post("/").header(CONTENT_TYPE, JSON);
        self.fetcher.send(&url, request, Bytes::from_static(b"{}"), MAX_RESPONSE_BYTES).await?;
        Ok(())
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

/// Discloses a key as a browser does: through the first address that accepts a connection. After a
/// 503 it asks that server to fail over, and starts again at the first address. A server that does
/// not answer at all is skipped, as a proxy would skip it.
pub(super) async fn disclose_with_failover(
    portals: &[Portal],
    disclosure: DiscloseRequest,
) -> Result<Reply, ClientError> {
    let mut attempts = 0;
    let mut last_error = String::new();
    let retry_loop = async {
        loop {
            for portal in portals {
                attempts += 1;
                match portal.disclose(disclosure).await {
                    Err(error @ ClientError::Unreachable { .. }) => {
                        last_error = with_causes(&error)
                    }
                    Err(ClientError::Refused(refusal))
                        if refusal.kind == ErrorKind::Unavailable =>
                    {
                        last_error = match portal.request_failover().await {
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

    let answer = tokio::time::timeout(FAILOVER_CALL_TIMEOUT, retry_loop).await;
    answer.unwrap_or(Err(ClientError::Unreachable {
        waited: FAILOVER_CALL_TIMEOUT,
        attempts,
        answers: last_error,
        outcome_unknown: true,
        retry_after: None,
    }))
}

fn parse_json<'a, T: Deserialize<'a>>(answer: &'a [u8]) -> Result<T, ClientError> {
    serde_json::from_slice(answer).map_err(|error| ClientError::BadResponse(error.to_string()))
}
