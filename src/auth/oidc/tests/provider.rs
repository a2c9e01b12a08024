//! Tests of key rotation and provider outages.

use std::time::Duration;

use holdfast_core::faults::{FaultKind, FaultReporter, Faults};
use holdfast_core::testing::time::{WAIT_TIMEOUT, skip, with_paused_clock};
use tokio::time::Instant;

use super::*;

fn reporter() -> FaultReporter {
    Faults::default().reporter(FaultKind::LoginProvider)
}

fn millis(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// Returns refresh times that are longer than any test waits, for tests that are not about timing.
fn long_times() -> KeyRefreshTimes {
    KeyRefreshTimes {
        refresh: 9 * WAIT_TIMEOUT,
        max_age: 9 * WAIT_TIMEOUT,
        min_interval: WAIT_TIMEOUT,
        wait_timeout: WAIT_TIMEOUT,
    }
}

async fn until(description: &str, mut done: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !done().await {
        assert!(Instant::now() < deadline, "{description}");
        tokio::time::sleep(millis(10)).await;
    }
}

async fn refusal(tokens: &TokenVerifier, token: &str) -> TokenError {
    tokens.authenticate(token, None, now()).await.unwrap_err().error
}

#[tokio::test]
async fn the_keys_come_from_the_provider_and_the_first_call_waits_for_them() {
    let key = TestKey::ec("k1");
    let provider = TestProvider::start(&[&key]).await;
    let tokens = provider.tokens(long_times());
    let token = key.token(&provider.claims("alice", &["auditor"]));
    let refresher = tokio::spawn(std::sync::Arc::clone(&tokens).refresh_loop(reporter()));

    let caller = tokens.authenticate(&token, None, now()).await.unwrap();
    assert_eq!(groups_of(&caller), ["auditor"]);
    assert!(tokens.keys_age().unwrap() < WAIT_TIMEOUT);

    refresher.abort();
}

#[tokio::test]
async fn unknown_key_triggers_a_refresh_that_is_rate_limited() {
    let old = TestKey::ed("old");
    let new = TestKey::ed("new");
    let provider = TestProvider::start(&[&old]).await;
    let tokens = provider.tokens(KeyRefreshTimes { min_interval: millis(200), ..long_times() });
    let refresher = tokio::spawn(std::sync::Arc::clone(&tokens).refresh_loop(reporter()));
    let token = |key: &TestKey| key.token(&provider.claims("alice", &["auditor"]));
    until("the first keys", async || tokens.keys_age().is_some()).await;

    provider.publish_keys(&[&new]);
    until("the new key", async || tokens.authenticate(&token(&new), None, now()).await.is_ok())
        .await;
    // A key that the provider no longer publishes is no longer accepted.
    assert_eq!(refusal(&tokens, &token(&old)).await, TokenError::UnknownKey);

    // A different key under the same id.
    let next = TestKey::ed("new");
    provider.publish_keys(&[&next]);
    until("the next key", async || tokens.authenticate(&token(&next), None, now()).await.is_ok())
        .await;

    let requests_before = provider.metadata_requests();
    let began = Instant::now();
    let invented = TestKey::ed("invented");
    for _ in 0..50 {
        assert_eq!(refusal(&tokens, &token(&invented)).await, TokenError::UnknownKey);
    }

    let max = began.elapsed().as_millis() / 200 + 2;
    assert!(
        u128::from(provider.metadata_requests() - requests_before) <= max,
        "{} questions",
        provider.metadata_requests() - requests_before
    );

    refresher.abort();
}

#[tokio::test]
async fn cached_keys_outlast_an_outage_until_their_maximum_age() {
    let key = TestKey::ed("k1");
    let provider = TestProvider::start(&[&key]).await;
    let times = KeyRefreshTimes { refresh: millis(50), min_interval: millis(50), ..long_times() };
    let tokens = provider.tokens(times);
    let refresher = tokio::spawn(std::sync::Arc::clone(&tokens).refresh_loop(reporter()));
    let token = key.token(&provider.claims("alice", &["auditor"]));
    until("the first keys", async || tokens.keys_age().is_some()).await;

    provider.set(Behaviour::Fails);
    let failures = tokens.failures();
    until("a failed question", async || tokens.failures() > failures).await;
    assert!(tokens.authenticate(&token, None, now()).await.is_ok(), "the keys are young enough");

    skip(times.max_age).await;
    assert_eq!(refusal(&tokens, &token).await, TokenError::NoKeys);

    provider.set(Behaviour::Normal);
    until("new keys", async || tokens.authenticate(&token, None, now()).await.is_ok()).await;
    refresher.abort();
}

#[tokio::test]
async fn hung_provider_delays_only_unknown_keys_and_only_briefly() {
    let key = TestKey::ed("k1");
    let provider = TestProvider::start(&[&key]).await;
    // The call's own timeout ends the wait; a request to the provider may take far longer.
    let times =
        KeyRefreshTimes { min_interval: millis(1), wait_timeout: millis(100), ..long_times() };
    let tokens = provider.tokens(times);
    let refresher = tokio::spawn(std::sync::Arc::clone(&tokens).refresh_loop(reporter()));
    until("the first keys", async || tokens.keys_age().is_some()).await;

    provider.set(Behaviour::Hangs);
    let invented = TestKey::ed("invented").token(&provider.claims("alice", &["auditor"]));
    with_paused_clock(async {
        let began = Instant::now();
        assert_eq!(refusal(&tokens, &invented).await, TokenError::UnknownKey);
        assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());
    })
    .await;

    let good = key.token(&provider.claims("alice", &["auditor"]));
    assert!(tokens.authenticate(&good, None, now()).await.is_ok());
    refresher.abort();
}

#[tokio::test]
async fn discovery_fails_for_a_faulty_or_untrusted_provider() {
    let key = TestKey::ed("k1");
    let provider = TestProvider::start(&[&key]).await;
    let issuer = provider.issuer.parse().unwrap();

    for (behaviour, word) in [
        (Behaviour::OversizedResponse, "more than"),
        (Behaviour::Fails, "500"),
        (Behaviour::WrongIssuer, "its issuer is"),
    ] {
        provider.set(behaviour);
        let error = Metadata::discover(&provider.fetcher(), &issuer).await.unwrap_err();
        assert!(error.to_string().contains(word), "{error}");
    }

    provider.set(Behaviour::Hangs);
    let requests_before = provider.metadata_requests();
    let expire = async {
        until("the request", async || provider.metadata_requests() > requests_before).await;
        skip(WAIT_TIMEOUT).await;
    };
    let fetcher = provider.fetcher();
    let error = tokio::join!(Metadata::discover(&fetcher, &issuer), expire).0.unwrap_err();
    assert!(error.to_string().contains("within"), "{error}");

    provider.set(Behaviour::Normal);
    let other = TestProvider::start(&[&key]).await;
    let error = Metadata::discover(&other.fetcher(), &issuer).await.unwrap_err();
    assert!(error.to_string().contains("by none of the CAs"), "{error}");

    let metadata = Metadata::discover(&provider.fetcher(), &issuer).await.unwrap();
    assert_eq!(metadata.fetch_signer(&provider.fetcher()).await.unwrap().keys.len(), 1);
}
