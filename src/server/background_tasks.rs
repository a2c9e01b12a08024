//! Background tasks of a server: unlocking the keyring, checking the deny-list, auditing refused
//! calls and testing stored keys.

use std::sync::Arc;
use std::time::Duration;

use holdfast_auth::Authorities;
use holdfast_core::backoff::Backoff;
use holdfast_core::faults::FaultKind;
use holdfast_state::query;
use rustls_pki_types::CertificateDer;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior};

use super::config::Config;
use super::tls_reload::TlsReloader;
use holdfast_service::{
    CommandOutcome, Context, PeerUnsealOutcome, PeerUnsealing, ReportService, SealChange, Sealing,
    ServiceError, apply_seal, check_root_key_source, refresh_sealing, run_unseal_command,
};

/// Interval at which background tasks poll the replicated state while no log entries are applied.
/// Polling is still needed then, because a root key that did not match is tried again, and CAs may
/// have been replaced.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum interval between polls of the replicated keyring while entries are applied.
const KEYRING_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between requests to other servers for the root key while this server lacks it. If they
/// refuse, the delay backs off up to `MAX_ROOT_KEY_RETRY_DELAY`, because each refusal is counted
/// for the audit log.
const ROOT_KEY_REQUEST_INTERVAL: Duration = Duration::from_secs(1);
const MAX_ROOT_KEY_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Delay before `auto_unseal_command` is run again after it has failed. The delay backs off up to
/// `MAX_COMMAND_RETRY_DELAY`.
const FIRST_COMMAND_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_COMMAND_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Interval between checks whether the root key's source has failed.
const ROOT_KEY_SOURCE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between reads of a root key file that worked at the last read.
const KEY_FILE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum interval between polls of the deny-list. Open calls of a denied caller must end within a
/// second.
const DENY_LIST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between self-tests, which decrypt a sample of the stored keys.
const SELF_TEST_INTERVAL: Duration = Duration::from_secs(3600);
/// Delay before the first self-test of the stored keys after startup, and before the next one after
/// a test has failed.
const FIRST_SELF_TEST_DELAY: Duration = Duration::from_secs(60);
/// Interval at which the device table for reports is refreshed, whether or not a report is
/// requested.
const REPORT_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How often the leader checks whether the delay of a pending change has passed.
const DUE_CHANGES_INTERVAL: Duration = Duration::from_secs(1);
/// How often the leader checks whether an erasure can take a step.
const ERASURE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Pause between the steps of an erasure, which leaves the state machine to other commands.
const ERASURE_STEP_INTERVAL: Duration = Duration::from_millis(10);
/// Interval at which refused calls are written to the audit log.
const REFUSAL_FLUSH_INTERVAL: Duration = Duration::from_secs(60);

/// Timer that tells a background task when to poll the replicated state. Fires at the start, when
/// log entries have been applied, and periodically when idle, but at most once per `pause`.
pub(crate) struct StatePoller {
    applied: watch::Receiver<Option<u64>>,
    idle_timer: Interval,
    pause: Duration,
    not_before: Instant,
    /// Whether applied entries caused the last poll.
    is_busy: bool,
}

impl StatePoller {
    pub(crate) fn new(context: &Context, pause: Duration) -> Self {
        let mut idle_timer = tokio::time::interval(IDLE_POLL_INTERVAL);
        // Ticks may be missed while the task waits for a quorum.
        idle_timer.set_missed_tick_behavior(MissedTickBehavior::Skip);

        Self {
            applied: context.consensus().subscribe_applied(),
            idle_timer,
            pause,
            not_before: Instant::now(),
            is_busy: false,
        }
    }

    /// Waits until the next poll is due.
    pub(crate) async fn next(&mut self) {
        // While entries are being applied, sleep through the pause before waiting for the next
        // entry. The task then wakes up once per poll, instead of once for the entry and again at
        // the end of the pause.
        if self.is_busy {
            tokio::time::sleep_until(self.not_before).await;
        }

        self.is_busy = tokio::select! {
            _ = self.idle_timer.tick() => false,
            Ok(()) = self.applied.changed() => true,
        };

        if Instant::now() < self.not_before {
            tokio::time::sleep_until(self.not_before).await;
        }

        // The coming poll sees the entries that were applied during the pause, so these entries
        // must not trigger another poll.
        self.applied.mark_unchanged();
        self.not_before = Instant::now() + self.pause;
    }
}

