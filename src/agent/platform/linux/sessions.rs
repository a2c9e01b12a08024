//! The console sessions of systemd-logind.
//!
//! logind publishes one file per session, which is what `sd_get_sessions` and `sd_login_monitor`
//! read and watch. Using the files directly needs neither libsystemd nor a D-Bus connection. Only
//! whether a session is locked or idle is not in them, and is read with `loginctl`.

use std::io;
use std::ops::RangeInclusive;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use holdfast_core::domain::Timestamp;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::net::unix::pipe::Receiver;

use crate::platform::timeouts;
use crate::state::logins::ConsoleSession;

const SESSIONS_DIR: &str = "/run/systemd/sessions";
/// The number of times that the machine has woken from sleep.
const WAKE_UPS: &str = "/sys/power/suspend_stats/success";
const LOGINCTL: &str = "loginctl";
/// Timeout for one run of `loginctl`.
const LOGINCTL_TIMEOUT: Duration = Duration::from_secs(5);
/// The files that define `UID_MIN`, in order of precedence.
const LOGIN_DEFS: [&str; 2] = ["/etc/login.defs", "/usr/etc/login.defs"];
/// The first UID of a person if login.defs does not define it.
const DEFAULT_UID_MIN: u32 = 1000;
/// System accounts above `UID_MIN`: root, systemd's range for greeters, and `nobody`. `UID_MAX` is
/// not a limit, because directory users have higher UIDs.
const SYSTEM_UIDS: [RangeInclusive<u32>; 3] = [0..=0, 60_578..=60_705, 65_534..=65_535];
/// The session classes of a person's login, unlike `greeter`, `background` or `manager`.
const USER_CLASSES: [&str; 2] = ["user", "user-light"];

/// Returns the sessions of people at a seat of this machine.
pub(crate) async fn console_sessions() -> io::Result<Vec<ConsoleSession>> {
    let mut sessions = Vec::new();
    let listed = sessions_in(Path::new(SESSIONS_DIR), uid_min()?).map_err(with_context)?;
    for (id, mut session) in listed {
        if session.is_active {
            match timeouts::call(LOGINCTL, LOGINCTL_TIMEOUT, move || hints(&id)).await {
                Ok(hints) => (session.is_active, session.input_marker) = hints,
                // Otherwise a broken D-Bus would leave every user without self-service.
                Err(error) => session.lock_error = Some(format!("{LOGINCTL} failed: {error}")),
            }
        }
        sessions.push(session);
    }

    Ok(sessions)
}

/// Returns whether a session is neither locked nor idle, and its input marker.
///
/// `IdleSinceHint` is the time of the last input on a text console, and that of the last change
/// between idle and busy on a desktop. The marker includes the wake-ups, because no observation
/// sees the lock between closing and opening the lid.
fn hints(id: &str) -> io::Result<(bool, String)> {
    let args = ["show-session", "-pLockedHint", "-pIdleHint", "-pIdleSinceHint", id];
    let mut command = Command::new(LOGINCTL);
    // loginctl would report its exit status to the service manager, which logs a warning for that.
    let output = command.args(args).env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).output()?;

    let text = String::from_utf8_lossy(&output.stdout);
    let value = |name| text.lines().find_map(|line| line.strip_prefix(name));
    let Some(locked) = value("LockedHint=") else {
        let error = String::from_utf8_lossy(output.stderr.trim_ascii());
        return Err(io::Error::other(error.into_owned()));
    };

    let wake_ups = read_text(Path::new(WAKE_UPS))?.unwrap_or_default();
    let marker = format!("{} {wake_ups}", value("IdleSinceHint=").unwrap_or_default());
    Ok((locked == "no" && value("IdleHint=") != Some("yes"), marker))
}

fn with_context(error: io::Error) -> io::Error {
    let problem =
        format!("the sessions of systemd-logind can't be read in {SESSIONS_DIR}: {error}");
    io::Error::new(error.kind(), problem)
}

/// Returns a file's text, or `None` if the file does not exist.
fn read_text(path: &Path) -> io::Result<Option<String>> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
    }
}

/// Returns true if the login session of this process is over. logind does not always end the
/// processes of such a session.
pub(crate) fn session_has_ended() -> bool {
    let Some(id) = std::env::var_os("XDG_SESSION_ID") else { return false };
    let session = read_text(&Path::new(SESSIONS_DIR).join(id));
    session.is_ok_and(|text| text.is_none_or(|text| text.contains("\nSTATE=closing")))
}

/// Returns true if a user id is a person's, and not that of a system account.
pub(super) fn is_person(uid: u32, uid_min: u32) -> bool {
    uid >= uid_min && !SYSTEM_UIDS.iter().any(|uids| uids.contains(&uid))
}

pub(super) fn uid_min() -> io::Result<u32> {
    for path in LOGIN_DEFS {
        if let Some(uid) = read_text(Path::new(path))?.as_deref().and_then(parse_uid_min) {
            return Ok(uid);
        }
    }
    Ok(DEFAULT_UID_MIN)
}

fn parse_uid_min(login_defs: &str) -> Option<u32> {
    login_defs.lines().rev().find_map(|line| {
        let mut words = line.split_whitespace();
        words.next().filter(|name| *name == "UID_MIN").and(words.next())?.parse().ok()
    })
}

