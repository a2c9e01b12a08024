//! The agent as a service: rounds at their times, orders in between, and an end at any moment.
//!
//! Whatever the servers, the disk or cryptsetup do, it stays: what is wrong stands in the status and, once, in the log. It calls the
//! servers when a report is due, and while something waits for them in pauses that grow.

use std::sync::Arc;
use std::time::Duration;

use holdfast_client::console::{CliError, Done, Exit};
use holdfast_core::clock::{Clock as _, SystemClock};
use parking_lot::Mutex;
use rand::Rng as _;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::config::Config;
use super::control::{self, Task};
use super::courier::Obstacle;
use super::engine::{Agent, Rest, SharedStatus};
use super::pace::Pace;
use super::platform::{self, Stop, notify};
use super::status::Status;

/// Orders that may wait.
const ORDERS: usize = 8;
/// Pause before the agent tries again to take what this machine keeps.
const REOPEN: Duration = Duration::from_secs(60);

/// How often it is looked how far an encryption has come.
const PROGRESS: Duration = Duration::from_secs(15);

/// Pause after something has failed on this machine.
const AGAIN: Duration = Duration::from_secs(15 * 60);

/// Why no server is called at first.
const STARTED: &str = "the agent has just started, and calls the servers somewhat later, so that machines that start together do not call together";

/// Runs until it is told to stop.
pub(super) async fn run(config: Config) -> Done {
    let mut stop = Stop::new()?;
    let status: SharedStatus = Arc::new(Mutex::new(Status::default()));
    let listener = platform::listen(&config.socket).await?;
    let (orders, inbox) = mpsc::channel(ORDERS);
    let control = tokio::spawn(control::serve(listener, Arc::clone(&status), orders));
    notify("READY=1");
    // What is dropped here may be anywhere: every step can be cut off, and cryptsetup ends with whoever has started it.
    let ended = tokio::select! {
        ended = work(&config, status, inbox) => ended,
        () = stop.wait() => {
            notify("STOPPING=1");
            tracing::info!("stopping");
            Ok(Exit::Ok)
        }
    };
    control.abort();
    platform::remove(&config.socket);
    ended
}

async fn work(config: &Config, status: SharedStatus, mut inbox: mpsc::Receiver<Task>) -> Done {
    let mut schedule = Schedule::new(config);
    loop {
        let error = match Agent::open(config, Arc::clone(&status)) {
            Ok(mut agent) => {
                steer(&mut agent, &mut schedule, &mut inbox).await;
                "the disk has failed".to_owned()
            }
            // Also if a command is at work, which ends some time. A second service was told from it at the socket.
            Err(error) => error.to_string(),
        };
        if status.lock().fault("state", Some(error.clone()), SystemClock.now()) {
            tracing::error!(error, "the agent can't work; retrying every minute");
        }
        refuse_for(REOPEN, &mut inbox, &error).await;
    }
}

/// Rounds and orders, for as long as the disk takes what has come of them.
async fn steer(agent: &mut Agent, schedule: &mut Schedule, inbox: &mut mpsc::Receiver<Task>) {
    agent.settle().await;
    // What needs no server, such as an encryption that was cut off, goes on at once.
    agent.hold_back(schedule.held_back());
    let rest = agent.round(false).await.map_err(|error| error.to_string());
    schedule.after(false, &rest);
    while !agent.is_broken() {
        schedule.every = agent.report_every();
        agent.tell_next(schedule.next.saturating_duration_since(Instant::now()));
        let task = tokio::select! {
            Some(task) = inbox.recv() => Some(task),
            () = agent.work_done() => {
                // The servers are to know that a volume is encrypted.
                if schedule.may_call {
                    schedule.report_at = Instant::now();
                }
                None
            }
            () = tokio::time::sleep_until(schedule.next) => None,
        };
        let report = schedule.begin(task.is_some());
        agent.hold_back(schedule.held_back());
        match task {
            None => {
                let rest = agent.round(report).await.map_err(|error| error.to_string());
                schedule.every = agent.report_every();
                schedule.after(report, &rest);
            }
            Some(Task { order, given, answer }) => {
                let report = order.reports();
                let rest = agent.execute(order, given).await.transpose();
                if let Some(rest) = &rest {
                    // One that fails may not have come to its report.
                    schedule.after(report && rest.is_ok(), rest);
                }
                // It may not have waited for it.
                drop(answer.send(rest.transpose().map(drop)));
            }
        }
    }
}

