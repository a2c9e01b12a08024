//! A cache of the provider's signing keys with background refresh, and token verification against
//! it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_core::domain::{Fingerprint, Timestamp};
use holdfast_core::faults::FaultReporter;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::Instant;

use super::jwt::{TokenRejection, TokenRules, ValidatedToken};
use super::provider::{Metadata, ProviderError, Signer};
use crate::fetch::Fetcher;
use crate::{Caller, TokenError};

/// Maximum number of calls that wait for a key refresh at a time. Further calls are rejected
/// immediately, so an attacker who sends any number of tokens with made-up key ids cannot block
/// other callers.
const MAX_WAITING_CALLS: usize = 16;

/// The refresh schedule and the lifetime of the OIDC provider's cached signing keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyRefreshTimes {
    /// Interval between scheduled refreshes of the OIDC provider's signing keys.
    pub refresh: Duration,
    /// How long the OIDC provider's cached signing keys stay valid if refreshes fail.
    pub max_age: Duration,
    /// Minimum interval between two refreshes of the OIDC provider's keys, when a call requests one
    /// or the last one failed.
    pub min_interval: Duration,
    /// How long a call waits for a key refresh when its token's signing key is unknown.
    pub wait_timeout: Duration,
}

impl KeyRefreshTimes {
    /// Creates the key refresh schedule from the configured times and two fixed ones: at least ten
    /// seconds between refreshes, and a wait of at most two seconds per call.
    pub const fn new(refresh: Duration, max_age: Duration) -> Self {
        Self {
            refresh,
            max_age,
            min_interval: Duration::from_secs(10),
            wait_timeout: Duration::from_secs(2),
        }
    }
}

/// The OIDC provider's metadata and signing keys from the last successful refresh.
struct CachedProvider {
    metadata: Metadata,
    /// `None` if the API accepts no access tokens of the provider. The provider then does not have
    /// to publish keys.
    signer: Option<Arc<Signer>>,
    fetched_at: Instant,
}

/// Whether a refresh of the OIDC provider's keys is running, and when the last one started.
#[derive(Debug, Default)]
struct RefreshState {
    running: bool,
    began: Option<Instant>,
    /// True if the last refresh of the OIDC provider's keys failed.
    failed: bool,
}

/// A verifier of access tokens that caches the provider's keys.
pub struct TokenVerifier {
    rules: TokenRules,
    fetcher: Fetcher,
    times: KeyRefreshTimes,
    cached: RwLock<Option<CachedProvider>>,
    refresh_state: Mutex<RefreshState>,
    /// Wakes the background task when a call requests a refresh of the OIDC provider's keys.
    refresh_requested: Notify,
    /// Number of completed key refreshes, successful or not. Calls watch it to wait for a refresh.
    rounds: watch::Sender<u64>,
    waiting: Semaphore,
    failures: AtomicU64,
}

impl std::fmt::Debug for TokenVerifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Tokens({})", self.rules.issuer)
    }
}

impl TokenVerifier {
    /// Creates an access token verifier. It has no keys until [`TokenVerifier::refresh_loop`] has
    /// fetched them.
    pub fn new(rules: TokenRules, fetcher: Fetcher, times: KeyRefreshTimes) -> Self {
        Self {
            rules,
            fetcher,
            times,
            cached: RwLock::default(),
            refresh_state: Mutex::default(),
            refresh_requested: Notify::new(),
            rounds: watch::Sender::new(0),
            waiting: Semaphore::new(MAX_WAITING_CALLS),
            failures: AtomicU64::new(0),
        }
    }

    /// Returns the age of the OIDC provider's cached keys, or `None` before the first successful
    /// refresh.
    pub fn keys_age(&self) -> Option<Duration> {
        self.cached.read().as_ref().map(|cached| cached.fetched_at.elapsed())
    }

    /// Returns the provider's metadata for a login, or `None` if the provider is currently
    /// unreachable.
    pub async fn provider(&self) -> Option<Metadata> {
        if self.keys_age().is_none_or(|age| age > self.times.min_interval) {
            self.wait_for_refresh().await;
        }

        let cache = self.cached.read();
        let provider = cache.as_ref()?;
        if self.refresh_state.lock().failed {
            return None;
        }
        Some(provider.metadata.clone())
    }

    /// Returns the rules by which claims are interpreted.
    pub const fn rules(&self) -> &TokenRules {
        &self.rules
    }

    /// Returns the HTTPS client for the provider.
    pub const fn fetcher(&self) -> &Fetcher {
        &self.fetcher
    }

