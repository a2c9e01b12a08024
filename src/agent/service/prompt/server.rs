//! The service's end of the prompt channel. It has its own limits and queue, so that a user cannot
//! block an administrator's access to the control socket.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::console::{CliError, Exit};
use parking_lot::Mutex;
use tokio::io::AsyncRead;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::timeout;

use super::{
    Answer, MAX_MORE_SECRETS, MAX_TYPED_BYTES, Peer, Prompt, Reply, Response, Typed, UserRequest,
};
use crate::platform::{self, Listener, Stream};
use crate::service::control::{read_frame, write_frame};
use crate::state::unlock_changes::Author;

/// Maximum size of a request's JSON frame, in bytes.
const MAX_REQUEST_BYTES: usize = 16 * 1024;
/// Maximum number of concurrent connections.
pub(crate) const MAX_CONNECTIONS: usize = 8;
/// Timeout for a client to send its request, and again to read the response.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// The prompts that [`UserRequest::List`] returns, readable while a round is in progress.
pub(crate) type SharedPrompts = Arc<Mutex<Vec<Prompt>>>;

/// A user's request for the agent, with the channel for its response.
pub(crate) struct UserTask {
    pub(crate) request: UserRequest,
    pub(crate) answer: Answer,
    pub(crate) peer: Peer,
    /// The account of a client that has sent a secret from a seat; `None` for any other client.
    pub(crate) author: Option<Author>,
    pub(crate) reply: oneshot::Sender<Result<Reply, CliError>>,
}

/// Serves connections until the task is aborted.
pub(crate) async fn serve(
    mut listener: Listener,
    prompts: SharedPrompts,
    tasks: mpsc::Sender<UserTask>,
) {
    let callers = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    while let Ok(caller) = Arc::clone(&callers).acquire_owned().await {
        let stream = match listener.accept().await {
            Ok(stream) => stream,
            Err(error) => {
                tracing::warn!(
                    %error,
                    event = "agent.control_accept_failed",
                    "failed to accept a connection on the prompt channel"
                );
                // Pause before the next attempt. The usual cause is too many open files, which an
                // immediate retry does not fix.
                tokio::time::sleep(Duration::from_secs(1)).await;
                continue;
            }
        };

        let prompts = Arc::clone(&prompts);
        let tasks = tasks.clone();
        tokio::spawn(async move {
            if let Err(error) = handle_connection(stream, &prompts, &tasks).await {
                tracing::debug!(%error, "a user's request was not completed");
            }
            drop(caller);
        });
    }
}

async fn handle_connection(
    mut stream: Stream,
    prompts: &SharedPrompts,
    tasks: &mpsc::Sender<UserTask>,
) -> io::Result<()> {
    let Some(peer) = platform::peer(&stream) else { return Ok(()) };

    let read = async {
        let request = read_frame(&mut stream, MAX_REQUEST_BYTES).await?;
        let secret = read_frame(&mut stream, MAX_TYPED_BYTES).await?;
        let new_secret = read_frame(&mut stream, MAX_TYPED_BYTES).await?;
        let more_secrets = read_more_secrets(&mut stream).await?;
        Ok::<_, io::Error>((request, Answer { secret, new_secret, more_secrets }))
    };
    let (request, answer) = timeout(TRANSFER_TIMEOUT, read).await??;

    let outcome = match serde_json::from_slice(&request) {
        Ok(UserRequest::List) => Ok(Reply::Prompts(prompts.lock().clone())),
        Ok(request) => forward_request(&stream, peer, request, answer, tasks).await,
        Err(error) => {
            Err(CliError::usage(format!("the agent does not support this request: {error}")))
        }
    };

    let response: Response = outcome.map_err(|error| (error.exit() as u8, error.to_string()));
    let text = serde_json::to_vec(&response).map_err(io::Error::other)?;
    timeout(TRANSFER_TIMEOUT, write_frame(&mut stream, &text)).await?
}

/// Reads secrets up to an empty frame.
async fn read_more_secrets(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<Typed>> {
    let mut secrets = Vec::new();
    while secrets.len() <= MAX_MORE_SECRETS {
        let secret = read_frame(stream, MAX_TYPED_BYTES).await?;
        if secret.is_empty() {
            return Ok(secrets);
        }
        secrets.push(secret);
    }
    Err(io::Error::other(format!("a request has at most {MAX_MORE_SECRETS} further secrets")))
}

/// Passes a request to the agent if the client may send it. A client without a seat is refused
/// here, so that the refusal does not count against the attempts of the user at the seat.
async fn forward_request(
    stream: &Stream,
    peer: Peer,
    request: UserRequest,
    answer: Answer,
    tasks: &mpsc::Sender<UserTask>,
) -> Result<Reply, CliError> {
    let author = if request.needs_seat() {
        Some(platform::author_at_seat(stream).await?)
    } else if matches!(request, UserRequest::Answer { .. }) {
        platform::author_at_seat(stream).await.ok()
    } else {
        None
    };

    if request == UserRequest::CheckSeat {
        return Ok(Reply::Done);
    }

    let shutdown_error = || CliError::new(Exit::Unavailable, "the agent is shutting down");
    let (reply, reply_receiver) = oneshot::channel();
    tasks
        .send(UserTask { request, answer, peer, author, reply })
        .await
        .map_err(|_| shutdown_error())?;
    reply_receiver.await.unwrap_or_else(|_| Err(shutdown_error()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn request_has_at_most_fifteen_further_secrets() {
        for (count, is_accepted) in [(0, true), (15, true), (16, false)] {
            let frames = [b"\0\0\0\x01x".repeat(count), vec![0; 4]].concat();
            assert_eq!(read_more_secrets(&mut frames.as_slice()).await.is_ok(), is_accepted);
        }
    }
}
