//! Tests with a paused clock, a lookup function that the test answers, and simulated sockets.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::future::{pending, ready};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, advance, sleep};

use super::background::UNCLAIMED_TIMEOUT;
use super::race::race;
use super::resolver::{MAX_ADDRESSES, MAX_NAMES, Resolver, SLOW_LOOKUP_TIMEOUT};
use super::*;
use crate::fs::{FileSystem as _, StdFs};

const SECOND: Duration = Duration::from_secs(1);
const NAME: &str = "keys.example";

fn addresses(texts: &[&str]) -> Vec<SocketAddr> {
    texts.iter().map(|text| (text.parse::<IpAddr>().unwrap(), 0).into()).collect()
}

/// A resolver whose lookups hang until the test answers them.
struct Rig {
    resolver: Resolver,
    answers: mpsc::Sender<io::Result<Vec<SocketAddr>>>,
}

impl Rig {
    fn knowing(known: &[&str]) -> Self {
        let (answers, received) = mpsc::channel();
        let received = Mutex::new(received);
        let resolver =
            Resolver::new(move |_| received.lock().recv().unwrap_or_else(|_| Ok(Vec::new())));

        let known = addresses(known).iter().map(SocketAddr::ip).collect();
        resolver.seed(&[(NAME.to_owned(), known)].into());
        Self { resolver, answers }
    }

    /// Ends the running lookup. No timer is set meanwhile, so the paused clock does not advance.
    async fn answer(&self, answer: io::Result<Vec<SocketAddr>>) {
        self.answers.send(answer).unwrap();
        self.resolver.newest(NAME).await;
    }