/// Unlocks the replicated keyring whenever it is created or changes.
pub(super) async fn keep_unsealed(context: Arc<Context>, sealing: Arc<Sealing>) {
    let mut poller = StatePoller::new(&context, KEYRING_POLL_INTERVAL);
    loop {
        poller.next().await;
        let change = refresh_sealing(&context, &sealing).await;
        if !log_change(&context, change) {
            return;
        }
    }
}

/// Discards the decrypted keys whenever the cluster is sealed. This is a separate task because
/// unlocking may block while waiting for a quorum.
pub(super) async fn watch_seals(context: Arc<Context>, sealing: Arc<Sealing>) {
    let mut poller = StatePoller::new(&context, KEYRING_POLL_INTERVAL);
    loop {
        poller.next().await;
        let change = apply_seal(&context, &sealing);
        if !log_change(&context, change) {
            return;
        }
    }
}

/// Logs a change of the keyring's lock state. Returns false if the state store has failed, which
/// stops the server.
fn log_change(context: &Context, change: Result<SealChange, ServiceError>) -> bool {
    match change {
        Ok(SealChange::None) => {}
        Ok(SealChange::Unsealed) => tracing::info!("the keyring is unlocked: keys can be opened"),
        Ok(SealChange::Sealed(reason)) => {
            tracing::warn!(
                why = reason,
                event = "keyring.unlock_failed",
                "the keyring can't be unlocked"
            )
        }
        Err(error) => {
            tracing::error!(%error, event = "keyring.read_failed", "the keyring can't be read");
            if let ServiceError::Store(fault) = &error {
                context.report_fault(fault);
            }
            return false;
        }
    }

    true
}

/// Requests the root key from another server whenever this server lacks it.
pub(super) async fn request_root_key(context: Arc<Context>, service: Arc<PeerUnsealing>) {
    let mut backoff = Backoff::new(ROOT_KEY_REQUEST_INTERVAL, MAX_ROOT_KEY_RETRY_DELAY);
    loop {
        tokio::time::sleep(backoff.next_delay()).await;
        match service.request_root_key().await {
            Ok(PeerUnsealOutcome::NotNeeded | PeerUnsealOutcome::NoUnsealedPeer) => {
                backoff.reset();
            }
            Ok(PeerUnsealOutcome::Received(from)) => {
                tracing::info!(
                    from = from.get(),
                    "received the root key from another server: keys can be decrypted"
                );
                backoff.reset();
            }
            Ok(PeerUnsealOutcome::Refused(by, reason)) => {
                tracing::warn!(
                    by = by.get(),
                    why = reason,
                    event = "peer_unseal.request_refused",
                    "another server refuses to give the root key"
                );
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    event = "peer_unseal.keyring_read_failed",
                    "the keyring can't be read"
                );
                if let ServiceError::Store(fault) = &error {
                    context.report_fault(fault);
                }
                return;
            }
        }
    }
}

/// Runs `auto_unseal_command` whenever this server lacks the root key, and once per self-test
/// interval to detect a fault, such as an expired token, before the next start.
pub(super) async fn unseal_by_command(context: Arc<Context>, sealing: Arc<Sealing>) {
    let mut poller = StatePoller::new(&context, KEYRING_POLL_INTERVAL);
    let mut backoff = Backoff::new(FIRST_COMMAND_RETRY_DELAY, MAX_COMMAND_RETRY_DELAY);
    let mut provided_at = None::<Instant>;
    let mut reported_reason = None;

    loop {
        poller.next().await;

        let recheck = provided_at.is_some_and(|time| time.elapsed() >= SELF_TEST_INTERVAL);
        match run_unseal_command(&context, &sealing, recheck).await {
            Ok(CommandOutcome::NotNeeded) => {}
            Ok(CommandOutcome::Provided) => {
                tracing::info!("auto_unseal_command has provided the root key");
                provided_at = Some(Instant::now());
                reported_reason = None;
                backoff.reset();
            }
            Ok(CommandOutcome::Failed(reason)) => {
                if reported_reason.as_ref() != Some(&reason) {
                    tracing::warn!(
                        why = reason,
                        event = "unseal.command_failed",
                        "auto_unseal_command did not provide the root key: this server is sealed, \
                         or will be after a restart; retrying"
                    );
                }

                reported_reason = Some(reason);
                tokio::time::sleep(backoff.next_delay()).await;
            }
            Err(error) => {
                log_change(&context, Err(error));
                return;
            }
        }
    }
}

