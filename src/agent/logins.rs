//! The record of who has logged in at this machine's console.
//!
//! The operating system knows only the current sessions. The service therefore observes them
//! whenever they change, and saves each user's last login, so that neither a short session nor a
//! restart loses one. A failure here never blocks a report: it becomes a note in the status.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::time::Duration;

use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::{DeviceId, Login, Timestamp, User, limits};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::platform;
use super::state_file::{State, StateFile};
use super::state_fs::StateFs;

/// Delay before the agent tries again to watch the sessions after a failure.
const WATCH_RETRY_DELAY: Duration = Duration::from_secs(60);

/// A person's current session at the console.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ConsoleSession {
    pub(super) user: User,
    /// The start of the session; `None` if the operating system does not report it.
    pub(super) started: Option<Timestamp>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct LoginsFile {
    /// The device on which the logins happened. A machine that was cloned from an image has another
    /// id, and must not report the people who built the image.
    device: DeviceId,
    logins: Vec<SavedLogin>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedLogin {
    domain: String,
    name: String,
    last_login_ms: u64,
}

impl State for LoginsFile {
    const FORMAT: &'static str = "holdfast agent logins v1";
}

/// The last login of each of the [`limits::MAX_DEVICE_USERS`] most recent console users.
#[derive(Debug)]
pub(super) struct LoginHistory {
    file: StateFile<LoginsFile>,
    state: Mutex<History>,
}

#[derive(Debug)]
struct History {
    device: DeviceId,
    /// The logins, most recent first.
    logins: Vec<Login>,
    /// The users who had a session at the last observation.
    present: Vec<User>,
    /// True if the file lacks a change.
    is_unsaved: bool,
    /// The reason why the last observation could not be made or saved.
    observe_error: Option<String>,
    /// The reason why changes of the sessions are not noticed.
    watch_error: Option<String>,
}

impl LoginHistory {
    /// Loads the logins of `device` from the state directory. An unreadable file is logged, and is
    /// replaced at the next login.
    pub(super) fn open(state_dir: &Path, device: DeviceId) -> Self {
        let file = StateFile::new(StateFs, state_dir.join("logins.json"));
        let logins = read(&file, device).unwrap_or_else(|error| {
            tracing::warn!(path = %file.path().display(), %error, event = "agent.logins_unreadable", "the saved logins can't be read: users are reported again after their next login");
            Vec::new()
        });
        let (present, observe_error, watch_error) = (Vec::new(), None, None);
        let history =
            History { device, logins, present, is_unsaved: false, observe_error, watch_error };
        Self { file, state: Mutex::new(history) }
    }

    /// Returns the logins, most recent first.
    pub(super) fn logins(&self) -> Vec<Login> {
        self.state.lock().logins.clone()
    }

    /// Returns a note for the status if logins may be missed.
    pub(super) fn note(&self) -> Option<String> {
        let state = self.state.lock();
        let why = state.observe_error.as_ref().or(state.watch_error.as_ref())?;
        Some(format!("logins at the console may be missing from the reports: {why}"))
    }

    /// Keeps the logins when this machine takes another device id.
    pub(super) fn set_device_id(&self, device: DeviceId) {
        let mut state = self.state.lock();
        (state.device, state.is_unsaved) = (device, true);
    }

    /// Records the current console sessions.
    pub(super) async fn refresh(&self) {
        let sessions = platform::console_sessions().await;
        self.observe(sessions, SystemClock.now());
    }

    /// Records the console sessions whenever they change. Never completes.
    pub(super) async fn watch(&self) -> Infallible {
        loop {
            let Err(error) = self.watch_until_failure().await;
            self.state.lock().watch_error = Some(error.to_string());
            self.refresh().await;
            tokio::time::sleep(WATCH_RETRY_DELAY).await;
        }
    }

    async fn watch_until_failure(&self) -> io::Result<Infallible> {
        // The monitor exists before the first observation, so that no change falls between them.
        let mut monitor = platform::SessionMonitor::new()?;
        self.state.lock().watch_error = None;
        loop {
            self.refresh().await;
            monitor.changed().await?;
        }
    }

    /// Merges sessions into the history, and writes the file only if the history has changed.
    fn observe(&self, sessions: io::Result<Vec<ConsoleSession>>, now: Timestamp) {
        let mut state = self.state.lock();
        state.observe_error = sessions.as_ref().err().map(ToString::to_string);
        if let Ok(sessions) = sessions {
            state.merge(sessions, now);
        }
        if !state.is_unsaved {
            return;
        }
        let saved = |login: &Login| SavedLogin {
            domain: login.user.domain().to_owned(),
            name: login.user.name().to_owned(),
            last_login_ms: login.last_login.as_millis(),
        };
        let logins = state.logins.iter().map(saved).collect();
        match self.file.write(&LoginsFile { device: state.device, logins }) {
            Ok(()) => state.is_unsaved = false,
            Err(error) => {
                let path = self.file.path().display();
                state.observe_error = Some(format!("{path} can't be written: {error}"));
            }
        }
    }
}

impl History {
    fn merge(&mut self, sessions: Vec<ConsoleSession>, now: Timestamp) {
        let before = self.logins.clone();
        for ConsoleSession { user, started } in &sessions {
            let is_new = !self.present.iter().any(|present| present.is_same(user));
            let Some(started) = started.or(is_new.then_some(now)) else { continue };
            match self.logins.iter_mut().find(|login| login.user.is_same(user)) {
                // A login in the future was recorded while the clock was wrong.
                Some(login) if login.last_login > now => login.last_login = started,
                Some(login) => login.last_login = login.last_login.max(started),
                None => self.logins.push(Login { user: user.clone(), last_login: started }),
            }
        }
        self.logins.sort_by_key(|login| Reverse(login.last_login));
        self.logins.truncate(limits::MAX_DEVICE_USERS);
        self.present = sessions.into_iter().map(|session| session.user).collect();
        self.is_unsaved |= self.logins != before;
    }
}

fn read(file: &StateFile<LoginsFile>, device: DeviceId) -> io::Result<Vec<Login>> {
    let saved = file.read()?.filter(|saved| saved.device == device);
    let login = |saved: SavedLogin| -> io::Result<Login> {
        let user = User::new(saved.domain, saved.name).map_err(io::Error::other)?;
        Ok(Login { user, last_login: Timestamp::from_millis(saved.last_login_ms) })
    };
    let logins = saved.into_iter().flat_map(|saved| saved.logins);
    logins.take(limits::MAX_DEVICE_USERS).map(login).collect()
}

/// Returns true for an account that Windows itself logs in with: a service or computer account, or
/// one for setup, the window manager, font rendering, Application Guard or web sign-in.
#[cfg(any(windows, test))]
pub(super) fn is_windows_system_account(user: &User) -> bool {
    const DOMAINS: [&str; 4] = ["nt authority", "nt service", "window manager", "font driver host"];
    const NAMES: [&str; 5] =
        ["system", "local service", "network service", "wdagutilityaccount", "wsiaccount"];
    const NUMBERED_NAMES: [&str; 3] = ["defaultuser", "dwm-", "umfd-"];
    let name = user.name().to_ascii_lowercase();
    let is_numbered = |prefix: &str| {
        name.strip_prefix(prefix).is_some_and(|number| number.parse::<u32>().is_ok())
    };
    DOMAINS.contains(&user.domain().to_ascii_lowercase().as_str())
        || NAMES.contains(&name.as_str())
        || NUMBERED_NAMES.into_iter().any(is_numbered)
        || name.ends_with('$')
}