    /// Connects, and returns the winning address. The last byte of an address selects its
    /// behaviour: 1 is silent, 2 refuses, 3 hangs in the handshake, and the others work.
    async fn connect(&self) -> Result<String, ConnectError> {
        let progress = &Progress::default();
        let dial = |address: SocketAddr| async move {
            match address.ip().to_string() {
                silent if silent.ends_with('1') => pending().await,
                closed if closed.ends_with('2') => Err(ErrorKind::ConnectionRefused.into()),
                open => Ok(open),
            }
        };
        let handshake = |address: String| {
            progress.run(Step::Tls, async move {
                if address.ends_with('3') { pending().await } else { Ok(address) }
            })
        };

        race(&self.resolver, NAME, 1, 0, progress, dial, handshake).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_lookup_outlives_its_caller_and_its_result_outlives_the_name_servers() {
    let rig = Rig::knowing(&[]);
    let begun = Instant::now();

    for _ in 0..2 {
        let error = rig.resolver.resolve(NAME).await.unwrap_err();
        assert_eq!(error.to_string(), "name resolution failed: no response within 20s");
        assert_eq!(begun.elapsed(), Step::NameResolution.timeout());
    }

    let answer = addresses(&["10.0.0.4"]);
    rig.answer(Ok(answer.clone())).await;
    for _ in 0..2 {
        advance(2 * SECOND).await;
        let begun = Instant::now();
        assert_eq!(rig.resolver.resolve(NAME).await.unwrap(), answer);
        assert_eq!(begun.elapsed(), Duration::ZERO);
        rig.answer(Err(io::Error::other("refused"))).await;
    }
}

#[tokio::test]
async fn a_prompt_answer_replaces_the_last_good_addresses_and_alternates_the_families() {
    let rig = Rig::knowing(&["10.0.0.9"]);
    let mut answer = addresses(&["fd00::1", "fd00::2", "10.0.0.1"]);
    answer.extend(addresses(&["10.0.0.2"; MAX_ADDRESSES]));
    rig.answers.send(Ok(answer)).unwrap();

    let resolved = rig.resolver.resolve(NAME).await.unwrap();
    assert_eq!(resolved[..4], addresses(&["fd00::1", "10.0.0.1", "fd00::2", "10.0.0.2"]));
    assert_eq!(resolved.len(), MAX_ADDRESSES);
}

#[tokio::test(start_paused = true)]
async fn each_rotation_starts_at_the_next_address() {
    let rig = Rig::knowing(&["10.0.0.4", "10.0.0.5"]);
    let progress = Progress::default();

    for (rotation, expected) in ["10.0.0.4:1", "10.0.0.5:1", "10.0.0.4:1"].into_iter().enumerate() {
        let dial = |address: SocketAddr| ready(Ok(address));
        let handshake = |address: SocketAddr| ready(Ok(address.to_string()));
        let reached = race(&rig.resolver, NAME, 1, rotation, &progress, dial, handshake).await;
        assert_eq!(reached.unwrap(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn hung_lookups_are_limited_to_one_thread_for_each_of_64_names() {
    let rig = Rig::knowing(&[]);
    for number in 0..MAX_NAMES {
        rig.resolver.resolve(&format!("host{number}")).await.unwrap_err();
    }

    let error = rig.resolver.resolve("another").await.unwrap_err();
    assert_eq!(error.to_string(), "name resolution failed: 64 other lookups are running");
    assert_eq!(rig.resolver.resolve("[::1]").await.unwrap(), addresses(&["::1"]));
}

#[tokio::test(start_paused = true)]
async fn one_slow_lookup_is_no_fault_but_lasting_failures_are_until_a_lookup_is_quick() {
    let rig = Rig::knowing(&["10.0.0.4"]);
    let answer = addresses(&["10.0.0.4"]);
    let check = || rig.resolver.check(&[NAME, "10.0.0.5"], &[]);

    check().unwrap();
    advance(5 * SECOND).await;
    rig.answer(Ok(answer.clone())).await;

    advance(SECOND).await;
    check().unwrap();
    rig.answer(Err(io::Error::other("refused"))).await;
    advance(4 * SECOND).await;
    let fault = check().unwrap_err();
    assert!(fault.ends_with("keys.example: refused (the last good addresses are used)"), "{fault}");

    rig.answer(Ok(answer)).await;
    check().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_name_is_a_fault_only_while_it_is_required_or_its_old_addresses_are_in_use() {
    let rig = Rig::knowing(&["10.0.0.4"]);
    rig.resolver.resolve(NAME).await.unwrap();
    rig.resolver.check(&["member"], &["own"]).unwrap();

    advance(10 * SECOND).await;
    let fault = rig.resolver.check(&["member"], &["own"]).unwrap_err();
    assert!(fault.contains("member: ") && fault.contains(NAME) && !fault.contains("own: "));

    advance(60 * SECOND).await;
    rig.resolver.check(&[], &["own"]).unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_bad_first_address_only_delays_the_next_one() {
    for (first, delay_ms) in
        [("fd00::1", 250), ("10.0.0.1", 250), ("10.0.0.2", 0), ("10.0.0.3", 1000)]
    {
        let rig = Rig::knowing(&[first, "10.0.0.4"]);
        let begun = Instant::now();
        assert_eq!(rig.connect().await.unwrap(), "10.0.0.4");
        assert_eq!(begun.elapsed(), SLOW_LOOKUP_TIMEOUT + Duration::from_millis(delay_ms));
    }
}

#[tokio::test(start_paused = true)]
async fn a_filtered_address_does_not_hide_that_the_server_has_restarted() {
    let rig = Rig::knowing(&["fd00::1", "10.0.0.4"]);
    let begun = Instant::now();
    let dial = |address: SocketAddr| async move {
        match address {
            SocketAddr::V6(_) => pending().await,
            _ if begun.elapsed() < 3 * SECOND => Err(ErrorKind::ConnectionRefused.into()),
            _ => Ok(()),
        }
    };

    race(&rig.resolver, NAME, 1, 0, &Progress::default(), dial, |()| ready(Ok(()))).await.unwrap();
    assert!(begun.elapsed() <= 3 * SECOND + SECOND / 2);
}

#[tokio::test(start_paused = true)]
async fn a_slow_lookup_adds_the_new_address_to_a_running_race() {
    let rig = Rig::knowing(&["10.0.0.1"]);
    let mut connecting = std::pin::pin!(rig.connect());
    assert!(tokio::time::timeout(5 * SECOND, &mut connecting).await.is_err());

    rig.answer(Ok(addresses(&["10.0.0.4"]))).await;
    assert_eq!(connecting.await.unwrap(), "10.0.0.4");
}

#[tokio::test(start_paused = true)]
async fn the_error_names_the_step_and_the_address_that_got_furthest() {
    for (known, message) in [
        (&["10.0.0.1"][..], "10.0.0.1: the TCP connection failed: no response within 10s"),
        (&["10.0.0.2", "fd00::1"], "10.0.0.2: the TCP connection failed: connection refused"),
        (&["10.0.0.3", "10.0.0.2"], "10.0.0.3: the TLS handshake failed: no response within 10s"),
    ] {
        assert_eq!(Rig::knowing(known).connect().await.unwrap_err().to_string(), message);
    }
}

#[tokio::test(start_paused = true)]
async fn short_waits_share_one_attempt_and_an_unclaimed_connection_is_closed() {
    let attempt = BackgroundAttempt::default();
    let starts = AtomicUsize::new(0);
    let connection = Arc::new(());
    let start = |progress: Progress| {
        starts.fetch_add(1, Ordering::Relaxed);
        let connection = Arc::clone(&connection);
        async move {
            progress.run(Step::Tcp, ready(Ok(()))).await?;
            sleep(5 * SECOND).await;
            Ok(connection)
        }
    };

    for _ in 0..2 {
        let error = attempt.connection(2 * SECOND, start).await.unwrap_err();
        assert_eq!(error.to_string(), "the TCP connection has had no response so far");
    }

    attempt.connection(2 * SECOND, start).await.unwrap();
    assert_eq!(starts.load(Ordering::Relaxed), 1);

    attempt.connection(2 * SECOND, start).await.unwrap_err();
    sleep(4 * SECOND + UNCLAIMED_TIMEOUT).await;
    assert_eq!(Arc::strong_count(&connection), 1);
}

#[tokio::test]
async fn saved_addresses_are_used_and_a_damaged_file_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("resolved-names.json");
    StdFs.write_atomically(&file, br#"{"saved.invalid": ["10.0.0.4"]}"#).unwrap();

    SavedAddresses::load(StdFs, dir.path());
    assert_eq!(resolve("saved.invalid").await.unwrap(), addresses(&["10.0.0.4"]));

    StdFs.write_atomically(&file, b"{").unwrap();
    SavedAddresses::load(StdFs, dir.path()).save();
    assert!(std::fs::read_to_string(file).unwrap().contains("10.0.0.4"));
}

#[tokio::test]
async fn all_addresses_include_ipv4() {
    let listener = listen(all_addresses(0)).unwrap();
    connect("127.0.0.1", listener.local_addr().unwrap().port()).await.unwrap();
}

#[test]
fn an_ipv6_address_has_brackets_only_next_to_a_port() {
    for text in ["fd00::1", "[fd00::1]", "FD00:0::1"] {
        assert_eq!(parse_host(text).unwrap(), "fd00::1");
    }

    for bad in ["", "a:7401", "[fd00::1]:7401", "[a]", "https://a", "::", "0.0.0.0", "10.0.0.256"] {
        assert!(parse_host(bad).is_err(), "{bad}");
    }

    for (host, address) in [("::1", "[::1]:1"), ("[::1]", "[::1]:1"), ("a", "a:1")] {
        assert_eq!(host_and_port(host, 1), address);
        assert_eq!(host_of(address), without_brackets(host));
    }
}