/// Runs the hourly self-test: while this node is unsealed, decrypts a sample of the stored keys.
pub(super) async fn run_self_tests(context: Arc<Context>, sealing: Arc<Sealing>) {
    let mut tick = tokio::time::interval(SELF_TEST_INTERVAL);
    // Run the first test soon, but give the server time to find its cluster.
    tick.reset_after(FIRST_SELF_TEST_DELAY);
    loop {
        tick.tick().await;
        match context.self_test(&sealing).await {
            Ok(None) => tracing::debug!("sealed: no stored key is tested"),
            Ok(Some(test)) if test.passed() && !test.failed.is_empty() => {
                tracing::warn!(
                    failed = test.failed.join(" "),
                    devices = test.devices.join(", "),
                    event = "self_test.invalid_keys",
                    "self-test passed, but devices have escrowed keys that can't be decrypted"
                );
            }
            Ok(Some(test)) if test.passed() => {
                tracing::info!(
                    keys = test.tested,
                    "self-test passed: decrypted a sample of the stored keys"
                );
            }
            Ok(Some(test)) => {
                tracing::error!(
                    keys = test.tested,
                    failed = test.damaged.join(" "),
                    escrow_key_opens = test.escrow_key_opens,
                    event = "self_test.decryption_failed",
                    "self-test failed: stored keys can't be decrypted"
                );
                // Test again soon, so that an operator who fixes the fault need not wait an hour to
                // see the result.
                tick.reset_after(FIRST_SELF_TEST_DELAY);
            }
            Err(error) => {
                tracing::error!(%error, event = "self_test.not_run", "stored keys can't be tested");
                if let ServiceError::Store(fault) = &error {
                    context.report_fault(fault);
                    return;
                }
            }
        }
    }
}

/// Reports a fault if the configured file or command fails to provide the root key. The fault is
/// reported even while this server is unsealed, because the server needs that source at its next
/// start. Runs until the state store fails.
pub(super) async fn watch_root_key_source(context: Arc<Context>, sealing: Arc<Sealing>) {
    let fault = context.consensus().faults().reporter(FaultKind::RootKeySource);
    let mut checked_at = Instant::now();
    loop {
        tokio::time::sleep(ROOT_KEY_SOURCE_POLL_INTERVAL).await;

        let thorough = checked_at.elapsed() >= KEY_FILE_CHECK_INTERVAL;
        if thorough {
            checked_at = Instant::now();
        }

        match check_root_key_source(&context, &sealing, thorough).await {
            Ok(None) => fault.clear(),
            Ok(Some(reason)) if sealing.sealed_because().is_some() => fault.report(reason),
            Ok(Some(reason)) => {
                fault.report(format!(
                    "do not restart this server, because it would be sealed: {reason}"
                ));
            }
            Err(error) => {
                log_change(&context, Err(error));
                return;
            }
        }
    }
}

