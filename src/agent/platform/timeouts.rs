//! Limits on waiting for what may hang: disks, network mounts, programs and system services.
//!
//! A dependency is identified by a name: a path or a command line. Two rules bound the cost of a
//! dependency that hangs:
//!
//! - A blocked system call cannot be cancelled, and a process in such a call cannot be killed.
//!   While a call that has timed out is still blocked, further calls to its dependency fail at
//!   once, so threads and processes do not accumulate.
//! - A round inspects each volume several times. A dependency that has timed out is not called
//!   again in the same round, so it delays the other volumes and the report by one timeout.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

use parking_lot::Mutex;

/// Timeout for a small read or write. It allows for a disk that has to spin up.
pub(crate) const IO_TIMEOUT: Duration = Duration::from_secs(30);

/// The calls that have timed out. The list is global, because a blocked thread or child process
/// outlives the round, and even the agent instance, that started it.
static BLOCKED_CALLS: Mutex<Vec<BlockedCall>> = Mutex::new(Vec::new());

/// A call that has timed out, and may still be blocked.
struct BlockedCall {
    dependency: String,
    /// The call's [`CallInProgress`], which is dropped when the call ends.
    marker: Weak<()>,
}

tokio::task_local! {
    static ROUND: Round;
}

/// The dependencies that have failed in the current round.
struct Round {
    /// The description of each failure, by the name of its dependency.
    failures: RefCell<BTreeMap<String, String>>,
    on_failure: Box<dyn Fn(String) + Send>,
}

/// A marker that the owner of a thread or child process keeps until the call has ended.
#[derive(Default, Clone)]
pub(crate) struct CallInProgress(Arc<()>);

/// Runs `work` as one round. After each new failure, `on_failure` receives the description of all
/// failures, because the round may continue for minutes.
pub(crate) fn in_round<F: Future>(
    on_failure: impl Fn(String) + Send + 'static,
    work: F,
) -> impl Future<Output = F::Output> {
    let round = Round { failures: RefCell::default(), on_failure: Box::new(on_failure) };
    ROUND.scope(round, Box::pin(work))
}

/// Returns the description of the current round's failures; `None` if there are none.
pub(crate) fn failures() -> Option<String> {
    let descriptions: Vec<String> =
        ROUND.try_with(|round| round.failures.borrow().values().cloned().collect()).ok()?;
    if descriptions.is_empty() { None } else { Some(descriptions.join("; ")) }
}

/// Records that a dependency has failed in the current round. Outside a round, the error that the
/// caller returns is the only record.
pub(crate) fn record_failure(name: &str, description: &str) {
    ROUND
        .try_with(|round| {
            let previous =
                round.failures.borrow_mut().insert(name.to_owned(), description.to_owned());
            if let (None, Some(descriptions)) = (previous, failures()) {
                (round.on_failure)(descriptions);
            }
        })
        .ok();
}

/// Checks that a dependency may be called.
///
/// # Errors
/// Returns [`io::ErrorKind::TimedOut`] if the dependency has failed in this round, or if an earlier
/// call is still blocked.
pub(crate) fn check(name: &str) -> io::Result<()> {
    let in_this_round = ROUND.try_with(|round| round.failures.borrow().get(name).cloned());
    if let Ok(Some(description)) = in_this_round {
        return Err(io::Error::new(io::ErrorKind::TimedOut, description));
    }

    let is_blocked = {
        let mut blocked = BLOCKED_CALLS.lock();
        blocked.retain(|call| call.marker.strong_count() > 0);
        blocked.iter().any(|call| call.dependency == name)
    };
    if is_blocked {
        Err(timeout_error(name, "has not responded to an earlier call"))
    } else {
        Ok(())
    }
}

/// Records that a call has exceeded its timeout, and returns the error for the caller.
pub(crate) fn timed_out(name: &str, timeout: Duration) -> io::Error {
    timeout_error(name, &format!("did not respond within {timeout:?}"))
}

fn timeout_error(name: &str, problem: &str) -> io::Error {
    let description = format!("{name} {problem}");
    record_failure(name, &description);
    io::Error::new(io::ErrorKind::TimedOut, description)
}

