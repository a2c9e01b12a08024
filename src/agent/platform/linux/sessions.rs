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
/// The UIDs that never belong to a person, whatever `UID_MIN` is: root, systemd's range for
/// greeters, and `nobody`. `UID_MAX` is not used as an upper limit, because directory users have
/// higher UIDs.
const SYSTEM_UIDS: [RangeInclusive<u32>; 3] = [0..=0, 60_578..=60_705, 65_534..=65_535];
/// The session classes that belong to a person's login. Classes such as `greeter`, `background` and
/// `manager` do not.
const USER_CLASSES: [&str; 2] = ["user", "user-light"];

/// Returns the sessions of people at a seat of this machine.
pub(crate) async fn console_sessions() -> io::Result<Vec<ConsoleSession>> {
    let mut sessions = Vec::new();
    let listed = read_sessions(Path::new(SESSIONS_DIR), uid_min()?).map_err(with_context)?;
    for (id, mut session) in listed {
        if session.is_active {
            match timeouts::call(LOGINCTL, LOGINCTL_TIMEOUT, move || read_hints(&id)).await {
                Ok(hints) => {
                    session.is_active = hints.is_active;
                    session.input_marker = hints.input_marker;
                }
                // If loginctl fails, the session still counts as active. Otherwise a broken D-Bus
                // would leave every user without self-service.
                Err(error) => session.lock_error = Some(format!("{LOGINCTL} failed: {error}")),
            }
        }
        sessions.push(session);
    }

    Ok(sessions)
}

/// What logind reports about the use of a session.
struct Hints {
    /// Whether the session is neither locked nor idle.
    is_active: bool,
    input_marker: String,
}

/// Asks logind whether a session is in use, and builds its input marker.
///
/// On a text console, `IdleSinceHint` is the time of the last input. On a desktop, it is the time
/// of the last change between idle and busy. The marker also includes the number of wake-ups,
/// because the agent cannot observe the lock while the machine sleeps with its lid closed.
fn read_hints(id: &str) -> io::Result<Hints> {
    let args = ["show-session", "-pLockedHint", "-pIdleHint", "-pIdleSinceHint", id];
    let mut command = Command::new(LOGINCTL);
    // `NOTIFY_SOCKET` is removed, because loginctl would otherwise report its exit status to the
    // service manager, which logs a warning for that.
    let output = command.args(args).env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).output()?;

    let text = String::from_utf8_lossy(&output.stdout);
    let value_of = |name| text.lines().find_map(|line| line.strip_prefix(name));
    let Some(locked) = value_of("LockedHint=") else {
        let error = String::from_utf8_lossy(output.stderr.trim_ascii());
        return Err(io::Error::other(error.into_owned()));
    };

    let wake_ups = read_text(Path::new(WAKE_UPS))?.unwrap_or_default();
    let input_marker = format!("{} {wake_ups}", value_of("IdleSinceHint=").unwrap_or_default());
    let is_active = locked == "no" && value_of("IdleHint=") != Some("yes");
    Ok(Hints { is_active, input_marker })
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
    match read_text(&Path::new(SESSIONS_DIR).join(id)) {
        Ok(Some(text)) => text.contains("\nSTATE=closing"),
        Ok(None) => true,
        Err(_) => false,
    }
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
        if words.next()? != "UID_MIN" {
            return None;
        }
        words.next()?.parse().ok()
    })
}

/// Returns the console sessions with their ids.
fn read_sessions(dir: &Path, uid_min: u32) -> io::Result<Vec<(String, ConsoleSession)>> {
    let mut sessions = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        // Session ids are alphanumeric. Entries with other names are temporary files or FIFOs, and
        // reading a FIFO would block.
        if entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_alphanumeric) {
            // The file is missing if the session has just ended.
            let Some(text) = read_text(&entry.path())? else { continue };
            if let Some(session) = parse_console_session(&text, uid_min) {
                let id = entry.file_name().to_string_lossy().into_owned();
                sessions.push((id, session));
            }
        }
    }

    Ok(sessions)
}