/// Accepts agent certificates from the cluster's own agent CAs as soon as those CAs exist.
pub(super) async fn watch_agent_cas(
    context: Arc<Context>,
    renewal: Arc<TlsReloader>,
    config: Config,
    authorities: Arc<Authorities>,
) {
    let mut poller = StatePoller::new(&context, KEYRING_POLL_INTERVAL);
    let mut accepted_cas = Vec::new();
    let mut refused_cas = Vec::new();

    loop {
        poller.next().await;

        let cas = match query::agent_cas(context.consensus().state_store()) {
            Ok(cas) => cas,
            Err(fault) => {
                tracing::error!(
                    error = %fault,
                    event = "agent_ca.read_failed",
                    "the agent CAs can't be read"
                );
                context.report_fault(&fault);
                return;
            }
        };
        if cas == accepted_cas {
            continue;
        }

        let certificates =
            cas.iter().map(|ca| CertificateDer::from(ca.certificate.to_vec())).collect();
        match renewal.set_own_agent_cas(&config, &authorities, certificates) {
            Ok(()) => {
                tracing::info!(count = cas.len(), "accepting devices of the cluster's own CA");
                accepted_cas = cas;
            }
            // A change to the CA files may fix the error, so keep retrying. Log the error only once
            // for each list of CAs.
            Err(error) if refused_cas != cas => {
                tracing::error!(
                    %error,
                    event = "agent_ca.unusable",
                    "the cluster's agent CA can't be used"
                );
                refused_cas = cas;
            }
            Err(_) => {}
        }
    }
}

/// Terminates the open calls of callers who are on the deny-list or whose CA is no longer trusted.
pub(super) async fn watch_denials(context: Arc<Context>, authorities: Arc<Authorities>) {
    let mut poller = StatePoller::new(&context, DENY_LIST_POLL_INTERVAL);
    loop {
        poller.next().await;
        context.refresh_denials(authorities.generation());
    }
}

/// Keeps the device table, from which reports are generated, up to date.
pub(super) async fn refresh_reports(context: Arc<Context>, reports: Arc<ReportService>) {
    let mut tick = tokio::time::interval(REPORT_REFRESH_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;

        if let Err(error) = reports.refresh().await {
            tracing::error!(
                %error,
                event = "reports.refresh_failed",
                "the devices can't be read for reports"
            );
            if let ServiceError::Store(fault) = &error {
                context.report_fault(fault);
                return;
            }
        }

        if let Err(error) = reports.record_daily_total(context.cluster_time()).await {
            tracing::warn!(
                %error,
                event = "reports.daily_count_failed",
                "the daily count of compliant devices can't be recorded yet; retrying"
            );
        }

        if let Err(error) = reports.retire_silent_devices(context.cluster_time()).await {
            tracing::warn!(
                %error,
                event = "devices.retirement_failed",
                "silent devices can't be retired yet; retrying"
            );
        }
    }
}

/// Applies pending changes when their delay has passed. Runs until the store fails.
pub(super) async fn apply_due_changes(context: Arc<Context>) {
    let mut tick = tokio::time::interval(DUE_CHANGES_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        if let Err(error) = context.apply_due_changes().await {
            if let ServiceError::Store(fault) = &error {
                tracing::error!(
                    error = %fault,
                    event = "changes.read_failed",
                    "pending changes can't be read"
                );
                context.report_fault(fault);
                return;
            }

            tracing::warn!(
                %error,
                event = "changes.apply_failed",
                "pending changes that are due can't be applied yet; retrying"
            );
        }
    }
}

/// Advances erasures step by step while this server is the leader. Runs until the store fails.
pub(super) async fn continue_erasures(context: Arc<Context>) {
    loop {
        let pause = match context.continue_erasure().await {
            Ok(true) => ERASURE_STEP_INTERVAL,
            Ok(false) => ERASURE_POLL_INTERVAL,
            Err(error) => {
                tracing::warn!(
                    %error,
                    event = "erasure.step_failed",
                    "an erasure can't be continued at the moment"
                );
                if let ServiceError::Store(fault) = &error {
                    context.report_fault(fault);
                    return;
                }
                ERASURE_POLL_INTERVAL
            }
        };
        tokio::time::sleep(pause).await;
    }
}

/// Writes refused calls to the audit log once a minute.
pub(super) async fn record_refusals(context: Arc<Context>) {
    let mut tick = tokio::time::interval(REFUSAL_FLUSH_INTERVAL);

    // The first tick completes immediately, so skip it.
    tick.tick().await;
    loop {
        tick.tick().await;
        if let Err(error) = context.flush_refusals().await {
            tracing::warn!(
                %error,
                event = "audit.refusals_flush_failed",
                "refusals can't be recorded in the audit log yet; retrying"
            );
        }
    }
}
