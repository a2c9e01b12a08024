//! Waits for conditions of a local cluster. There are no fixed sleeps: a condition is polled until
//! it holds or its deadline passes, and a timeout reports the last reason why it did not hold.

use std::future::Future;
use std::time::Duration;

use holdfast_proto::v1;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::error::LocalError;
use super::{LocalCluster, LocalNode, POLL_INTERVAL, START_TIMEOUT};

/// The `leader_id` in a status if there is no leader.
const NO_LEADER: u64 = 0;

/// The state that all members have at one log index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommonState {
    /// The index of the last applied entry.
    pub index: u64,
    /// The state digest, in hexadecimal.
    pub digest: String,
}

impl LocalCluster {
    /// Waits until the cluster is healthy and node `id` has reached the highest log index that any
    /// member had applied at that time. Returns the node's applied index.
    pub async fn wait_caught_up(&mut self, id: u64, limit: Duration) -> Result<u64, LocalError> {
        let status = self.wait_healthy(limit).await?;
        let goal = status.members.iter().map(|member| member.applied_index).max().unwrap_or(0);

        let client = self.administrator()?;
        let deadline = Instant::now().checked_add(limit);
        loop {
            self.check_running()?;
            let last_reason = match client.status_of_all_members().await {
                Ok(status) => match member(&status, id) {
                    Some(member) if member.applied_index >= goal => return Ok(member.applied_index),
                    Some(member) => format!("it is at {} of {goal}", member.applied_index),
                    None => "it is not a member".to_owned(),
                },
                Err(error) => error.to_string(),
            };

            if deadline.is_none_or(|deadline| Instant::now() >= deadline) {
                return Err(timeout(format!("node {id} catches up"), limit, last_reason));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until all members have applied the same entry and have equal state digests.
    ///
    /// # Errors
    /// Fails on timeout, which includes digests that keep differing at the same index.
    pub async fn wait_same_digest(&self, limit: Duration) -> Result<CommonState, LocalError> {
        let client = self.administrator()?;
        wait_for("all members have the same state at the same log index", limit, || async {
            let status = client.status_of_all_members().await.map_err(|error| error.to_string())?;
            check_same_digest(&status)
        })
        .await
    }

    /// Waits until there is a leader and every running member is reachable, is unsealed, and is not
    /// catching up from a disk copy. Returns the cluster status.
    pub async fn wait_healthy(
        &mut self,
        limit: Duration,
    ) -> Result<v1::GetStatusResponse, LocalError> {
        let running: Vec<_> =
            self.nodes.iter().filter(|node| node.pid().is_some()).map(LocalNode::id).collect();
        self.wait_for_members(&running, limit).await
    }

    /// Like [`LocalCluster::wait_healthy`], for the members with the ids in `running`.
    pub(super) async fn wait_for_members(
        &mut self,
        running: &[u64],
        limit: Duration,
    ) -> Result<v1::GetStatusResponse, LocalError> {
        let client = self.administrator()?;
        let deadline = Instant::now().checked_add(limit);
        loop {
            self.check_running()?;
            let last_reason = match client.status_of_all_members().await {
                Ok(status) => match find_health_problem(&status, running) {
                    None => return Ok(status),
                    Some(reason) => reason,
                },
                Err(error) => error.to_string(),
            };

            if deadline.is_none_or(|deadline| Instant::now() >= deadline) {
                return Err(timeout("all running members work".to_owned(), limit, last_reason));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the local cluster has a leader, and returns its node id.
    pub async fn leader(&self) -> Result<u64, LocalError> {
        let client = self.administrator()?;
        wait_for("a leader is elected", START_TIMEOUT, || async {
            let status = client.status().await.map_err(|error| error.to_string())?;
            if status.leader_id == NO_LEADER {
                Err("there is no leader".to_owned())
            } else {
                Ok(status.leader_id)
            }
        })
        .await
    }
}

pub(super) fn timeout(condition: String, waited: Duration, last: String) -> LocalError {
    LocalError::Timeout { condition, waited, last }
}

fn member(status: &v1::GetStatusResponse, id: u64) -> Option<&v1::MemberStatus> {
    status.members.iter().find(|member| member.node.as_ref().is_some_and(|node| node.node_id == id))
}

fn check_same_digest(status: &v1::GetStatusResponse) -> Result<CommonState, String> {
    let Some(first) = status.members.first() else { return Err("no members".to_owned()) };
    for member in &status.members {
        let id = member.node.as_ref().map_or(0, |node| node.node_id);
        if !member.reachable {
            return Err(format!("node {id} does not answer: {}", member.error));
        }
        if member.applied_index != first.applied_index {
            return Err(format!("node {id} is at another log index"));
        }
        if member.state_digest.is_empty() || member.state_digest != first.state_digest {
            return Err(format!("node {id} has another state at index {}", member.applied_index));
        }
    }

    Ok(CommonState { index: first.applied_index, digest: hex::encode(&first.state_digest) })
}

fn find_health_problem(status: &v1::GetStatusResponse, running: &[u64]) -> Option<String> {
    if status.leader_id == NO_LEADER {
        return Some("there is no leader".to_owned());
    }

    for id in running {
        match member(status, *id) {
            None => {}
            Some(member) if !member.reachable => {
                return Some(format!("node {id} does not answer: {}", member.error));
            }
            Some(member) if !member.unsealed => return Some(format!("node {id} is sealed")),
            Some(member) if member.copied => {
                return Some(format!("node {id} started from a disk copy and has not caught up"));
            }
            Some(_) => {}
        }
    }

    None
}

/// Polls a condition until it holds. The closure's error explains why it does not hold yet.
pub async fn wait_for<T, F, Fut>(
    condition: &str,
    limit: Duration,
    mut poll: F,
) -> Result<T, LocalError>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T, String>>,
{
    let deadline = Instant::now().checked_add(limit);
    loop {
        let last_reason = match poll().await {
            Ok(value) => return Ok(value),
            Err(reason) => reason,
        };

        if deadline.is_none_or(|deadline| Instant::now() >= deadline) {
            return Err(timeout(condition.to_owned(), limit, last_reason));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The response to [`http_get`].
#[derive(Debug)]
pub struct HttpResponse {
    pub status: u16,
    pub body: String,
}

/// Sends a plain HTTP/1.1 GET request.
pub async fn http_get(address: &str, path: &str) -> std::io::Result<HttpResponse> {
    let get = async {
        let mut stream = TcpStream::connect(address).await?;
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;

        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await?;
        Ok::<_, std::io::Error>(answer)
    };
    let answer = tokio::time::timeout(Duration::from_secs(5), get)
        .await
        .map_err(|_| std::io::Error::from(std::io::ErrorKind::TimedOut))??;

    let text = String::from_utf8_lossy(&answer);
    let status = text.split(' ').nth(1).and_then(|status| status.parse().ok());
    let body = text.split_once("\r\n\r\n").map(|(_, body)| body.to_owned());
    match (status, body) {
        (Some(status), Some(body)) => Ok(HttpResponse { status, body }),
        _ => Err(std::io::Error::from(std::io::ErrorKind::InvalidData)),
    }
}