/// Parses a session file. Returns `None` unless a person has logged in at a seat: the sessions of
/// SSH, cron and sudo have no seat.
fn parse_console_session(text: &str, uid_min: u32) -> Option<ConsoleSession> {
    let value_of =
        |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));

    let uid: u32 = value_of("UID")?.parse().ok()?;
    let is_person = is_person(uid, uid_min);
    let is_console = value_of("SEAT").is_some_and(|seat| !seat.is_empty())
        && value_of("REMOTE") != Some("1")
        && USER_CLASSES.contains(&value_of("CLASS")?);
    if !(is_person && is_console) {
        return None;
    }

    let micros = value_of("REALTIME").and_then(|micros| micros.parse::<u64>().ok());
    let started = micros.map(|micros| Timestamp::from_millis(micros / 1000));
    // A session is "closing" after the logout for as long as any of its processes runs.
    let is_active = value_of("ACTIVE") != Some("0") && value_of("STATE") != Some("closing");
    let user = unquote(value_of("USER")?).parse().ok()?;
    Some(ConsoleSession { user, started, is_active, input_marker: String::new(), lock_error: None })
}

/// Removes the quoting that recent versions of logind apply to a value such as `CORP\ivan`.
fn unquote(value: &str) -> String {
    let Some(quoted) = value.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) else {
        return value.to_owned();
    };

    let mut unquoted = String::new();
    let mut chars = quoted.chars();
    while let Some(letter) = chars.next() {
        if letter != '\\' {
            unquoted.push(letter);
        } else if let Some(escaped) = chars.next() {
            unquoted.push(escaped);
        }
    }
    unquoted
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
        // tokio's pipe `Receiver` is used because `AsyncFd` would need unsafe code. This works
        // because an inotify descriptor is polled and read like a pipe.
        Receiver::from_owned_fd_unchecked(events).map(Self)
    }

    /// Waits until a session has started, changed or ended.
    pub(crate) async fn changed(&mut self) -> io::Result<()> {
        let mut events = [0_u8; 4096];
        loop {
            self.0.readable().await?;
            match self.0.try_read(&mut events) {
                Ok(_) => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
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
        let user_after_replacing = |from: &str, to: &str| {
            parse_console_session(&SESSION.replace(from, to), 1000)
                .map(|session| session.user.to_string())
        };

        let started = parse_console_session(SESSION, 1000).unwrap().started;
        assert_eq!(started, Some(Timestamp::from_millis(1_700_000_000_123)));
        assert_eq!(user_after_replacing("=1000", "=1543201107").unwrap(), "ivan");
        assert_eq!(
            user_after_replacing("ivan", "ivan@corp.example").unwrap(),
            r"corp.example\ivan"
        );

        for name in [r"CORP\ivan", r#""CORP\\ivan""#] {
            assert_eq!(user_after_replacing("ivan", name).unwrap(), r"CORP\ivan");
        }
        for uid in ["=0", "=999", "=60578", "=65534"] {
            assert_eq!(user_after_replacing("=1000", uid), None, "{uid}");
        }

        for (from, to) in [("=user", "=greeter"), ("SEAT=seat0\n", ""), ("REMOTE=0", "REMOTE=1")] {
            assert_eq!(user_after_replacing(from, to), None, "{from}");
        }

        assert_eq!(parse_uid_min("#UID_MIN 1\nSYS_UID_MIN 2\nUID_MIN\t\t 500\n"), Some(500));
    }

    #[test]
    fn session_in_the_background_or_after_the_logout_is_not_active() {
        let is_active = |text: &str| parse_console_session(text, 1000).unwrap().is_active;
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
        assert_eq!(read_sessions(dir.path(), 1000).unwrap().len(), 1);
    }
}
