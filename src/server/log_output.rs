//! Reports a log destination that hangs, is slow or refuses lines.

use std::time::Duration;

use holdfast_core::faults::FaultReporter;
use holdfast_core::telemetry::stderr_queue;

/// Interval between checks of the log's queue.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Age of an unwritten line from which the destination counts as failing.
const MAX_DELAY: Duration = Duration::from_secs(5);

/// Records the condition of the log's destination in `fault`, and logs the number of dropped lines.
/// Never returns.
pub(super) async fn watch(fault: FaultReporter) {
    let mut logged_drops = 0;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;

        let status = stderr_queue().status();
        let dropped = status.dropped;
        let is_delayed = status.delay > MAX_DELAY;

        if is_delayed {
            fault.report(format!(
                "the reader of standard error is {} s behind; {dropped} lines were dropped",
                status.delay.as_secs()
            ));
        } else if let Some(error) = status.error {
            fault.report(format!(
                "standard error can't be written: {error}; {dropped} lines were dropped"
            ));
        } else {
            fault.clear();
        }

        // While writes fail, this line is dropped too, so it is logged again at the next check. The
        // repeated write is what detects that the destination has recovered.
        if dropped > logged_drops && !is_delayed {
            tracing::error!(
                total = dropped,
                event = "log.lines_dropped",
                "log lines were dropped, because standard error did not accept them"
            );
            logged_drops = dropped;
        }
    }
}