    /// Returns the number of failed refreshes of the OIDC provider's keys since startup.
    pub fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    /// Authenticates a caller by its access token and the connection's certificate, if any. Waits
    /// briefly for a key refresh only if no cached key verifies the token.
    pub async fn authenticate(
        &self,
        token: &str,
        certificate: Option<Fingerprint>,
        now: Timestamp,
    ) -> Result<Caller, TokenRejection> {
        let rejection = match self.validate_token(token, now) {
            Ok(validated) => return validated.into_caller(certificate),
            Err(rejection) => rejection,
        };

        // Refresh on a bad signature too: some providers reuse the old key's id for a new key.
        let may_need_new_keys = matches!(
            rejection.error,
            TokenError::UnknownKey | TokenError::NoKeys | TokenError::Signature
        );
        if !may_need_new_keys {
            return Err(rejection);
        }

        let is_refreshed = self.wait_for_refresh().await;
        if !is_refreshed {
            return Err(rejection);
        }

        self.validate_token(token, now)?.into_caller(certificate)
    }

    fn validate_token(
        &self,
        token: &str,
        now: Timestamp,
    ) -> Result<ValidatedToken, TokenRejection> {
        if self.rules.audience.is_none() {
            return Err(TokenError::Off.into());
        }

        let signer = self.signer().ok_or(TokenError::NoKeys)?;
        self.rules.check(&signer, token, now)
    }

    /// Returns the OIDC provider's cached issuer name and keys, or `None` if there are none or they
    /// are too old.
    fn signer(&self) -> Option<Arc<Signer>> {
        let cache = self.cached.read();
        let provider = cache
            .as_ref()
            .filter(|provider| provider.fetched_at.elapsed() <= self.times.max_age)?;
        provider.signer.clone()
    }

    /// Requests a refresh of the OIDC provider's keys and waits for it. Returns `false` if too many
    /// calls are waiting, the request is rate-limited or the wait times out.
    async fn wait_for_refresh(&self) -> bool {
        let Ok(_permit) = self.waiting.try_acquire() else { return false };

        // Subscribe before requesting the refresh, so that its completion cannot be missed.
        let mut rounds = self.rounds.subscribe();
        if !self.request_refresh() {
            return false;
        }

        let outcome = tokio::time::timeout(self.times.wait_timeout, rounds.changed()).await;
        matches!(outcome, Ok(Ok(())))
    }

    /// Triggers a refresh of the OIDC provider's keys unless one has just been done. Returns true
    /// if a refresh is running or was triggered.
    fn request_refresh(&self) -> bool {
        let refresh_state = self.refresh_state.lock();
        if refresh_state.running {
            return true;
        }
        if refresh_state.began.is_some_and(|began| began.elapsed() < self.times.min_interval) {
            return false;
        }

        self.refresh_requested.notify_one();
        true
    }

    /// Refreshes the OIDC provider's keys periodically and on request, and records each result in
    /// `fault`. Never returns.
    pub async fn refresh_loop(self: Arc<Self>, fault: FaultReporter) {
        loop {
            let outcome = self.refresh().await;
            fault.report_or_clear(&outcome);

            let pause = match outcome {
                Ok(()) => self.times.refresh,
                Err(_) => self.times.min_interval.min(self.times.refresh),
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.refresh_requested.notified() => {}
            }
        }
    }

    /// Fetches the OIDC provider's metadata and keys once, updates the cache on success, and wakes
    /// waiting calls.
    async fn refresh(&self) -> Result<(), ProviderError> {
        {
            let mut refresh_state = self.refresh_state.lock();
            refresh_state.running = true;
            refresh_state.began = Some(Instant::now());
        }

        let outcome = match self.fetch().await {
            Ok(provider) => {
                *self.cached.write() = Some(provider);
                Ok(())
            }
            Err(error) => {
                self.failures.fetch_add(1, Ordering::Relaxed);
                Err(error)
            }
        };

        {
            let mut refresh_state = self.refresh_state.lock();
            refresh_state.running = false;
            refresh_state.failed = outcome.is_err();
        }
        self.rounds.send_modify(|rounds| *rounds = rounds.wrapping_add(1));

        outcome
    }

    async fn fetch(&self) -> Result<CachedProvider, ProviderError> {
        let metadata = Metadata::discover(&self.fetcher, &self.rules.issuer).await?;
        let signer = match self.rules.audience {
            Some(_) => Some(metadata.fetch_signer(&self.fetcher).await?),
            None => None,
        };
        Ok(CachedProvider { metadata, signer: signer.map(Arc::new), fetched_at: Instant::now() })
    }
}
