//! The server as a process: arguments, logs, signals, panics and the exit code.

use std::error::Error;
use std::io::Write as _;
use std::mem::ManuallyDrop;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};
use std::sync::Arc;

use futures::FutureExt as _;
use holdfast_core::causes::with_causes;
use holdfast_core::clock::{SharedClock, SystemClock};
use holdfast_core::fs::StdFs;
use holdfast_core::hardening;
use holdfast_core::planted;
use holdfast_core::telemetry;
use holdfast_replication::raft;
use holdfast_replication::raft::Node;
use holdfast_replication::storage::panics_are_caught;
use holdfast_replication::storage::view::View;
use holdfast_state::StateVersion;
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};

use super::config::{Config, ConfigError, Sources};
use super::credentials::Credentials;
use super::error::ServeError;
use super::serve::{Listeners, Outcome, Server};
use super::threads::Threads;

/// Exit code for arguments and configuration.
const USAGE: u8 = 2;
/// Exit code for a server that could not start.
const NOT_STARTED: u8 = 1;
/// Exit code for a server that could not go on (`EX_SOFTWARE` of sysexits.h).
const FAILED: u8 = 70;

/// Runs one server of a cluster.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct ServerArgs {
    /// Where the configuration comes from.
    #[command(flatten)]
    pub sources: Sources,
    /// Stop when standard input is closed, so that a server does not outlive the program that started it.
    #[arg(long, hide = true)]
    pub exit_with_stdin: bool,
}

/// Runs a server until it is told to stop or fails. Exit code 0 means stopped in order, 2 a bad configuration, 1 that it
/// could not start, 70 that it could not go on. `knows` is the newest version of the state that it takes itself to know:
/// [`StateVersion::NEWEST`], but for tests of upgrades.
pub fn run(args: ServerArgs, knows: StateVersion) -> ExitCode {
    // The data directory has host and user names in it. Log shippers may read through the group.
    hardening::restrict_umask(0o027);
    let config = match args.sources.load() {
        Ok(config) => config,
        Err(error) => return complain(&error, USAGE),
    };
    // Files that the configuration names and that don't fit are its faults, as `config check` says too.
    let credentials = match Credentials::load(&config) {
        Ok(credentials) => credentials,
        Err(error) => return complain(&error, USAGE),
    };
    if let Err(error) = telemetry::init(config.log.format, &config.log.level, raft::QUIETER_LOG) {
        return complain(&error, USAGE);
    }
    if let Err(error) = planted::announce() {
        return complain(&error, USAGE);
    }
    if config.lock_memory
        && let Err(error) = hardening::lock_memory()
    {
        let what = format!(
            "{error}; let the server lock all its memory (LimitMEMLOCK=infinity, ulimit -l unlimited)"
        );
        return complain(&ConfigError::Key { key: "lock_memory", what }, USAGE);
    }
    if hardening::tracing_allowed() {
        tracing::warn!(
            "HOLDFAST_ALLOW_TRACING is set: this server's user may read its memory, and the keys in it"
        );
    }
    abort_on_panic();
    let threads = match Threads::start() {
        Ok(threads) => threads,
        Err(error) => return complain(&error, NOT_STARTED),
    };
    let consensus = threads.consensus().clone();
    let ended = threads.run(async {
        let stop = stop_signal(args.exit_with_stdin)?.shared();
        let ended = serve((config, credentials), consensus, knows, stop.clone()).await;
        // A thread may still use the damaged view, or go round in circles on it: only another program in this process ends that.
        if View::was_given_up() {
            if stop.now_or_never().is_some() {
                tracing::error!("the view can't be used: the next start rebuilds it");
                return Ok(Outcome::Stopped);
            }
            start_anew(&ended);
        }
        ended
    });
    match ended {
        Ok(Outcome::Stopped) => ExitCode::SUCCESS,
        Ok(Outcome::Failed(why)) => {
            telemetry::last_word(|| {
                tracing::error!(why, "the node can't go on; the process ends at once");
            });
            ExitCode::from(FAILED)
        }
        Err(error) => {
            // The unit restarts the server after NOT_STARTED, but not after USAGE.
            let is_permanent =
                matches!(error.downcast_ref(), Some(ServeError::PrivilegedPort { .. }));
            let error = with_causes(error.as_ref());
            telemetry::last_word(|| tracing::error!(error, "the server can't start"));
            ExitCode::from(if is_permanent { USAGE } else { NOT_STARTED })
        }
    }
}

/// Comes back only if that fails.
fn start_anew(ended: &Result<Outcome, Box<dyn Error + Send + Sync>>) {
    let error = match ended {
        Ok(Outcome::Stopped) => return,
        Ok(Outcome::Failed(why)) => why.clone(),
        Err(error) => with_causes(error.as_ref()),
    };
    tracing::error!(error, "restarting the server in the same process");
    let failed = Command::new("/proc/self/exe").args(std::env::args_os().skip(1)).exec();
    tracing::error!(error = %failed, "restarting the server failed");
}

