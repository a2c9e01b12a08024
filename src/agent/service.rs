//! The agent as a service: it runs scheduled reconciliation rounds, handles control requests
//! between them, and can be stopped at any moment.
//!
//! The service keeps running whatever the servers, the disk or cryptsetup do. Faults appear in the
//! status and are logged once. It contacts the servers when a report is due, and with exponential
//! backoff while a delivery is pending.
//!
//! - [`engine`] assembles the agent from its parts, and executes one round or request.
//! - [`control`] is the channel through which root's commands reach the service.
//! - [`prompt`] is the channel through which a user without privileges answers the service.

pub(crate) mod control;
pub(crate) mod engine;
pub(crate) mod prompt;
mod users;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use holdfast_client::console::{CliError, CommandResult, Exit};
use holdfast_core::backoff::Backoff;
use holdfast_core::clock::{Clock as _, SystemClock};
use parking_lot::Mutex;
use rand::RngExt as _;
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::control::ControlTask;
use self::engine::{Agent, RoundOutcome, SharedStatus};
use self::prompt::server::SharedPrompts;
use self::users::UserChannel;
use self::worker::Worker;
use crate::config::Config;
use crate::decisions::report::run_id;
use crate::decisions::status::Component;
use crate::decisions::status::Status;
use crate::platform::{self, ShutdownSignal, notify};
use crate::servers::backoff::CALL_BACKOFF;
use crate::servers::enrolment::pending_setup_path;
use crate::servers::uploader::DeliveryError;

/// Maximum number of queued control requests.
const MAX_QUEUED_REQUESTS: usize = 8;
/// Delay before the agent retries opening its local state.
const REOPEN_DELAY: Duration = Duration::from_secs(60);

/// Interval between polls of an encryption's progress.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_secs(15);

/// Delay before the next reconciliation round after a local failure, such as a full disk.
const LOCAL_RETRY_DELAY: Duration = Duration::from_secs(15 * 60);

/// The reason reported while the first call is delayed by the startup jitter.
const STARTUP_DELAY_REASON: &str = "the agent has just started, and delays its first call to the \
     servers, so that machines that boot together do not all call at once";

/// Creates a runtime with a single thread: the agent mostly sleeps, and should have a small
/// footprint.
pub(crate) fn runtime() -> Result<tokio::runtime::Runtime, CliError> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CliError::failed(format!("starting the runtime: {error}")))
}

/// Runs the agent as a service, with its control socket, until a shutdown signal arrives.
pub(crate) async fn run(config: Config) -> CommandResult {
    let mut stop = ShutdownSignal::new()?;
    let status: SharedStatus = Arc::new(Mutex::new(Status::default()));

    let listener = platform::listen(&config.socket).await?;
    let (tasks, inbox) = mpsc::channel(MAX_QUEUED_REQUESTS);
    let control = tokio::spawn(control::serve(listener, Arc::clone(&status), tasks));

    let user_socket = prompt::socket_path(&config.socket);
    let listener = platform::listen_for_users(&user_socket).await?;
    let prompts = SharedPrompts::default();
    let (requests, user_inbox) = mpsc::channel(prompt::server::MAX_CONNECTIONS);
    let users = UserChannel::new(user_inbox, Arc::clone(&prompts));
    let prompt_server = tokio::spawn(prompt::server::serve(listener, prompts, requests));

    let heartbeat = tokio::spawn(run_id::keep_alive());
    notify("READY=1");

    // The work future may be dropped at any point: every step can be interrupted, and cryptsetup is
    // terminated with its caller.
    let worker_config = config.clone();
    let worker_status = Arc::clone(&status);
    let mut worker = Worker::start(move || async move {
        run_agent(&worker_config, worker_status, inbox, users).await
    })?;
    let outcome = tokio::select! {
        outcome = worker.supervise(&status) => outcome,
        () = stop.wait() => {
            notify("STOPPING=1");
            tracing::info!("stopping");
            worker.stop().await;
            Ok(Exit::Ok)
        }
    };

    control.abort();
    prompt_server.abort();
    heartbeat.abort();
    platform::remove(&user_socket);
    platform::remove(&config.socket);
    outcome
}

