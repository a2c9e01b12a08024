//! Executes the requests of the prompt channel between rounds, and decides which prompts are shown.

use std::time::Duration;

use holdfast_client::console::Exit;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::Schedule;
use crate::service::engine::Agent;
use crate::service::prompt::server::{SharedPrompts, UserTask};
use crate::service::prompt::{AttemptLimiter, Peer, Reply, UserRequest};
use crate::state::unlock_changes::Author;

/// Minimum interval between two reports that users cause by asking for the prompts.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// The service's state of the prompt channel.
pub(super) struct UserChannel {
    pub(super) inbox: mpsc::Receiver<UserTask>,
    prompts: SharedPrompts,
    seat_attempts: AttemptLimiter,
    /// The limit for clients without a seat. It is separate, so that they cannot lock out the user
    /// at the computer.
    other_attempts: AttemptLimiter,
    /// When a user last caused a report; `None` if none has.
    refreshed_at: Option<Instant>,
    /// True if the last round that could call the servers did not reach them.
    is_offline: bool,
}

impl UserChannel {
    pub(super) fn new(inbox: mpsc::Receiver<UserTask>, prompts: SharedPrompts) -> Self {
        Self {
            inbox,
            prompts,
            seat_attempts: AttemptLimiter::default(),
            other_attempts: AttemptLimiter::default(),
            refreshed_at: None,
            is_offline: false,
        }
    }

    /// Publishes the prompts after a round, without those that need unreachable servers.
    pub(super) fn publish(&mut self, agent: &Agent, schedule: &Schedule) {
        if schedule.calling {
            self.is_offline = !agent.has_reached_servers();
        }

        let (passphrases, mut prompts): (Vec<_>, Vec<_>) = agent
            .prompts()
            .iter()
            .filter(|prompt| !(self.is_offline && prompt.kind.needs_servers()))
            .cloned()
            .partition(|prompt| prompt.kind.sets_passphrase());

        // One new passphrase covers all volumes that the boot needs, so the user is asked once.
        prompts.extend(passphrases.into_iter().min_by_key(|prompt| prompt.kind));
        *self.prompts.lock() = prompts;
    }

    /// Withdraws all prompts, because the agent cannot act on an answer.
    pub(super) fn withdraw(&self) {
        self.prompts.lock().clear();
    }

    /// Executes a user's request. A secret that is accepted is used at once, in a round that the
    /// user does not wait for.
    pub(super) async fn execute(
        &mut self,
        task: UserTask,
        agent: &mut Agent,
        schedule: &mut Schedule,
    ) {
        let UserTask { request, answer, peer, author, reply } = task;
        let has_secret =
            !matches!(request, UserRequest::List | UserRequest::Refresh | UserRequest::CheckSeat);
        // PIN answers are not limited: a new PIN is not a guess at a secret, and the recovery
        // password that may accompany it is too long to guess.
        let is_pin = matches!(request, UserRequest::Answer { kind, .. } if kind.is_pin());
        let is_limited = has_secret && !is_pin && peer == Peer::User;
        let is_at_seat = author.is_some();
        let author = author.unwrap_or(Author::Unknown);

        let admission = if is_limited { self.attempts(is_at_seat).check() } else { Ok(()) };
        let outcome = match (admission, request) {
            (Err(error), _) => Err(error),
            (_, UserRequest::List | UserRequest::Refresh | UserRequest::CheckSeat) => {
                Ok(self.refresh(agent, schedule).await)
            }
            (_, UserRequest::Answer { kind, volume }) => {
                agent.answer(kind, volume, answer, author).await
            }
            (_, UserRequest::PlanPassphrase) => agent.plan_passphrase(answer).await,
            (_, UserRequest::SetPassphrase { remove_slots }) => {
                agent.set_passphrase(answer, &remove_slots, author).await
            }
        };

        // Any failed test counts as a wrong attempt, not only a wrong secret, because a user can
        // make cryptsetup fail by leaving it short of memory. `NotFound` does not count, because an
        // answer without a pending prompt is never tested.
        if is_limited
            && let Err(error) = &outcome
            && !matches!(error.exit(), Exit::Unavailable | Exit::NotFound)
        {
            self.attempts(is_at_seat).record_failure();
            tracing::warn!(
                %error,
                event = "agent.user_secret_refused",
                "a user's answer was refused"
            );
        }

        // A PIN that Windows has refused also causes a report, so that the servers learn the reason
        // at once.
        let is_pin_refused =
            is_pin && outcome.as_ref().is_err_and(|error| error.exit() == Exit::Failed);
        let is_done =
            matches!(outcome, Ok(Reply::Done | Reply::PassphraseSet(_))) || is_pin_refused;
        if is_done {
            self.withdraw();
            // Reset the refresh limit. It is meant for repeated requests, and must not delay the
            // check for the user's next prompt.
            self.refreshed_at = None;
        }

        // The client may have stopped waiting for the response.
        drop(reply.send(outcome));
        if is_done {
            self.send_report(agent, schedule).await;
        }
    }

    const fn attempts(&mut self, is_at_seat: bool) -> &mut AttemptLimiter {
        if is_at_seat { &mut self.seat_attempts } else { &mut self.other_attempts }
    }

    /// Returns the prompts to show. The last report may be hours old, so a new one must reach the
    /// servers before a user is asked for something that needs them. During an outage, only the
    /// agent's backoff calls the servers.
    async fn refresh(&mut self, agent: &mut Agent, schedule: &mut Schedule) -> Reply {
        let needs_servers = self.prompts.lock().iter().any(|prompt| prompt.kind.needs_servers());
        if needs_servers && self.refreshed_at.is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL) {
            self.send_report(agent, schedule).await;
            self.refreshed_at = Some(Instant::now());
        }

        Reply::Prompts(self.prompts.lock().clone())
    }

    async fn send_report(&mut self, agent: &mut Agent, schedule: &mut Schedule) {
        let is_requested = true;
        let is_report_due = true;
        schedule.begin_round(is_requested);
        agent.defer_calls(schedule.deferral_reason());
        let outcome = agent.round(is_report_due).await;
        schedule.finish_round(outcome.is_ok(), &outcome);
        self.publish(agent, schedule);
    }
}
