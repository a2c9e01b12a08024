//! Repeats the initialisation of a cluster while its servers are still starting.
//!
//! `docker compose up` and `kubectl wait` return as soon as the processes exist. The servers may
//! not respond yet, and their names may not resolve yet.

use std::time::Duration;

use holdfast_client::console::Printer;
use holdfast_client::{ClientError, ErrorReason};
use tokio::time::Instant;

/// Time after which no further attempt is started.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Calls `initialise` until all servers are ready to join. The first failure is printed at once, so
/// that the operator does not have to wait to learn of a mistyped address.
///
/// # Errors
/// Returns the last `NODE_NOT_READY` error after [`STARTUP_TIMEOUT`], and any other error at once.
pub(crate) async fn retry_while_servers_start<T, F>(
    printer: Printer,
    initialise: impl Fn() -> F,
) -> Result<T, ClientError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    let mut is_reported = false;
    loop {
        match initialise().await {
            Err(error) if can_retry(&error) && Instant::now() < deadline => {
                if !is_reported {
                    is_reported = true;
                    let seconds = STARTUP_TIMEOUT.as_secs();
                    printer.progress(format!("waiting up to {seconds} s for the servers: {error}"));
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}

/// Returns true if the initialisation may be repeated. An attempt with an unknown outcome is not
/// repeated, because it may have succeeded. The refusal of a later attempt would hide that success,
/// and the operator might then discard a root key that the cluster needs.
fn can_retry(error: &ClientError) -> bool {
    error.has_reason(ErrorReason::NodeNotReady) && !error.outcome_unknown()
}

#[cfg(test)]
mod tests {
    use holdfast_client::Refusal;

    use super::*;

    /// Returns how long an initialisation that always fails with `reason` is retried.
    async fn time_until_failure(reason: &str, outcome_unknown: bool) -> Duration {
        let mut refusal = Refusal::from_status(&tonic::Status::failed_precondition("refused"));
        refusal.reason = reason.to_owned();
        refusal.outcome_unknown = outcome_unknown;
        let fail = || async { Err::<(), _>(ClientError::Refused(refusal.clone())) };

        let started = Instant::now();
        let error = retry_while_servers_start(Printer::default(), fail).await.unwrap_err();

        assert_eq!(error.reason(), reason);
        started.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_server_that_is_not_ready_is_awaited_and_for_one_minute() {
        assert_eq!(time_until_failure("NODE_NOT_READY", false).await, Duration::from_secs(60));
        assert_eq!(time_until_failure("NODE_NOT_READY", true).await, Duration::ZERO);
        assert_eq!(time_until_failure("CLUSTER_ALREADY_INITIALISED", false).await, Duration::ZERO);
    }
}