async fn run_agent(
    config: &Config,
    status: SharedStatus,
    mut inbox: mpsc::Receiver<ControlTask>,
    mut users: UserChannel,
) -> CommandResult {
    let mut schedule = Schedule::new(config);
    loop {
        let error = match Agent::open(config, Arc::clone(&status)) {
            Ok(mut agent) => {
                // Logins are recorded during a round too, which may take minutes.
                let logins = agent.login_history();
                tokio::select! {
                    () = run_rounds(&mut agent, &mut schedule, &mut inbox, &mut users) => {}
                    never = logins.watch() => match never {},
                }
                "the disk has failed".to_owned()
            }
            // Opening also fails while a command holds the state, so it is retried until the
            // command has finished. The holder cannot be a second service, because binding the
            // socket would have failed.
            Err(error) => error.to_string(),
        };

        let is_new_fault =
            status.lock().set_fault(Component::State, Some(error.clone()), SystemClock.now());
        if is_new_fault {
            tracing::error!(
                error,
                event = "agent.state_unavailable",
                "the agent can't work; retrying every minute"
            );
        }

        users.withdraw();
        refuse_for(REOPEN_DELAY, &mut inbox, &mut users, &error).await;
    }
}

/// Runs rounds and handles control requests until a disk failure breaks the spool.
async fn run_rounds(
    agent: &mut Agent,
    schedule: &mut Schedule,
    inbox: &mut mpsc::Receiver<ControlTask>,
    users: &mut UserChannel,
) {
    agent.recover().await;
    // Work that needs no server, such as an interrupted encryption, resumes immediately.
    agent.defer_calls(schedule.deferral_reason());
    let is_report_due = false;
    let outcome = agent.round(is_report_due).await.map_err(|error| error.to_string());
    schedule.finish_round(is_report_due, &outcome);

    // With a broken spool, the loop still continues if a report is due. A report needs no disk, and
    // must be sent even if the disk breaks the spool after each start.
    while !agent.is_broken() || Instant::now() >= schedule.report_at {
        users.publish(agent, schedule);
        schedule.report_interval = agent.report_interval();
        agent.set_next_round(schedule.next.saturating_duration_since(Instant::now()));

        let task = tokio::select! {
            Some(task) = inbox.recv() => Some(task),
            Some(task) = users.inbox.recv() => {
                users.execute(task, agent, schedule).await;
                continue;
            }
            () = agent.encryption_finished() => {
                // Report now, so that the servers learn that a volume is encrypted.
                if schedule.may_call {
                    schedule.report_at = Instant::now();
                }
                None
            }
            () = tokio::time::sleep_until(schedule.next) => None,
        };

        let is_requested = task.is_some();
        let is_report_due = schedule.begin_round(is_requested);
        agent.defer_calls(schedule.deferral_reason());
        match task {
            None => {
                let outcome = agent.round(is_report_due).await.map_err(|error| error.to_string());
                schedule.report_interval = agent.report_interval();
                schedule.finish_round(is_report_due, &outcome);
            }
            Some(ControlTask { request, input, reply }) => {
                let sends_report = request.sends_report();
                let outcome = agent.execute(request, input).await.transpose();
                if let Some(outcome) = &outcome {
                    // The report counts as sent only on success, because a request may fail before
                    // it reports.
                    schedule.finish_round(sends_report && outcome.is_ok(), outcome);
                }

                let response = match outcome {
                    Some(Err(error)) => Err(error),
                    Some(Ok(_)) | None => Ok(()),
                };
                // The client may have stopped waiting for the response.
                drop(reply.send(response));
            }
        }
    }
}

/// Rejects all requests with the given error until `pause` has elapsed.
async fn refuse_for(
    pause: Duration,
    inbox: &mut mpsc::Receiver<ControlTask>,
    users: &mut UserChannel,
    reason: &str,
) {
    let refuse = async {
        loop {
            tokio::select! {
                Some(task) = inbox.recv() => drop(task.reply.send(Err(CliError::failed(reason)))),
                Some(task) = users.inbox.recv() => {
                    drop(task.reply.send(Err(CliError::failed(reason))));
                }
                else => break,
            }
        }
        std::future::pending::<()>().await;
    };
    // `refuse` never completes, so the timeout is the expected outcome.
    drop(tokio::time::timeout(pause, refuse).await);
}

/// The schedule of reconciliation rounds.
struct Schedule {
    report_interval: Duration,
    report_at: Instant,
    next: Instant,
    backoff: Backoff,
    /// True once the agent may call the servers: after the startup jitter has elapsed or a control
    /// request has arrived.
    may_call: bool,
    /// True if the current round may call the servers.
    calling: bool,
    /// The backoff after a failed call; `None` if there is none.
    deferral: Option<Deferral>,
}

