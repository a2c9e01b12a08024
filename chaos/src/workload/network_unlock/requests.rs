//! The HTTP requests of booting machines. Each has its own task, so that a server which holds a
//! request delays neither the other requests nor the revocations.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use holdfast_client::{ClientError, ErrorKind, Refusal};
use holdfast_core::crypto::tang::{CONTENT_TYPE, ExchangeRequest, Point};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::history::{Call, Reply, UnlockOperation};
use crate::workload::calls::{CallRoute, UNLOCK_REFUSED};
use crate::workload::connection::{FAILOVER_CALL_TIMEOUT, locked};
use crate::workload::shared::Shared;

/// Interval between repeated requests for revoked bindings.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Number of those intervals between requests for the binding that is never revoked.
const STEADY_INTERVALS: usize = 3;
/// Maximum number of revoked bindings that are still requested. They span about 30 seconds.
const MAX_REVOKED: usize = 24;

/// The request for a binding, and the correct answer.
#[derive(Clone, Copy)]
pub(super) struct Binding {
    pub(super) request: ExchangeRequest,
    pub(super) expected: Point,
}

/// The sender of all requests.
pub(super) struct Requester {
    shared: Arc<Shared>,
    /// Every address that was ever published, because a removed server must not answer either.
    servers: Mutex<BTreeSet<String>>,
    /// The binding that is never revoked.
    steady: Mutex<Option<Binding>>,
    /// The bindings that a command has tried to revoke, newest first.
    revoked: Mutex<VecDeque<Binding>>,
    tasks: Mutex<JoinSet<()>>,
}

impl Requester {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            servers: Mutex::default(),
            steady: Mutex::default(),
            revoked: Mutex::default(),
            tasks: Mutex::default(),
        }
    }

    pub(super) fn add_servers(&self, servers: Vec<String>) {
        locked(&self.servers).extend(servers);
    }

    pub(super) fn set_steady(&self, binding: Option<Binding>) {
        *locked(&self.steady) = binding;
    }

    /// Requests a revoked binding immediately, while a follower may not yet have applied the
    /// revocation, and remembers the binding so that it is requested again later.
    pub(super) fn add_revoked(&self, binding: Binding) {
        self.ask_all(binding);
        let mut revoked = locked(&self.revoked);
        revoked.push_front(binding);
        revoked.truncate(MAX_REVOKED);
    }

    /// Starts a request to each server, as clevis does.
    pub(super) fn ask_all(&self, binding: Binding) {
        for server in locked(&self.servers).iter() {
            locked(&self.tasks).spawn(ask(Arc::clone(&self.shared), server.clone(), binding));
        }
    }

    /// Repeats requests until the workload stops, even while no command can be committed.
    pub(super) async fn repeat(&self) {
        for tick in 0..usize::MAX {
            if self.shared.stopped() {
                break;
            }
            tokio::time::sleep(REPEAT_INTERVAL).await;

            let steady =
                if tick.is_multiple_of(STEADY_INTERVALS) { *locked(&self.steady) } else { None };
            let revoked = locked(&self.revoked);
            // Also request one older binding. Each new revocation moves the bindings to higher
            // indices, so the index counts down; counting up could select the same binding every
            // time.
            let older =
                (usize::MAX - tick).checked_rem(revoked.len()).and_then(|index| revoked.get(index));
            for binding in [revoked.front(), older, steady.as_ref()].into_iter().flatten() {
                self.ask_all(*binding);
            }
        }
    }

    /// Waits for all requests, so that the final audit log has the record of every answer.
    pub(super) async fn finish(&self) {
        let tasks = std::mem::take(&mut *locked(&self.tasks));
        tasks.join_all().await;
    }
}

/// Sends one request and records it.
async fn ask(shared: Arc<Shared>, server: String, binding: Binding) {
    let answer = async {
        let response = post(&server, &binding.request)
            .await
            .map_err(|error| unanswered(&server, &format!("{error:#}")))?;
        let Response { status, body } = response;
        match status {
            200 => {
                let point = Point::from_jwk(body.as_bytes()).map_or(body, |point| point.to_jwk());
                Ok(Reply::UnlockAnswer { point })
            }
            // The servers keep only the newest revoked bindings, and return 404 for older ones.
            403 | 404 => Err(ClientError::Refused(Refusal {
                kind: ErrorKind::Conflict,
                reason: UNLOCK_REFUSED.to_owned(),
                message: format!("status {status}"),
                fields: Box::default(),
                servers: Box::default(),
                current_version: None,
                retry_after: None,
                outcome_unknown: false,
            })),
            _ => Err(unanswered(&server, &format!("status {status}"))),
        }
    };

    let operation = UnlockOperation::Request {
        server: server.clone(),
        binding: binding.request.binding.to_string(),
        expected: binding.expected.to_jwk(),
    };
    let route = CallRoute { client: shared.new_client(), node: None };
    shared.caller.call(route, Call::Unlock { operation }, answer).await;
}

/// Returns the error for a request whose outcome is unknown.
fn unanswered(server: &str, reason: &str) -> ClientError {
    ClientError::Unreachable {
        waited: Duration::ZERO,
        attempts: 1,
        answers: format!("{server}: {reason}"),
        outcome_unknown: true,
        retry_after: None,
    }
}

/// An HTTP response.
struct Response {
    status: u16,
    body: String,
}

/// Posts a request on a new connection.
async fn post(server: &str, request: &ExchangeRequest) -> anyhow::Result<Response> {
    let path = request.path();
    let jwk = request.point.to_jwk();
    let request = format!(
        "POST {path} HTTP/1.1\r\nHost: {server}\r\nContent-Type: {CONTENT_TYPE}\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n{jwk}",
        jwk.len()
    );

    let mut response = String::new();
    let exchange = async {
        let mut stream = TcpStream::connect(server).await?;
        stream.write_all(request.as_bytes()).await?;
        stream.read_to_string(&mut response).await
    };
    tokio::time::timeout(FAILOVER_CALL_TIMEOUT, exchange).await??;

    let (head, body) = response.split_once("\r\n\r\n").context("no response")?;
    let status = head.split(' ').nth(1).context("no status")?.parse()?;
    Ok(Response { status, body: body.to_owned() })
}