impl CallInProgress {
    /// Makes [`check`] refuse the dependency until all clones of this marker are dropped.
    pub(crate) fn mark_blocked(&self, name: &str) {
        let call = BlockedCall { dependency: name.to_owned(), marker: Arc::downgrade(&self.0) };
        BLOCKED_CALLS.lock().push(call);
    }
}

/// Runs a blocking call to a dependency on another thread.
///
/// # Errors
/// Returns the error of `call` or of [`check`], or [`io::ErrorKind::TimedOut`] after `timeout`. The
/// call may then still have its effect.
pub(crate) async fn call<T: Send + 'static>(
    name: &str,
    timeout: Duration,
    call: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    check(name)?;

    let in_progress = CallInProgress::default();
    let marker = in_progress.clone();
    let thread = tokio::task::spawn_blocking(move || {
        let _marker = marker;
        call()
    });

    let Ok(join_result) = tokio::time::timeout(timeout, thread).await else {
        in_progress.mark_blocked(name);
        return Err(timed_out(name, timeout));
    };
    join_result.map_err(io::Error::other)?
}

/// Runs a blocking call like [`call`], for a caller that is not async. The caller's thread is
/// blocked for at most `timeout`.
pub(crate) fn call_sync<T: Send + 'static>(
    name: &str,
    timeout: Duration,
    call: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    check(name)?;

    let in_progress = CallInProgress::default();
    let marker = in_progress.clone();
    let (sender, result) = mpsc::channel();
    std::thread::Builder::new().spawn(move || {
        let _marker = marker;
        // The send fails only if the caller has stopped waiting after its timeout, so the error is
        // ignored.
        drop(sender.send(call()));
    })?;

    match result.recv_timeout(timeout) {
        Ok(result) => result,
        Err(mpsc::RecvTimeoutError::Timeout) => {
            in_progress.mark_blocked(name);
            Err(timed_out(name, timeout))
        }
        Err(panicked) => Err(io::Error::other(panicked)),
    }
}

/// Accesses a path that an administrator has chosen, and that may therefore be on a network mount.
#[cfg(target_os = "linux")]
pub(crate) fn access<T: Send + 'static>(
    path: &std::path::Path,
    access: impl FnOnce(&std::path::Path) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    // Names in /dev are in memory, and can be resolved even while their disk hangs.
    if path.starts_with("/dev") {
        return access(path);
    }

    let owned = path.to_owned();
    call_sync(&path.to_string_lossy(), IO_TIMEOUT, move || access(&owned))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Duration = Duration::from_millis(20);

    #[tokio::test]
    async fn blocked_call_keeps_further_calls_from_starting_until_it_returns() {
        for (name, is_sync) in [("hung disk", false), ("hung mount", true)] {
            let (release, released) = mpsc::channel::<()>();
            let hang = move || Ok(released.recv());
            let hung =
                if is_sync { call_sync(name, SHORT, hang) } else { call(name, SHORT, hang).await };
            assert_eq!(hung.unwrap_err().kind(), io::ErrorKind::TimedOut);

            let refused = call(name, IO_TIMEOUT, || Ok(())).await.unwrap_err();
            assert_eq!(refused.to_string(), format!("{name} has not responded to an earlier call"));
            call("another disk", IO_TIMEOUT, || Ok(())).await.unwrap();

            drop(release);
            let begun = std::time::Instant::now();
            while check(name).is_err() {
                assert!(begun.elapsed() < IO_TIMEOUT);
                tokio::task::yield_now().await;
            }
        }
    }

    #[tokio::test]
    async fn dependency_that_timed_out_is_shown_and_called_again_only_in_the_next_round() {
        let (sender, shown) = mpsc::channel();
        let round = async {
            timed_out("slow disk", SHORT);
            assert!(check("slow disk").is_err() && check("fast disk").is_ok());
            failures()
        };

        let failed = in_round(move |failures| sender.send(failures).unwrap(), round).await.unwrap();
        assert_eq!(failed, "slow disk did not respond within 20ms");
        assert_eq!(shown.try_iter().collect::<Vec<_>>(), [failed]);

        assert!(in_round(drop, async { check("slow disk").is_ok() && failures().is_none() }).await);
    }
}