/// A period after a failed call during which the servers are not called again.
struct Deferral {
    until: Instant,
    reason: String,
}

impl Schedule {
    /// Creates a schedule with a random initial delay, so that machines that boot together do not
    /// call the servers together.
    fn new(config: &Config) -> Self {
        // A device that has just been set up gets no delay, so that its first key is escrowed at
        // once.
        let is_new = pending_setup_path(&config.state_dir).exists();
        let jitter = Duration::from_secs(if is_new { 0 } else { config.report.jitter_s });
        let first_call = Instant::now() + jitter.mul_f64(rand::rng().random_range(0.0..=1.0));
        let report_interval = Duration::from_secs(config.report.every_s);
        let may_call = jitter.is_zero();
        let backoff = CALL_BACKOFF;
        let calling = may_call;

        Self {
            report_interval,
            report_at: first_call,
            next: first_call,
            backoff,
            may_call,
            calling,
            deferral: None,
        }
    }

    /// Starts a round, either scheduled or requested by a user. Returns true if a report is due.
    ///
    /// A purely local round, such as a poll of the encryption progress, does not call the servers
    /// during a backoff.
    fn begin_round(&mut self, is_requested: bool) -> bool {
        let now = Instant::now();
        let is_report_due = now >= self.report_at;
        if is_report_due || is_requested {
            self.may_call = true;
        }
        let has_backoff_ended = self.deferral.as_ref().is_none_or(|deferral| now >= deferral.until);
        self.calling = self.may_call && (is_report_due || is_requested || has_backoff_ended);

        is_report_due
    }

    /// Returns why the current round may not call the servers; `None` if it may.
    fn deferral_reason(&self) -> Option<&str> {
        let reason = self
            .deferral
            .as_ref()
            .map_or(STARTUP_DELAY_REASON, |deferral| deferral.reason.as_str());
        if self.calling { None } else { Some(reason) }
    }

    /// Schedules the next round. While a delivery is pending, the servers are retried with
    /// exponential backoff; otherwise they are called when the next report is due.
    fn finish_round<E>(&mut self, reported: bool, outcome: &Result<RoundOutcome, E>) {
        let now = Instant::now();
        if reported {
            self.report_at = now + self.report_interval;
        }

        let local_retry_at = match outcome {
            Ok(outcome) if outcome.encrypting => Some(now + PROGRESS_POLL_INTERVAL),
            Ok(outcome) if outcome.failed => Some(now + LOCAL_RETRY_DELAY),
            Ok(_) => None,
            Err(_) => Some(now + LOCAL_RETRY_DELAY),
        };

        // The backoff is updated only after a round that could call the servers. Any other round
        // says nothing about their availability.
        if self.calling || reported {
            let delivery_error =
                outcome.as_ref().ok().and_then(|outcome| outcome.delivery_error.as_ref());
            self.update_backoff(delivery_error, now);
        }

        let next_call = match &self.deferral {
            Some(deferral) => self.report_at.min(deferral.until),
            None => self.report_at,
        };
        self.next = local_retry_at.map_or(next_call, |retry_at| retry_at.min(next_call));
    }

    /// Defers the next call after a delivery error, and ends the backoff if there was none.
    fn update_backoff(&mut self, delivery_error: Option<&DeliveryError>, now: Instant) {
        let Some(delivery_error) = delivery_error else {
            self.deferral = None;
            self.backoff.reset();
            return;
        };

        let pause =
            self.backoff.next_with_full_jitter(delivery_error.retry_after, &mut rand::rng());
        tracing::debug!(?pause, why = delivery_error.message, "backoff until the next call");
        self.deferral =
            Some(Deferral { until: now + pause, reason: backoff_reason(delivery_error) });
    }
}

