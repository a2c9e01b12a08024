//! Keys of a provider that come, go and stay away.

use std::time::{Duration, Instant};

use super::*;
use crate::fetch::Fetcher;

const LONG: Duration = Duration::from_secs(20);

fn millis(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// Times for a test that is not about them: longer than any waits.
fn calm() -> KeyTimes {
    KeyTimes { refresh: 9 * LONG, max_age: 9 * LONG, pause: LONG, patience: millis(500) }
}

async fn until(what: &str, mut done: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + LONG;
    while !done().await {
        assert!(Instant::now() < deadline, "{what}");
        tokio::time::sleep(millis(10)).await;
    }
}

async fn refusal(tokens: &Tokens, token: &str) -> TokenError {
    tokens.caller(token, None, now()).await.unwrap_err().error
}

#[tokio::test]
async fn the_keys_come_from_the_provider_and_the_first_call_waits_for_them() {
    let key = TestKey::ec("k1");
    let provider = TestProvider::start(&[&key]).await;
    let tokens = provider.tokens(calm());
    let token = key.token(&provider.claims("alice", &["auditor"]));
    let keeping = tokio::spawn(std::sync::Arc::clone(&tokens).keep());
    let caller = tokens.caller(&token, None, now()).await.unwrap();
    assert_eq!(caller.roles(), &[Role::Auditor].into());
    assert!(tokens.keys_age().unwrap() < LONG);
    keeping.abort();
}

#[tokio::test]
async fn a_new_key_is_asked_for_at_once_and_strangers_do_not_make_it_more_often() {
    let (old, new) = (TestKey::ed("old"), TestKey::ed("new"));
    let provider = TestProvider::start(&[&old]).await;
    let tokens = provider.tokens(KeyTimes { pause: millis(200), ..calm() });
    let keeping = tokio::spawn(std::sync::Arc::clone(&tokens).keep());
    let token = |key: &TestKey| key.token(&provider.claims("alice", &["auditor"]));
    until("the first keys", async || tokens.keys_age().is_some()).await;
    provider.show(&[&new]);
    until("the new key", async || tokens.caller(&token(&new), None, now()).await.is_ok()).await;
    // What the provider does not show any more is not good any more.
    assert_eq!(refusal(&tokens, &token(&old)).await, TokenError::UnknownKey);
    // Another one under the same id.
    let next = TestKey::ed("new");
    provider.show(&[&next]);
    until("the next key", async || tokens.caller(&token(&next), None, now()).await.is_ok()).await;

    let asked = provider.asked();
    let began = Instant::now();
    let invented = TestKey::ed("invented");
    for _ in 0..50 {
        assert_eq!(refusal(&tokens, &token(&invented)).await, TokenError::UnknownKey);
    }
    let most = began.elapsed().as_millis() / 200 + 2;
    assert!(u128::from(provider.asked() - asked) <= most, "{} questions", provider.asked() - asked);
    keeping.abort();
}

#[tokio::test]
async fn keys_of_a_provider_that_is_gone_are_good_for_a_while_and_then_nothing_is() {
    let key = TestKey::ed("k1");
    let provider = TestProvider::start(&[&key]).await;
    let times = KeyTimes {
        refresh: millis(50),
        max_age: millis(4000),
        pause: millis(50),
        patience: millis(100),
    };
    let tokens = provider.tokens(times);
    let keeping = tokio::spawn(std::sync::Arc::clone(&tokens).keep());
    let token = key.token(&provider.claims("alice", &["auditor"]));
    until("the first keys", async || tokens.keys_age().is_some()).await;
    provider.set(Mood::Fails);
    let failures = tokens.failures();
    until("a failed question", async || tokens.failures() > failures).await;
    assert!(tokens.caller(&token, None, now()).await.is_ok(), "the keys are young enough");
    until("too old keys", async || {
        matches!(
            tokens.caller(&token, None, now()).await,
            Err(Refused { error: TokenError::NoKeys, .. })
        )
    })
    .await;
    provider.set(Mood::Answers);
    until("new keys", async || tokens.caller(&token, None, now()).await.is_ok()).await;
    keeping.abort();
}

#[tokio::test]
async fn no_call_waits_long_for_a_provider_that_says_nothing_and_known_keys_need_no_wait() {
    let key = TestKey::ed("k1");
    let provider = TestProvider::start(&[&key]).await;
    // What ends the wait is the patience of the call: a question to the provider may take far longer.
    let fetcher = Fetcher::new(&provider.ca_file, LONG).unwrap();
    let times = KeyTimes { pause: millis(1), patience: millis(100), ..calm() };
    let tokens = std::sync::Arc::new(Tokens::new(rules(&provider.issuer), fetcher, times));
    let keeping = tokio::spawn(std::sync::Arc::clone(&tokens).keep());
    until("the first keys", async || tokens.keys_age().is_some()).await;
    provider.set(Mood::Hangs);
    let invented = TestKey::ed("invented").token(&provider.claims("alice", &["auditor"]));
    let began = Instant::now();
    assert_eq!(refusal(&tokens, &invented).await, TokenError::UnknownKey);
    assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());
    let good = key.token(&provider.claims("alice", &["auditor"]));
    assert!(tokens.caller(&good, None, now()).await.is_ok());
    keeping.abort();
}

#[tokio::test]
async fn a_provider_that_floods_fails_poses_or_is_not_to_be_trusted_shows_no_keys() {
    let key = TestKey::ed("k1");
    let provider = TestProvider::start(&[&key]).await;
    let issuer = provider.issuer.parse().unwrap();
    for (mood, word) in [
        (Mood::Floods, "more than"),
        (Mood::Fails, "500"),
        (Mood::Hangs, "within"),
        (Mood::Poses, "its issuer is"),
    ] {
        provider.set(mood);
        let error = Metadata::discover(&provider.fetcher(), &issuer).await.unwrap_err();
        assert!(error.to_string().contains(word), "{error}");
    }
    provider.set(Mood::Answers);
    let other = TestProvider::start(&[&key]).await;
    let error = Metadata::discover(&other.fetcher(), &issuer).await.unwrap_err();
    assert!(error.to_string().contains("by none of the CAs"), "{error}");
    let read = Metadata::discover(&provider.fetcher(), &issuer).await.unwrap();
    assert_eq!(read.signer(&provider.fetcher()).await.unwrap().keys.len(), 1);
}
