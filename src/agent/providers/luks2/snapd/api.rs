//! A client for the `system-volumes` part of snapd's REST API, on its Unix socket.
//!
//! Source: snapd's `daemon/api_system_volumes.go` and `overlord/fdestate` (August 2026).

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::net::UnixStream;

const SYSTEM_VOLUMES: &str = "/v2/system-volumes";
/// Maximum size of a response, in bytes.
const MAX_RESPONSE_BYTES: usize = 1024 * 1024;
/// Interval at which a running change is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// An error from a call to snapd. It contains no key.
#[derive(Debug, thiserror::Error)]
pub(super) enum SnapdError {
    /// The key does not unlock the volumes, or snapd no longer knows the id of a generated key. It
    /// keeps such a key for five minutes, and only in memory.
    #[error("snapd does not accept the recovery key")]
    InvalidKey,
    #[error("{0}")]
    Other(String),
}

fn other(error: impl ToString) -> SnapdError {
    SnapdError::Other(error.to_string())
}

/// A recovery key that snapd has generated and not yet added to a volume.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct GeneratedKey {
    pub(super) recovery_key: String,
    /// The id by which snapd adds the key.
    pub(super) key_id: String,
}

#[derive(Deserialize)]
struct Response {
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    result: Value,
    change: Option<String>,
}

#[derive(Deserialize)]
struct Change {
    ready: bool,
    status: String,
    #[serde(default)]
    err: String,
}

/// Asks snapd for a new recovery key. No volume is modified.
pub(super) async fn generate(socket: &Path) -> Result<GeneratedKey, SnapdError> {
    let action = json!({ "action": "generate-recovery-key" });
    let response = call(socket, SYSTEM_VOLUMES, Some(&action)).await?;
    parse(response.result)
}

/// Stores a generated key in the slot with this name on all system volumes, and waits until snapd
/// has finished. If the slot `exists`, snapd adds the new key before it removes the old one.
pub(super) async fn install(
    socket: &Path,
    key_id: &str,
    slot: &str,
    exists: bool,
) -> Result<(), SnapdError> {
    let action = if exists { "replace-recovery-key" } else { "add-recovery-key" };
    let action = json!({ "action": action, "key-id": key_id, "keyslots": [{ "name": slot }] });
    let response = call(socket, SYSTEM_VOLUMES, Some(&action)).await?;
    let change_id = response.change.ok_or_else(|| other("it started no change"))?;

    let path = format!("/v2/changes/{change_id}");
    loop {
        let response = call(socket, &path, None).await?;
        match parse(response.result)? {
            Change { ready: false, .. } => tokio::time::sleep(POLL_INTERVAL).await,
            Change { status, .. } if status == "Done" => return Ok(()),
            Change { status, err, .. } => return Err(other(format!("{status}: {err}"))),
        }
    }
}

/// Checks that a recovery key unlocks all system volumes.
pub(super) async fn check(socket: &Path, key: &str) -> Result<(), SnapdError> {
    let action = json!({ "action": "check-recovery-key", "recovery-key": key });
    call(socket, SYSTEM_VOLUMES, Some(&action)).await?;
    Ok(())
}

/// Returns how the volumes were unlocked in this boot: `active` or `degraded` for the TPM, and
/// `recovery` for a recovery key.
pub(super) async fn activation_status(socket: &Path) -> Result<String, SnapdError> {
    let mut result = call(socket, "/v2/system-info/storage-encrypted", None).await?.result;
    parse(result.get_mut("status").map(Value::take).unwrap_or_default())
}

/// Parses a response. The parser's error is dropped, because it may quote a key.
fn parse<T: DeserializeOwned>(value: Value) -> Result<T, SnapdError> {
    serde_json::from_value(value).map_err(|_| other("its response has an unexpected format"))
}

/// Posts an action, or sends a GET request if there is none.
async fn call(socket: &Path, path: &str, action: Option<&Value>) -> Result<Response, SnapdError> {
    let stream = UnixStream::connect(socket)
        .await
        .map_err(|error| other(format!("{}: {error}", socket.display())))?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(other)?;

    let request = Request::builder()
        .method(if action.is_some() { Method::POST } else { Method::GET })
        .uri(path)
        .header(HOST, "localhost")
        .header(CONTENT_TYPE, "application/json")
        .body(Full::new(Bytes::from(action.map(Value::to_string).unwrap_or_default())))
        .map_err(other)?;

    let exchange = async move {
        let body = sender.send_request(request).await.map_err(other)?.into_body();
        Limited::new(body, MAX_RESPONSE_BYTES).collect().await.map_err(other)
    };
    // The connection's result is ignored, because a connection error also makes the exchange fail.
    let (body, _) = tokio::join!(exchange, connection);

    let json: Value =
        serde_json::from_slice(&body?.to_bytes()).map_err(|_| other("its response is not JSON"))?;
    let response: Response = parse(json)?;
    if response.kind != "error" {
        return Ok(response);
    }

    let text_field = |name| response.result.get(name).and_then(Value::as_str);
    match text_field("kind") {
        Some("invalid-recovery-key") => Err(SnapdError::InvalidKey),
        _ => Err(other(text_field("message").unwrap_or("it returned an error without a message"))),
    }
}