/// Answers orders with what is wrong, until it is time to try again.
async fn refuse_for(pause: Duration, inbox: &mut mpsc::Receiver<Task>, why: &str) {
    let refuse = async {
        while let Some(task) = inbox.recv().await {
            drop(task.answer.send(Err(CliError::failed(why))));
        }
        std::future::pending::<()>().await;
    };
    // That it never ends by itself is what is wanted.
    drop(tokio::time::timeout(pause, refuse).await);
}

/// When the next round is.
struct Schedule {
    every: Duration,
    report_at: Instant,
    next: Instant,
    pace: Pace,
    /// Whether it is time to call servers at all.
    may_call: bool,
    /// Whether the round that is under way may call them.
    calling: bool,
    /// Until when they are left alone after they have failed, and how they did.
    away: Option<(Instant, String)>,
}

impl Schedule {
    /// Machines that start together do not call together.
    fn new(config: &Config) -> Self {
        let jitter = Duration::from_secs(config.report.jitter_s);
        let first = Instant::now() + jitter.mul_f64(rand::rng().random_range(0.0..=1.0));
        let every = Duration::from_secs(config.report.every_s);
        let may_call = jitter.is_zero();
        let (pace, calling) = (Pace::default(), may_call);
        Self { every, report_at: first, next: first, pace, may_call, calling, away: None }
    }

    /// A round begins, by itself or since somebody has ordered it. Says whether a report is due.
    ///
    /// One that is for this machine alone, such as to see how far an encryption has come, leaves servers alone that are away.
    fn begin(&mut self, ordered: bool) -> bool {
        let now = Instant::now();
        let report = now >= self.report_at;
        self.may_call |= report || ordered;
        let is_time = self.away.as_ref().is_none_or(|(until, _)| now >= *until);
        self.calling = self.may_call && (report || ordered || is_time);
        report
    }

    /// Why the round that is under way may not call servers; `None` if it may.
    fn held_back(&self) -> Option<&str> {
        let why = self.away.as_ref().map_or(STARTED, |(_, why)| why);
        (!self.calling).then_some(why)
    }

    /// While something waits for the servers they are asked again in pauses that grow, and otherwise when the next report is due.
    fn after<E>(&mut self, reported: bool, rest: &Result<Rest, E>) {
        let now = Instant::now();
        if reported {
            self.report_at = now + self.every;
        }
        let soon = match rest {
            Ok(rest) if rest.encrypting => Some(now + PROGRESS),
            Ok(rest) if rest.failed => Some(now + AGAIN),
            Ok(_) => None,
            // The disk is full, say.
            Err(_) => Some(now + AGAIN),
        };
        // A round that has called nobody has learned nothing of them.
        if self.calling || reported {
            let obstacle = rest.as_ref().ok().and_then(|rest| rest.obstacle.as_ref());
            self.away = obstacle.map(|obstacle| {
                let pause = self.pace.failed(obstacle.retry_after, &mut rand::rng());
                tracing::debug!(?pause, why = obstacle.what, "backoff until the next call");
                (now + pause, why_away(obstacle))
            });
            if self.away.is_none() {
                self.pace.succeeded();
            }
        }
        let next =
            self.away.as_ref().map_or(self.report_at, |(until, _)| self.report_at.min(*until));
        self.next = soon.map_or(next, |soon| soon.min(next));
    }
}