/// Returns the console sessions with their ids.
fn sessions_in(dir: &Path, uid_min: u32) -> io::Result<Vec<(String, ConsoleSession)>> {
    let mut sessions = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        // Other names are temporary files, and FIFOs, on which a read would block.
        if entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_alphanumeric) {
            // The file is missing if the session has just ended.
            let text = read_text(&entry.path())?;
            let session = text.and_then(|text| console_session(&text, uid_min));
            let id = entry.file_name().to_string_lossy().into_owned();
            sessions.extend(session.map(|session| (id, session)));
        }
    }

    Ok(sessions)
}

/// Parses a session file. Returns `None` unless a person has logged in at a seat: the sessions of
/// SSH, cron and sudo have no seat.
fn console_session(text: &str, uid_min: u32) -> Option<ConsoleSession> {
    let value =
        |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));

    let uid: u32 = value("UID")?.parse().ok()?;
    let is_person = is_person(uid, uid_min);
    let is_console = value("SEAT").is_some_and(|seat| !seat.is_empty())
        && value("REMOTE") != Some("1")
        && USER_CLASSES.contains(&value("CLASS")?);
    if !(is_person && is_console) {
        return None;
    }

    let micros = value("REALTIME").and_then(|micros| micros.parse::<u64>().ok());
    let started = micros.map(|micros| Timestamp::from_millis(micros / 1000));
    // A session is "closing" after the logout for as long as any of its processes runs.
    let is_active = value("ACTIVE") != Some("0") && value("STATE") != Some("closing");
    let user = unquote(value("USER")?).parse().ok()?;
    Some(ConsoleSession { user, started, is_active, input_marker: String::new(), lock_error: None })
}

/// Removes the quoting that recent versions of logind apply to a value such as `CORP\ivan`.
fn unquote(value: &str) -> String {
    let Some(quoted) = value.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) else {
        return value.to_owned();
    };

    let mut chars = quoted.chars();
    let next_char = || match chars.next()? {
        '\\' => chars.next(),
        letter => Some(letter),
    };
    std::iter::from_fn(next_char).collect()
}

/// A subscription to changes of logind's sessions. It uses no CPU time while nothing changes.
pub(crate) struct SessionMonitor(Receiver);

impl SessionMonitor {
    pub(crate) fn new() -> io::Result<Self> {
        Self::of(Path::new(SESSIONS_DIR)).map_err(with_context)
    }

    fn of(dir: &Path) -> io::Result<Self> {
        let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        // logind renames each new version of a session file into place.
        inotify::add_watch(&events, dir, WatchFlags::MOVED_TO | WatchFlags::DELETE)?;
        // An inotify descriptor is polled and read like a pipe, and `AsyncFd` needs unsafe code.
        Receiver::from_owned_fd_unchecked(events).map(Self)
    }

    /// Waits until a session has started, changed or ended.
    pub(crate) async fn changed(&mut self) -> io::Result<()> {
        let mut events = [0_u8; 4096];
        loop {
            self.0.readable().await?;
            match self.0.try_read(&mut events) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return read.map(drop),
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a panic fails the test")]
mod tests {
    use holdfast_core::fs::{FileSystem as _, StdFs};

    use super::*;

    const SESSION: &str = "# This is private data. Do not parse.\nUID=1000\nUSER=ivan\nACTIVE=1\n\
        REMOTE=0\nTYPE=tty\nCLASS=user\nSEAT=seat0\nTTY=tty2\nREALTIME=1700000000123456\n";

    #[test]
    fn only_people_at_a_seat_count() {
        let user = |from: &str, to: &str| {
            console_session(&SESSION.replace(from, to), 1000)
                .map(|session| session.user.to_string())
        };

        let started = console_session(SESSION, 1000).unwrap().started;
        assert_eq!(started, Some(Timestamp::from_millis(1_700_000_000_123)));
        assert_eq!(user("=1000", "=1543201107").unwrap(), "ivan");
        assert_eq!(user("ivan", "ivan@corp.example").unwrap(), r"corp.example\ivan");

        for name in [r"CORP\ivan", r#""CORP\\ivan""#] {
            assert_eq!(user("ivan", name).unwrap(), r"CORP\ivan");
        }
        for uid in ["=0", "=999", "=60578", "=65534"] {
            assert_eq!(user("=1000", uid), None, "{uid}");
        }

        for (from, to) in [("=user", "=greeter"), ("SEAT=seat0\n", ""), ("REMOTE=0", "REMOTE=1")] {
            assert_eq!(user(from, to), None, "{from}");
        }

        assert_eq!(parse_uid_min("#UID_MIN 1\nSYS_UID_MIN 2\nUID_MIN\t\t 500\n"), Some(500));
    }

    #[test]
    fn session_in_the_background_or_after_the_logout_is_not_active() {
        let is_active = |text: &str| console_session(text, 1000).unwrap().is_active;
        assert!(is_active(&format!("{SESSION}STATE=active\n")));
        assert!(!is_active(&format!("{SESSION}STATE=closing\n")));
        assert!(!is_active(&SESSION.replace("ACTIVE=1", "ACTIVE=0")));
    }

    #[tokio::test]
    async fn new_session_wakes_the_monitor() {
        let dir = tempfile::tempdir().unwrap();
        let mut monitor = SessionMonitor::of(dir.path()).unwrap();

        for name in ["c1", "c1.ref"] {
            StdFs.write_atomically(&dir.path().join(name), SESSION.as_bytes()).unwrap();
        }
        monitor.changed().await.unwrap();
        assert_eq!(sessions_in(dir.path(), 1000).unwrap().len(), 1);
    }
}
