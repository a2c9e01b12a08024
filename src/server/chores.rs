//! Periodic tasks of a server: unlocking the keyring, checking the deny-list, recording refusals, testing stored keys.

use std::sync::Arc;
use std::time::Duration;

use holdfast_auth::Authorities;
use holdfast_state::query;
use rustls_pki_types::CertificateDer;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior};

use super::config::Config;
use super::renewal::Renewal;
use crate::service::{
    Asked, Change, Context, PeerUnsealing, ReportService, Sealing, ServiceError, check_key_file,
    heed_seal, refresh_sealing,
};

/// How often the state is looked at while nothing is applied: a root key that did not fit is tried again, and CAs may have been replaced.
const AT_REST: Duration = Duration::from_millis(500);
/// How often the replicated keyring is looked at while entries are applied.
const KEYRING: Duration = Duration::from_millis(250);
/// How often other servers are asked for the root key while this one lacks it; and how long it waits at most when they refuse,
/// since each refusal is counted for the audit trail.
const ROOT_KEY: Duration = Duration::from_secs(1);
const ROOT_KEY_REFUSED: Duration = Duration::from_secs(60);
/// How often the deny-list is looked at for the sake of calls that are open: they have to end within a second.
const DENIALS: Duration = Duration::from_millis(100);
/// How often a sample of the stored keys is opened.
const SELF_TEST: Duration = Duration::from_secs(3600);
/// When it is after the start.
const FIRST_SELF_TEST: Duration = Duration::from_secs(60);
/// How often the table of all devices is brought up to date, whether or not somebody wants a report.
const REPORTS: Duration = Duration::from_secs(1);
/// How often the leader checks whether the delay of a pending change has passed.
const DUE_CHANGES_INTERVAL: Duration = Duration::from_secs(1);
/// How often refusals are recorded.
const REFUSALS: Duration = Duration::from_secs(60);

/// Says when to look at the state: at first, when more was applied, and now and then; never twice within a pause.
struct Looks {
    applied: watch::Receiver<Option<u64>>,
    at_rest: Interval,
    pause: Duration,
    not_before: Instant,
}

impl Looks {
    fn new(context: &Context, pause: Duration) -> Self {
        let mut at_rest = tokio::time::interval(AT_REST);
        // A quorum may have been waited for.
        at_rest.set_missed_tick_behavior(MissedTickBehavior::Skip);
        Self {
            applied: context.consensus().applied_news(),
            at_rest,
            pause,
            not_before: Instant::now(),
        }
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.at_rest.tick() => {}
            Ok(()) = self.applied.changed() => {}
        }
        if Instant::now() < self.not_before {
            tokio::time::sleep_until(self.not_before).await;
        }
        self.applied.mark_unchanged();
        self.not_before = Instant::now() + self.pause;
    }
}

/// Unlocks the replicated keyring when it appears or changes; for ever.
pub(super) async fn keep_unsealed(context: Arc<Context>, sealing: Arc<Sealing>) {
    let mut looks = Looks::new(&context, KEYRING);
    loop {
        looks.next().await;
        if !log_change(&context, refresh_sealing(&context, &sealing).await) {
            return;
        }
    }
}

/// Forgets the opened keys when the cluster is sealed; for ever. Apart from the unlocking, which may wait for a quorum.
pub(super) async fn heed_seals(context: Arc<Context>, sealing: Arc<Sealing>) {
    let mut looks = Looks::new(&context, KEYRING);
    loop {
        looks.next().await;
        if !log_change(&context, heed_seal(&context, &sealing)) {
            return;
        }
    }
}

/// Logs what became of the keyring. False if the store has failed, which ends the server.
fn log_change(context: &Context, refreshed: Result<Change, ServiceError>) -> bool {
    match refreshed {
        Ok(Change::None) => {}
        Ok(Change::Unsealed) => tracing::info!("the keyring is unlocked: keys can be opened"),
        Ok(Change::Sealed(why)) => tracing::warn!(why, "the keyring can't be unlocked"),
        Err(error) => {
            tracing::error!(%error, "the keyring can't be read");
            if let ServiceError::Store(fault) = &error {
                context.report_fault(fault);
            }
            return false;
        }
    }
    true
}

/// Gets the root key from another server whenever this one lacks it; for ever.
pub(super) async fn ask_for_root_key(context: Arc<Context>, service: Arc<PeerUnsealing>) {
    let mut pause = ROOT_KEY;
    loop {
        tokio::time::sleep(pause).await;
        pause = match service.ask().await {
            Ok(Asked::NotNeeded | Asked::NobodyHasIt) => ROOT_KEY,
            Ok(Asked::Given(from)) => {
                tracing::info!(
                    from = from.get(),
                    "another server gave the root key: keys can be opened"
                );
                ROOT_KEY
            }
            Ok(Asked::Refused(by, why)) => {
                tracing::warn!(by = by.get(), why, "another server refuses to give the root key");
                pause.saturating_mul(2).min(ROOT_KEY_REFUSED)
            }
            Err(error) => {
                tracing::error!(%error, "the keyring can't be read");
                if let ServiceError::Store(fault) = &error {
                    context.report_fault(fault);
                }
                return;
            }
        }
    }
}

