//! How the commands reach the agent that runs: by a socket, on Windows by a named pipe.
//!
//! It is for root and for the agent's own user, on Windows for administrators and the system. A question is two frames, the order as
//! JSON and a secret (which may be empty), an answer is one; a frame is its length in four bytes, most significant first, and that many
//! bytes.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::console::{CliError, Exit};
use holdfast_core::crypto::Secret;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::timeout;
use zeroize::Zeroizing;

use super::engine::{Order, SharedStatus};
use super::keeper::Given;
use super::platform::{self, Listener, Stream};
use super::status::Status;
use super::volume::{UNLOCK_SECRET_BYTES, UnlockOrigin, UnlockSecret};

/// Largest order, in bytes.
const ORDER_BYTES: usize = 16 * 1024;
/// Largest answer, in bytes: the status of 64 volumes is far below.
const ANSWER_BYTES: usize = 1024 * 1024;
/// Most callers at a time.
const CALLERS: usize = 16;
/// How long a caller may take to say what it wants.
const ASKING: Duration = Duration::from_secs(10);

/// An order with whom to answer.
pub(super) struct Task {
    pub(super) order: Order,
    pub(super) given: Given,
    pub(super) answer: oneshot::Sender<Result<(), CliError>>,
}

/// What comes back.
#[derive(Debug, Serialize, Deserialize)]
struct Answer {
    /// Exit code and reason, if it was not done.
    refusal: Option<(u8, String)>,
    status: Status,
}

/// Answers callers, for ever.
pub(super) async fn serve(mut listener: Listener, status: SharedStatus, tasks: mpsc::Sender<Task>) {
    let callers = Arc::new(Semaphore::new(CALLERS));
    loop {
        let Ok(caller) = Arc::clone(&callers).acquire_owned().await else { return };
        let stream = match listener.accept().await {
            Ok(stream) => stream,
            Err(error) => {
                tracing::warn!(%error, "a command can't be answered");
                // Too many open files, mostly: they don't get fewer by trying.
                tokio::time::sleep(Duration::from_secs(1)).await;
                continue;
            }
        };
        let (status, tasks) = (Arc::clone(&status), tasks.clone());
        tokio::spawn(async move {
            if let Err(error) = answer(stream, &status, &tasks).await {
                tracing::debug!(%error, "a command closed its connection early");
            }
            drop(caller);
        });
    }
}

async fn answer(
    mut stream: Stream,
    status: &SharedStatus,
    tasks: &mpsc::Sender<Task>,
) -> io::Result<()> {
    if !platform::may_command(&stream) {
        return Ok(());
    }
    let asked = timeout(ASKING, async {
        let order = read_frame(&mut stream, ORDER_BYTES).await?;
        let secret = read_frame(&mut stream, UNLOCK_SECRET_BYTES).await?;
        Ok::<_, io::Error>((order, secret))
    });
    let (order, secret) = asked.await.map_err(|_| io::ErrorKind::TimedOut)??;
    let done = match serde_json::from_slice(&order) {
        Ok(Order::Status) => Ok(()),
        Ok(order) => hand_on(order, secret, tasks).await,
        Err(error) => Err(CliError::usage(format!("the agent does not know this order: {error}"))),
    };
    let refusal = done.err().map(|error| (error.exit() as u8, error.to_string()));
    let answer = Answer { refusal, status: status.lock().clone() };
    let text = serde_json::to_vec(&answer).map_err(io::Error::other)?;
    write_frame(&mut stream, &text).await
}

async fn hand_on(
    order: Order,
    secret: Zeroizing<Vec<u8>>,
    tasks: &mpsc::Sender<Task>,
) -> Result<(), CliError> {
    let ending = || CliError::new(Exit::Unavailable, "the agent is ending");
    let secret = if secret.is_empty() { None } else { Some(secret_of(secret)?) };
    let (answer, answered) = oneshot::channel();
    let soon = order == Order::Look;
    let tpm2 = matches!(order, Order::Protect { tpm2: true, .. });
    let given = Given { secret, tpm2 };
    tasks.send(Task { order, given, answer }).await.map_err(|_| ending())?;
    if soon {
        return Ok(());
    }
    answered.await.unwrap_or_else(|_| Err(ending()))
}

/// A secret as a person has given it.
pub(super) fn secret_of(mut bytes: Zeroizing<Vec<u8>>) -> Result<UnlockSecret, CliError> {
    let secret = Secret::new(std::mem::take(&mut *bytes));
    Ok(UnlockSecret::new(UnlockOrigin::Passphrase, secret)?)
}

