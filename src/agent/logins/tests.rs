//! Tests of the record of console logins.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use super::*;

const DEVICE: DeviceId = DeviceId::from_bytes([7; 16]);

fn observe(history: &LoginHistory, sessions: &[(&str, Option<u64>)], now: u64) {
    let session = |(user, started): &(&str, Option<u64>)| ConsoleSession {
        user: user.parse().unwrap(),
        started: started.map(Timestamp::from_millis),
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
    history.set_device_id(other);
    observe(&history, &[], 40);
    assert_eq!(listed(&LoginHistory::open(dir.path(), other)), expected);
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