/// Why the servers are left alone, for a volume that wants something of them meanwhile.
fn why_away(obstacle: &Obstacle) -> String {
    let what = &obstacle.what;
    if obstacle.partial {
        format!("the next call to the servers waits (backoff), since they did not accept {what}")
    } else {
        what.clone()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that can't go on has failed")]
mod tests {
    use holdfast_client::ErrorKind;
    use holdfast_core::domain::DeviceId;
    use uuid::Uuid;

    use super::*;
    use crate::config::tests::config;

    const REPORT: Duration = Duration::from_secs(5400);

    fn rest(obstacle: Option<Option<Duration>>) -> Result<Rest, ()> {
        let obstacle = obstacle.map(|retry_after| Obstacle {
            kind: ErrorKind::Unavailable,
            what: "no majority".to_owned(),
            retry_after,
            partial: false,
        });
        Ok(Rest { obstacle, encrypting: false, failed: false })
    }

    #[tokio::test(start_paused = true)]
    async fn machines_that_start_together_call_at_any_time_within_the_jitter_and_then_regularly() {
        let (_dir, config) = config();
        let (now, mut early, mut late) = (Instant::now(), 0, 0);
        for _ in 0..200 {
            let mut schedule = Schedule::new(&config);
            assert!(!schedule.may_call && schedule.next <= now + REPORT);
            let first = schedule.next - now;
            (early, late) =
                (early + u32::from(first < REPORT / 4), late + u32::from(first > REPORT * 3 / 4));
            // What waits for servers is no reason to call them before that.
            schedule.after(false, &rest(Some(None)));
            assert_eq!(schedule.next - now, first);
            schedule.after(true, &rest(None));
            assert_eq!(schedule.next - now, REPORT);
        }
        assert!(early > 20 && late > 20, "{early} {late}");
    }

    #[tokio::test(start_paused = true)]
    async fn during_an_outage_the_pauses_grow_and_what_a_server_asks_for_is_waited() {
        let (_dir, mut config) = config();
        config.report.jitter_s = 0;
        let mut schedule = Schedule::new(&config);
        schedule.after(true, &rest(None));
        let begun = Instant::now();
        let mut rounds = 0;
        while begun.elapsed() < Duration::from_secs(5000) {
            schedule.after(false, &rest(Some(None)));
            tokio::time::sleep_until(schedule.next).await;
            rounds += 1;
        }
        assert!((8..=60).contains(&rounds), "{rounds} rounds in 5000 s");
        schedule.after(true, &rest(Some(Some(Duration::from_secs(600)))));
        assert!(schedule.next - Instant::now() >= Duration::from_secs(600));
        assert!(schedule.next <= schedule.report_at);
    }

    #[tokio::test(start_paused = true)]
    async fn servers_that_are_away_are_not_called_more_often_while_a_volume_is_encrypted() {
        let (_dir, mut config) = config();
        config.report.jitter_s = 0;
        let mut schedule = Schedule::new(&config);
        schedule.after(true, &rest(None));
        let encrypting = rest(Some(None)).map(|rest| Rest { encrypting: true, ..rest });
        let (begun, mut rounds, mut calls) = (Instant::now(), 0, 0);
        while begun.elapsed() < Duration::from_secs(5000) {
            let report = schedule.begin(false);
            rounds += 1;
            calls += u32::from(schedule.held_back().is_none());
            schedule.after(report, &encrypting);
            tokio::time::sleep_until(schedule.next).await;
        }
        assert!(rounds >= 300 && (8..=60).contains(&calls), "{calls} calls in {rounds} rounds");
        schedule.begin(true);
        assert_eq!(schedule.held_back(), None, "what is ordered is done at once");
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_fault_of_this_machine_it_is_tried_again_long_before_the_next_report() {
        let (_dir, mut config) = config();
        config.report.jitter_s = 0;
        let mut schedule = Schedule::new(&config);
        schedule.after(true, &Err("the disk is full"));
        assert_eq!(schedule.next - Instant::now(), AGAIN);
    }

    #[tokio::test(start_paused = true)]
    async fn a_command_that_is_at_work_does_not_end_the_service_which_tries_again() {
        let (_dir, mut config) = config();
        config.device_id = Some(DeviceId::new(Uuid::from_u128(7)));
        let _command = Agent::open(&config, SharedStatus::default()).unwrap();
        let status = SharedStatus::default();
        let (_orders, inbox) = mpsc::channel(1);
        let service = work(&config, Arc::clone(&status), inbox);
        assert!(tokio::time::timeout(REOPEN * 3, service).await.is_err());
        let fault = status.lock().faults.first().cloned().unwrap();
        assert!(fault.what.contains("another agent is running"), "{fault:?}");
    }
}