async fn serve(
    (config, credentials): (Config, Credentials),
    consensus: Handle,
    knows: StateVersion,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<Outcome, Box<dyn Error + Send + Sync>> {
    let clock: SharedClock = Arc::new(SystemClock);
    let listeners = Listeners::bind(&config).await?;
    let node = Node::start(StdFs, config.node_options(knows), Arc::clone(&clock));
    let node = consensus.spawn(node).await??;
    // After a fault nothing is closed any more: the view's engine syncs its file then, which fails on a failed disk, and panics.
    let open = ManuallyDrop::new(node.clone());
    let ended = Server::new(config, node, credentials, clock).serve(listeners, stop).await;
    if !matches!(ended, Ok(Outcome::Failed(_))) {
        drop(ManuallyDrop::into_inner(open));
    }
    Ok(ended?)
}

/// Done at SIGTERM or SIGINT, or when standard input ends.
fn stop_signal(with_stdin: bool) -> std::io::Result<impl Future<Output = ()> + Send> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => tracing::info!("stopping: received SIGTERM"),
            _ = interrupt.recv() => tracing::info!("stopping: received SIGINT"),
            () = end_of_stdin(), if with_stdin => tracing::info!("stopping: standard input was closed"),
        }
    })
}

/// Reads standard input to its end, on a thread of its own: such a read can't be given up.
async fn end_of_stdin() {
    let (ended, end) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        drop(std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink()));
        drop(ended);
    });
    // It is never sent to: that it is dropped is the signal.
    drop::<Result<(), _>>(end.await);
}

/// A panic ends the process: a server with a dead task in it must not look alive. But for those of the view's engine on damaged
/// files, which are caught where they come up, and for one that says nothing of this server ([`of_a_lost_lead`]).
fn abort_on_panic() {
    std::panic::set_hook(Box::new(|info| {
        let place = info.location().map(ToString::to_string).unwrap_or_default();
        let said = info.payload_as_str().unwrap_or("no message");
        if panics_are_caught() {
            tracing::error!(place, said, "the view's engine can't read its files");
            return;
        }
        if of_a_lost_lead(&place, said) {
            tracing::info!("a stream to a follower ended: this node is no longer the leader");
            return;
        }
        if of_a_failed_disk(&place, said) {
            telemetry::last_word(|| {
                let why = format!("the view's disk failed: {said}");
                tracing::error!(place, why, "the node can't go on; the process ends at once");
            });
            std::process::exit(FAILED.into());
        }
        telemetry::last_word(|| {
            tracing::error!(place, said, "panic; the process ends at once");
        });
        std::process::abort();
    }));
}

/// Openraft asserts that what it is about to send to a follower is no reversed range. A node that has just lost the lead may have cut
/// its log back to the new leader's before its streams are told to end: one of them then asks for entries that are no more, and
/// fails that assertion. It has sent nothing, and is of no use any more; the next lead begins new streams.
fn of_a_lost_lead(place: &str, said: &str) -> bool {
    place.contains("/openraft-")
        && place.contains("/src/replication/stream_state.rs:")
        && said.contains("read_log_entries received reversed range")
}

/// The view's engine takes it for impossible that some calls to the disk fail, above all the sync when it is closed.
fn of_a_failed_disk(place: &str, said: &str) -> bool {
    place.contains("/sled-") && said.contains("Os { code: ")
}

fn complain(error: &dyn Error, code: u8) -> ExitCode {
    // Nothing is left to try if standard error is closed.
    drop(writeln!(std::io::stderr().lock(), "error: {}", with_causes(error)));
    ExitCode::from(code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_assertion_of_the_consensus_is_passed_over_and_no_other_panic() {
        let openraft = "/registry/openraft-0.10.0-alpha.37/src/replication/stream_state.rs:228:13";
        let reversed = "assertion `left == right` failed: read_log_entries received reversed range: start(9) > \
                        end(7), log_id_range: (T1-N1.8, T1-N1.6]";
        assert!(of_a_lost_lead(openraft, reversed));
        assert!(!of_a_lost_lead(openraft, "assertion failed: self.is_leader()"));
        assert!(!of_a_lost_lead("src/raft/network.rs:1:1", reversed));
    }

    #[test]
    fn a_disk_that_fails_under_the_views_engine_is_told_from_a_fault_of_the_program() {
        let sled = "/registry/sled-0.34.7/src/pagecache/logger.rs:467:41";
        let failed = "called `Result::unwrap()` on an `Err` value: Os { code: 5, kind: Uncategorized, message: \
                      \"Input/output error\" }";
        assert!(of_a_failed_disk(sled, failed));
        assert!(!of_a_failed_disk(sled, "called `Option::unwrap()` on a `None` value"));
        assert!(!of_a_failed_disk("src/replication/storage/wal/writer.rs:1:1", failed));
    }
}
