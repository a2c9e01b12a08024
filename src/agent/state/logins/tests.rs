//! Tests of the record of console logins.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use super::*;

const DEVICE: DeviceId = DeviceId::from_bytes([7; 16]);

fn observe(history: &LoginHistory, sessions: &[(&str, Option<u64>)], now: u64) {
    let session = |(user, started): &(&str, Option<u64>)| ConsoleSession {
        user: user.parse().unwrap(),
        started: started.map(Timestamp::from_millis),
        is_active: true,
        input_marker: String::new(),
        lock_error: None,
    };
    history.observe(Ok(sessions.iter().map(session).collect()), Timestamp::from_millis(now));
}

fn listed(history: &LoginHistory) -> Vec<String> {
    let line = |login: &Login| format!("{} {}", login.user, login.last_login.as_millis());
    history.logins().iter().map(line).collect()
}

#[test]
fn ended_sessions_survive_a_restart_but_not_cloning() {
    let dir = tempfile::tempdir().unwrap();
    let history = LoginHistory::open(dir.path(), DEVICE);
    observe(&history, &[("ivan@corp.example", Some(10))], 11);
    observe(&history, &[("eve", Some(20)), ("EVE", Some(15))], 21);
    observe(&history, &[], 30);

    let expected = ["eve 20", r"corp.example\ivan 10"];
    assert_eq!(listed(&LoginHistory::open(dir.path(), DEVICE)), expected);

    let other = DeviceId::from_bytes([8; 16]);
    assert!(LoginHistory::open(dir.path(), other).logins().is_empty());
}

#[test]
fn session_without_a_start_counts_from_its_first_observation_and_is_saved_once() {
    let dir = tempfile::tempdir().unwrap();
    let history = LoginHistory::open(dir.path(), DEVICE);
    observe(&history, &[("ivan", None)], 10);

    std::fs::remove_file(history.file.path()).unwrap();
    observe(&history, &[("ivan", None)], 20);
    assert!(!history.file.path().exists(), "an unchanged history is not written");
    assert_eq!(listed(&history), ["ivan 10"]);

    observe(&history, &[], 30);
    observe(&history, &[("ivan", None)], 40);
    assert_eq!(listed(&history), ["ivan 40"]);
}

#[test]
fn logins_with_equal_times_are_saved_once() {
    let dir = tempfile::tempdir().unwrap();
    let history = LoginHistory::open(dir.path(), DEVICE);
    observe(&history, &[("ivan", Some(10)), ("eve", Some(10))], 11);

    std::fs::remove_file(history.file.path()).unwrap();
    observe(&history, &[("eve", Some(10))], 12);
    assert!(!history.file.path().exists());
}

#[test]
fn login_in_the_future_is_corrected_and_only_32_users_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let history = LoginHistory::open(dir.path(), DEVICE);
    observe(&history, &[("ivan", Some(9000))], 9000);
    observe(&history, &[("ivan", Some(5))], 6);
    assert_eq!(listed(&history), ["ivan 5"]);

    for n in 10..42 {
        observe(&history, &[(&format!("u{n}"), Some(n))], n);
    }

    let logins = listed(&history);
    assert_eq!(logins.len(), 32);
    assert_eq!([logins.first().unwrap(), logins.last().unwrap()], ["u41 41", "u10 10"]);
}

#[test]
fn failure_is_a_note_and_keeps_the_known_logins() {
    let dir = tempfile::tempdir().unwrap();
    let state_dir = dir.path().join("state");
    let history = LoginHistory::open(&state_dir, DEVICE);
    observe(&history, &[("ivan", Some(5))], 6);
    assert!(history.note().unwrap().contains("logins.json can't be written"));

    std::fs::create_dir(&state_dir).unwrap();
    history.observe(Err(io::Error::other("no logind")), Timestamp::from_millis(7));
    assert!(history.note().unwrap().contains("no logind"));

    observe(&history, &[], 8);
    assert_eq!(history.note(), None);
    assert_eq!(listed(&LoginHistory::open(&state_dir, DEVICE)), ["ivan 5"]);
}

#[test]
fn windows_system_accounts_are_recognised() {
    let is_system = |name: &str| is_windows_system_account(&name.parse().unwrap());
    let system = [
        r"NT-AUTORITÄT\SYSTEM",
        r"PC\defaultuser0",
        r"PC\defaultuser100000",
        r"X\DWM-2",
        r"CORP\PC$",
    ];
    assert!(system.into_iter().all(is_system));
    assert!(![r"CORP\ivan", r"PC\dwm-lab", r"AzureAD\Ivan Petrov"].into_iter().any(is_system));
}

