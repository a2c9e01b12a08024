//! Control of tokio's clock, so that no test of a timeout depends on the speed of the machine.
//!
//! The functions panic unless they run on a current-thread runtime whose clock is not paused.

use std::time::Duration;

/// The timeout of everything that a test expects to finish. Only a hang reaches it.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Moves the clock ahead. A test sets a long timeout, waits until the code under test is blocked,
/// and then skips that timeout.
pub async fn skip(duration: Duration) {
    with_paused_clock(tokio::time::advance(duration)).await;
}

/// Runs `work` while the clock jumps to the next timer whenever all tasks wait. The result must not
/// depend on a socket or another thread, because every timeout would expire before they respond.
pub async fn with_paused_clock<T>(work: impl Future<Output = T>) -> T {
    tokio::time::pause();
    let output = work.await;
    tokio::time::resume();
    output
}

/// Runs `work` while only [`tokio::time::advance`] moves the clock, so that sockets and other
/// threads take no time. Panics after [`WAIT_TIMEOUT`] of real time.
pub async fn with_manual_clock<T>(work: impl Future<Output = T>) -> T {
    // Tokio advances a paused clock whenever all tasks wait, except while a blocking task runs. The
    // watchdog is a blocking task, so it holds the clock still. It ends when `_running` is dropped,
    // or after the timeout.
    let (_running, finished) = std::sync::mpsc::channel::<()>();
    let watchdog = tokio::task::spawn_blocking(move || finished.recv_timeout(WAIT_TIMEOUT));

    tokio::select! {
        biased;
        _ = watchdog => panic!("the work hangs, or waits for a timer that is not due"),
        output = with_paused_clock(work) => output,
    }
}