/// Looks every hour whether the file of the root key is of use, and opens a sample of the stored keys, while this node can; for ever.
pub(super) async fn test_keys(context: Arc<Context>, sealing: Arc<Sealing>) {
    let mut tick = tokio::time::interval(SELF_TEST);
    // The first one soon, but not while the server has yet to find its cluster.
    tick.reset_after(FIRST_SELF_TEST);
    loop {
        tick.tick().await;
        tokio::spawn(test_key_file(Arc::clone(&context), Arc::clone(&sealing)));
        match context.self_test(&sealing).await {
            Ok(None) => tracing::debug!("sealed: no stored key is tested"),
            Ok(Some(test)) if test.passed() => {
                tracing::info!(keys = test.tested, "a sample of the stored keys opens");
            }
            Ok(Some(test)) => {
                tracing::error!(
                    keys = test.tested,
                    failed = test.failed.join(" "),
                    escrow_key_opens = test.escrow_key_opens,
                    "STORED KEYS DON'T OPEN: see docs/operations.md, \"At 3 a.m.\""
                );
                // Whoever mends it should not have to wait for an hour to see that.
                tick.reset_after(FIRST_SELF_TEST);
            }
            Err(error) => {
                tracing::error!(%error, "stored keys can't be tested");
                if let ServiceError::Store(fault) = &error {
                    context.report_fault(fault);
                    return;
                }
            }
        }
    }
}

/// Looks whether the next start finds the root key. Apart from all else: its file may lie on something that hangs.
async fn test_key_file(context: Arc<Context>, sealing: Arc<Sealing>) {
    let looked = holdfast_core::runtime::blocking(move || check_key_file(&context, &sealing)).await;
    if let Ok(Err(error)) = looked {
        tracing::error!(%error, "the keyring can't be read");
    }
}

/// Takes agents that the cluster's own CAs vouch for, as soon as there are such; for ever.
pub(super) async fn watch_agent_cas(
    context: Arc<Context>,
    renewal: Arc<Renewal>,
    config: Config,
    authorities: Arc<Authorities>,
) {
    let mut looks = Looks::new(&context, KEYRING);
    let (mut known, mut refused) = (Vec::new(), Vec::new());
    loop {
        looks.next().await;
        let cas = match query::agent_cas(context.consensus().view()) {
            Ok(cas) => cas,
            Err(fault) => {
                tracing::error!(error = %fault, "the agent CAs can't be read");
                context.report_fault(&fault);
                return;
            }
        };
        if cas == known {
            continue;
        }
        let own = cas.iter().map(|ca| CertificateDer::from(ca.certificate.to_vec())).collect();
        match renewal.take_own_agents(&config, &authorities, own) {
            Ok(()) => {
                tracing::info!(count = cas.len(), "accepting devices of the cluster's own CA");
                known = cas;
            }
            // Files that are changed may change that, so it is tried again, and said once.
            Err(error) if refused != cas => {
                tracing::error!(%error, "the cluster's agent CA can't be used");
                refused = cas;
            }
            Err(_) => {}
        }
    }
}

/// Has open calls ended of who is denied, or whose CA is believed no more; for ever.
pub(super) async fn watch_denials(context: Arc<Context>, authorities: Arc<Authorities>) {
    let mut looks = Looks::new(&context, DENIALS);
    loop {
        looks.next().await;
        context.refresh_denials(authorities.replaced());
    }
}

/// Keeps the table of all devices up to date, which reports are made of; for ever.
pub(super) async fn keep_reports(context: Arc<Context>, reports: Arc<ReportService>) {
    let mut tick = tokio::time::interval(REPORTS);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        if let Err(error) = reports.keep().await {
            tracing::error!(%error, "the devices can't be read for reports");
            if let ServiceError::Store(fault) = &error {
                context.report_fault(fault);
                return;
            }
        }
        if let Err(error) = reports.count_day(context.now()).await {
            tracing::warn!(%error, "how many devices complied can't be recorded yet; retrying");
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
                tracing::error!(error = %fault, "pending changes can't be read");
                context.report_fault(fault);
                return;
            }
            tracing::warn!(%error, "pending changes that are due can't be applied yet; retrying");
        }
    }
}

/// Records refusals once a minute; for ever.
pub(super) async fn record_refusals(context: Arc<Context>) {
    let mut tick = tokio::time::interval(REFUSALS);
    tick.tick().await;
    loop {
        tick.tick().await;
        if let Err(error) = context.flush_refusals().await {
            tracing::warn!(%error, "refusals can't be recorded in the audit chain yet; retrying");
        }
    }
}
