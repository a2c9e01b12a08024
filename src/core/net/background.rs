//! An attempt to connect that outlives the deadlines of the calls that wait for it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::step::{ConnectError, Progress};

/// How long an established connection is kept for the next call, if no call is waiting for it.
pub(super) const UNCLAIMED_TIMEOUT: Duration = Duration::from_secs(10);

/// An established connection; `None` once it has been claimed or closed.
type Unclaimed<T> = Arc<Mutex<Option<T>>>;

/// At most one running attempt to connect to one destination. Dropping it ends the attempt.
///
/// A call can wait only briefly, because it must fail over from a dead server. If each call started
/// a new attempt, a network on which connecting takes longer than that wait would never get a
/// connection. The attempt therefore continues in the background, and a later call claims its
/// result.
pub struct BackgroundAttempt<T> {
    task: tokio::sync::Mutex<JoinSet<Result<Unclaimed<T>, ConnectError>>>,
    progress: Progress,
}

impl<T> Default for BackgroundAttempt<T> {
    fn default() -> Self {
        Self { task: tokio::sync::Mutex::default(), progress: Progress::default() }
    }
}

impl<T: Send + 'static> BackgroundAttempt<T> {
    /// Returns the connection of the running attempt, or of a new one that `start` creates.
    ///
    /// # Errors
    /// Fails if the attempt fails, or has not finished after `wait`. An unfinished attempt
    /// continues in the background, also if this future is dropped.
    pub async fn connection<F>(
        &self,
        wait: Duration,
        start: impl Fn(Progress) -> F,
    ) -> Result<T, ConnectError>
    where
        F: Future<Output = Result<T, ConnectError>> + Send + 'static,
    {
        match tokio::time::timeout(wait, self.claim_connection(start)).await {
            Ok(result) => result,
            Err(_) => Err(self.unfinished()),
        }
    }

    /// Returns the error that names the step which the attempt has reached.
    pub fn unfinished(&self) -> ConnectError {
        self.progress.unfinished()
    }

    async fn claim_connection<F>(&self, start: impl Fn(Progress) -> F) -> Result<T, ConnectError>
    where
        F: Future<Output = Result<T, ConnectError>> + Send + 'static,
    {
        let mut task = self.task.lock().await;
        // Use the result of an attempt that finished while no call was waiting, but only if it
        // succeeded. Its failure may be out of date, so the loop starts a new attempt instead.
        let mut unclaimed = match task.try_join_next() {
            Some(Ok(Ok(unclaimed))) => Some(unclaimed),
            _ => None,
        };

        loop {
            if let Some(connection) = unclaimed.and_then(|unclaimed| unclaimed.lock().take()) {
                return Ok(connection);
            }

            if task.is_empty() {
                self.progress.restart();
                let connecting = start(self.progress.clone());
                task.spawn(async move { connecting.await.map(close_if_unclaimed) });
            }

            unclaimed = match task.join_next().await {
                Some(Ok(result)) => Some(result?),
                Some(Err(error)) => {
                    return Err(ConnectError::new(
                        self.unfinished().step(),
                        io::Error::other(error),
                    ));
                }
                None => None,
            };
        }
    }
}

/// Closes the connection unless a call claims it in time. Otherwise a client that has failed over
/// to another server would keep an unused connection open to each server that it tried.
fn close_if_unclaimed<T: Send + 'static>(connection: T) -> Unclaimed<T> {
    let unclaimed = Arc::new(Mutex::new(Some(connection)));
    let weak = Arc::downgrade(&unclaimed);

    tokio::spawn(async move {
        tokio::time::sleep(UNCLAIMED_TIMEOUT).await;
        if let Some(unclaimed) = weak.upgrade() {
            let connection = unclaimed.lock().take();
            drop(connection);
        }
    });

    unclaimed
}