/// Has an agent that runs do something. `None` if none runs; then nothing was done with the secret.
pub(super) async fn ask(
    socket: &Path,
    order: &Order,
    secret: Option<&UnlockSecret>,
) -> Result<Option<(Result<(), CliError>, Status)>, CliError> {
    let mut stream = match platform::connect(socket).await {
        Ok(stream) => stream,
        Err(error) => {
            return match error.kind() {
                io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => Ok(None),
                io::ErrorKind::PermissionDenied => {
                    let who = platform::COMMANDER;
                    let what = format!("{}: {error}; be {who}", socket.display());
                    Err(CliError::new(Exit::Denied, what))
                }
                _ => Err(CliError::failed(format!("{}: {error}", socket.display()))),
            };
        }
    };
    let order = serde_json::to_vec(order).map_err(|error| CliError::failed(error.to_string()))?;
    let talk = async {
        write_frame(&mut stream, &order).await?;
        write_frame(&mut stream, secret.map_or(&[], UnlockSecret::expose_secret)).await?;
        let answer = read_frame(&mut stream, ANSWER_BYTES).await?;
        serde_json::from_slice::<Answer>(&answer).map_err(io::Error::other)
    };
    let answer = talk.await.map_err(|error| {
        let what = format!("the agent that runs does not answer ({error}): is this its user?");
        CliError::new(Exit::Unavailable, what)
    })?;
    let refusal = answer.refusal.map(|(exit, what)| CliError::new(Exit::of_number(exit), what));
    Ok(Some((refusal.map_or(Ok(()), Err), answer.status)))
}

async fn read_frame(
    stream: &mut (impl AsyncReadExt + Unpin),
    most: usize,
) -> io::Result<Zeroizing<Vec<u8>>> {
    let length = usize::try_from(stream.read_u32().await?).unwrap_or(usize::MAX);
    if length > most {
        let what = format!("a frame of {length} bytes, at most {most} are allowed");
        return Err(io::Error::new(io::ErrorKind::InvalidData, what));
    }
    let mut bytes = Zeroizing::new(vec![0; length]);
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

async fn write_frame(stream: &mut (impl AsyncWriteExt + Unpin), bytes: &[u8]) -> io::Result<()> {
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    stream.write_u32(length).await?;
    stream.write_all(bytes).await?;
    stream.flush().await
}

#[cfg(test)]
#[allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that can't go on has failed"
)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use parking_lot::Mutex;

    use super::platform::{connect, listen};
    use super::*;

    /// A socket that answers; orders go where the receiver is.
    async fn served(dir: &Path) -> (std::path::PathBuf, mpsc::Receiver<Task>) {
        let path = dir.join("run/agent.sock");
        let listener = listen(&path).await.unwrap();
        let (tasks, inbox) = mpsc::channel(1);
        let mut status = Status::default();
        "fd-0007".clone_into(&mut status.host_name);
        tokio::spawn(serve(listener, Arc::new(Mutex::new(status)), tasks));
        (path, inbox)
    }

    #[tokio::test]
    async fn the_status_is_answered_while_an_order_is_done_and_the_order_when_it_is_done() {
        let dir = tempfile::tempdir().unwrap();
        let (path, mut inbox) = served(dir.path()).await;
        let mode = std::fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode, 0o600);
        let secret = secret_of(Zeroizing::new(b"correct horse".to_vec())).unwrap();
        let protect = Order::Protect { path: "/dev/vdb".into(), tpm2: false };
        let asked = tokio::spawn({
            let (path, protect) = (path.clone(), protect.clone());
            async move { ask(&path, &protect, Some(&secret)).await }
        });
        let task = inbox.recv().await.unwrap();
        assert_eq!(task.order, protect);
        assert_eq!(task.given.secret.unwrap().expose_secret(), b"correct horse");
        let (done, status) = ask(&path, &Order::Status, None).await.unwrap().unwrap();
        assert!(done.is_ok() && status.host_name == "fd-0007");
        task.answer.send(Err(CliError::new(Exit::Conflict, "it is mounted"))).unwrap();
        let (done, _) = asked.await.unwrap().unwrap().unwrap();
        let refused = done.unwrap_err();
        assert_eq!(
            (refused.exit(), refused.to_string().as_str()),
            (Exit::Conflict, "it is mounted")
        );
    }

    #[tokio::test]
    async fn one_agent_answers_at_a_socket_and_one_that_was_left_behind_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.sock");
        assert!(ask(&path, &Order::Status, None).await.unwrap().is_none());
        let listener = listen(&path).await.unwrap();
        assert_eq!(listen(&path).await.unwrap_err().exit(), Exit::Conflict);
        drop(listener);
        assert!(ask(&path, &Order::Status, None).await.unwrap().is_none());
        listen(&path).await.unwrap();
    }

    #[tokio::test]
    async fn a_caller_that_makes_no_sense_is_told_so_or_hung_up_on() {
        let dir = tempfile::tempdir().unwrap();
        let (path, mut inbox) = served(dir.path()).await;
        let mut stream = connect(&path).await.unwrap();
        write_frame(&mut stream, br#"{"order":"decrypt"}"#).await.unwrap();
        write_frame(&mut stream, b"").await.unwrap();
        let answer = read_frame(&mut stream, ANSWER_BYTES).await.unwrap();
        let answer: Answer = serde_json::from_slice(&answer).unwrap();
        assert_eq!(answer.refusal.unwrap().0, Exit::Usage as u8);
        let mut stream = connect(&path).await.unwrap();
        stream.write_u32(u32::MAX).await.unwrap();
        assert_eq!(stream.read(&mut [0]).await.unwrap_or(0), 0, "nothing is read into memory");
        assert!(inbox.try_recv().is_err());
    }
}