/// Returns the reason for the backoff, shown for a volume that needs the servers in the meantime.
fn backoff_reason(delivery_error: &DeliveryError) -> String {
    let message = &delivery_error.message;
    if delivery_error.partial {
        format!("the next call to the servers waits (backoff), since they did not accept {message}")
    } else {
        message.clone()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a panic fails the test")]
mod tests {
    use holdfast_client::ErrorKind;

    use super::*;
    use crate::config::tests::config;

    const REPORT_INTERVAL: Duration = Duration::from_secs(5400);

    fn outcome(delivery_error: Option<Option<Duration>>) -> Result<RoundOutcome, ()> {
        let delivery_error = delivery_error.map(|retry_after| DeliveryError {
            kind: ErrorKind::Unavailable,
            message: "no majority".to_owned(),
            retry_after,
            partial: false,
        });
        Ok(RoundOutcome { delivery_error, encrypting: false, failed: false })
    }

    #[tokio::test(start_paused = true)]
    async fn first_call_is_spread_over_the_jitter_and_later_calls_are_regular() {
        let (_dir, config) = config();
        let now = Instant::now();
        let mut early = 0;
        let mut late = 0;
        for _ in 0..200 {
            let mut schedule = Schedule::new(&config);
            assert!(!schedule.may_call && schedule.next <= now + REPORT_INTERVAL);
            let first = schedule.next - now;
            early += u32::from(first < REPORT_INTERVAL / 4);
            late += u32::from(first > REPORT_INTERVAL * 3 / 4);

            // A pending delivery does not bring the first call forward.
            schedule.finish_round(false, &outcome(Some(None)));
            assert_eq!(schedule.next - now, first);
            schedule.finish_round(true, &outcome(None));
            assert_eq!(schedule.next - now, REPORT_INTERVAL);
        }

        assert!(early > 20 && late > 20, "{early} {late}");
    }

    #[tokio::test(start_paused = true)]
    async fn device_that_has_just_been_set_up_calls_the_servers_at_once() {
        let (_dir, config) = config();
        crate::config::tests::write(&pending_setup_path(&config.state_dir), "");
        let schedule = Schedule::new(&config);
        assert!(schedule.may_call && schedule.next == Instant::now());
    }

    #[tokio::test(start_paused = true)]
    async fn backoff_grows_during_an_outage_and_honours_retry_after() {
        let (_dir, mut config) = config();
        config.report.jitter_s = 0;
        let mut schedule = Schedule::new(&config);
        schedule.finish_round(true, &outcome(None));

        let begun = Instant::now();
        let mut rounds = 0;
        while begun.elapsed() < Duration::from_secs(5000) {
            schedule.finish_round(false, &outcome(Some(None)));
            tokio::time::sleep_until(schedule.next).await;
            rounds += 1;
        }

        assert!((8..=60).contains(&rounds), "{rounds} rounds in 5000 s");

        schedule.finish_round(true, &outcome(Some(Some(Duration::from_secs(600)))));
        assert!(schedule.next - Instant::now() >= Duration::from_secs(600));
        assert!(schedule.next <= schedule.report_at);
    }

    #[tokio::test(start_paused = true)]
    async fn encryption_polling_does_not_bypass_the_backoff() {
        let (_dir, mut config) = config();
        config.report.jitter_s = 0;
        let mut schedule = Schedule::new(&config);
        schedule.finish_round(true, &outcome(None));

        let encrypting =
            outcome(Some(None)).map(|outcome| RoundOutcome { encrypting: true, ..outcome });

        let begun = Instant::now();
        let mut rounds = 0;
        let mut calls = 0;
        while begun.elapsed() < Duration::from_secs(5000) {
            let report = schedule.begin_round(false);
            rounds += 1;
            calls += u32::from(schedule.deferral_reason().is_none());
            schedule.finish_round(report, &encrypting);
            tokio::time::sleep_until(schedule.next).await;
        }

        assert!(rounds >= 300 && (8..=60).contains(&calls), "{calls} calls in {rounds} rounds");

        schedule.begin_round(true);
        assert_eq!(schedule.deferral_reason(), None, "what is ordered is done at once");
    }

    #[tokio::test(start_paused = true)]
    async fn local_failure_is_retried_long_before_the_next_report() {
        let (_dir, mut config) = config();
        config.report.jitter_s = 0;
        let mut schedule = Schedule::new(&config);

        schedule.finish_round(true, &Err("the disk is full"));
        assert_eq!(schedule.next - Instant::now(), LOCAL_RETRY_DELAY);
    }

    #[tokio::test(start_paused = true)]
    async fn service_keeps_retrying_while_a_command_holds_the_state() {
        let (_dir, config) = config();
        let _command = Agent::open(&config, SharedStatus::default()).unwrap();
        let status = SharedStatus::default();
        let (_orders, inbox) = mpsc::channel(1);
        let users = UserChannel::new(mpsc::channel(1).1, SharedPrompts::default());

        let service = run_agent(&config, Arc::clone(&status), inbox, users);
        assert!(tokio::time::timeout(REOPEN_DELAY * 3, service).await.is_err());

        let fault = status.lock().faults.first().cloned().unwrap();
        assert!(fault.what.contains("another agent is running"), "{fault:?}");
    }
}