const MINUTE_MS: u64 = 60_000;

/// Observes sessions that all began on the first day, each with whether it is active.
fn observe_activity(history: &LoginHistory, sessions: &[(&str, bool)], now: u64) {
    let session = |(user, is_active): &(&str, bool)| ConsoleSession {
        user: user.parse().unwrap(),
        // Logins with equal times change places, and each change is synced to the disk.
        started: Some(Timestamp::from_millis(user.len() as u64)),
        is_active: *is_active,
        input_marker: String::new(),
        lock_error: None,
    };
    history.observe(Ok(sessions.iter().map(session).collect()), Timestamp::from_millis(now));
}

fn active_days(history: &LoginHistory, name: &str) -> u32 {
    history.logins().iter().find(|login| login.user.name() == name).unwrap().active_days
}

#[test]
fn session_in_use_counts_every_day_and_short_or_inactive_sessions_count_none() {
    let dir = tempfile::tempdir().unwrap();
    let history = LoginHistory::open(dir.path(), DEVICE);

    for now in (0..20 * DAY_MS).step_by(5 * 60_000) {
        observe_activity(&history, &[("ivan", true), ("locked", false)], now);
        // Eve logs in for one second in every five minutes.
        observe_activity(&history, &[("ivan", false), ("eve", true)], now + 1);
        observe_activity(&history, &[("ivan", false), ("eve", true)], now + 1001);
        observe_activity(&history, &[("ivan", true), ("locked", false)], now + 1002);
    }

    let history = LoginHistory::open(dir.path(), DEVICE);
    assert_eq!(["ivan", "locked", "eve"].map(|name| active_days(&history, name)), [20, 0, 0]);

    for minute in [90, 60, 30] {
        observe_activity(&history, &[("ivan", minute < 90)], 20 * DAY_MS - minute * MINUTE_MS);
    }
    assert_eq!(active_days(&history, "ivan"), 20, "a restart does not count a day again");
}

#[test]
fn day_needs_15_observed_minutes_and_a_jump_of_the_clock_adds_none() {
    let dir = tempfile::tempdir().unwrap();
    let history = LoginHistory::open(dir.path(), DEVICE);
    let days_at = |is_active, now| {
        observe_activity(&history, &[("ivan", is_active), ("ivan", is_active)], now);
        active_days(&history, "ivan")
    };

    for (is_active, minute) in [(true, 0), (true, 10), (false, 11), (true, 50)] {
        assert_eq!(days_at(is_active, minute * MINUTE_MS), 0);
    }
    assert_eq!([days_at(true, 55 * MINUTE_MS - 1), days_at(true, 55 * MINUTE_MS)], [0, 1]);
    assert_eq!([days_at(true, 30 * DAY_MS), days_at(true, DAY_MS)], [1, 1]);

    history.observe(Err(io::Error::other("no logind")), Timestamp::from_millis(DAY_MS));
    assert_eq!(days_at(true, DAY_MS + 20 * MINUTE_MS), 1, "a failed observation is no input");
}

#[test]
fn only_the_lock_of_the_session_at_the_windows_console_counts() {
    use console_lock::SessionEvent::{Attached, Detached, Ended, Locked, Unlocked};
    let mut console = console_lock::ConsoleLock::new();
    for (session, event, is_locked) in [
        (1, Locked, true),
        // The user is switched, and a third user locks a Remote Desktop session.
        (1, Detached, false),
        (2, Attached, false),
        (3, Detached, false),
        (3, Locked, false),
        (2, Locked, true),
        (2, Ended, false),
        (1, Attached, true),
        (1, Unlocked, false),
    ] {
        console.apply(session, event);
        assert_eq!(console.is_locked(), is_locked, "{session} {event:?}");
    }
}

#[test]
fn session_that_stays_unlocked_counts_only_the_days_with_input() {
    let dir = tempfile::tempdir().unwrap();
    let mut history = LoginHistory::open(dir.path(), DEVICE);
    for (day, marker, expected) in [(0, "a", 1), (1, "a", 1), (2, "a", 1), (3, "b", 2), (4, "b", 2)]
    {
        if day == 2 {
            history = LoginHistory::open(dir.path(), DEVICE);
        }

        for now in (day * DAY_MS..(day + 1) * DAY_MS).step_by(5 * 60_000) {
            let session = ConsoleSession {
                user: "eve".parse().unwrap(),
                started: Some(Timestamp::default()),
                is_active: true,
                input_marker: marker.to_owned(),
                lock_error: None,
            };
            history.observe(Ok(vec![session]), Timestamp::from_millis(now));
        }

        assert_eq!(active_days(&history, "eve"), expected, "day {day}");
    }
}
