//! The record of who has logged in at this machine's console, and of their active days.
//!
//! The operating system knows only the current sessions. The service therefore observes them
//! whenever they change, and every few minutes while there are any. It saves each user's last login
//! and number of active days, so that a restart loses neither. A failure here never blocks a
//! report: it becomes a note in the status.

#[cfg(any(windows, test))]
pub(crate) mod console_lock;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::time::Duration;

use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::{DAY_MS, DeviceId, Login, Timestamp, User, limits};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::platform;
use crate::state::file::{State, StateFile};
use crate::state::fs::StateFs;

/// Delay before the agent tries again to watch the sessions after a failure.
const WATCH_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Interval between observations while there is a console session.
const OBSERVE_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// A person's current session at the console.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ConsoleSession {
    pub(crate) user: User,
    /// The start of the session; `None` if the operating system does not report it.
    pub(crate) started: Option<Timestamp>,
    /// Whether the session is in the foreground, and neither locked nor idle.
    pub(crate) is_active: bool,
    /// A value that changes when the operating system notices input; empty if there is none.
    pub(crate) input_marker: String,
    /// The reason why it is unknown whether the session is locked. It then counts as not locked.
    pub(crate) lock_error: Option<String>,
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
    active_days: u32,
    last_active_day: Option<u64>,
}

/// The history of one user.
#[derive(Debug, Clone, PartialEq, Eq)]
struct UserHistory {
    login: Login,
    /// The day (UTC, counted from the Unix epoch) that was last added to the active days.
    last_active_day: Option<u64>,
}

impl UserHistory {
    /// Converts an entry of the file, and fails if its user is invalid.
    fn from_saved(saved: SavedLogin) -> io::Result<Self> {
        let user = User::new(saved.domain, saved.name).map_err(io::Error::other)?;
        let last_login = Timestamp::from_millis(saved.last_login_ms);
        let login = Login { user, last_login, active_days: saved.active_days };
        Ok(Self { login, last_active_day: saved.last_active_day })
    }

    /// Returns the entry of the file for this user.
    fn to_saved(&self) -> SavedLogin {
        SavedLogin {
            domain: self.login.user.domain().to_owned(),
            name: self.login.user.name().to_owned(),
            last_login_ms: self.login.last_login.as_millis(),
            active_days: self.login.active_days,
            last_active_day: self.last_active_day,
        }
    }
}

impl State for LoginsFile {
    const FORMAT: &'static str = "holdfast agent logins v1";
}

/// The last login of each of the [`limits::MAX_DEVICE_USERS`] most recent console users.
#[derive(Debug)]
pub(crate) struct LoginHistory {
    file: StateFile<LoginsFile>,
    state: Mutex<History>,
}

#[derive(Debug)]
struct History {
    device: DeviceId,
    /// The logins, most recent first.
    logins: Vec<UserHistory>,
    /// The sessions at the last observation.
    present: Vec<ConsoleSession>,
    observed_at: Timestamp,
    /// The day that `activity` is about.
    day: u64,
    /// The users with input on that day.
    activity: Vec<Activity>,
    /// True if the file lacks a change.
    is_unsaved: bool,
    /// The reason why the last observation could not be made or saved.
    observe_error: Option<String>,
    /// The reason why changes of the sessions are not noticed.
    watch_error: Option<String>,
}

/// The time for which a user has been active since the first input of a day.
#[derive(Debug)]
struct Activity {
    user: User,
    total_ms: u64,
}

impl LoginHistory {
    /// Loads the logins of `device` from the state directory. An unreadable file is logged, and is
    /// replaced at the next login.
    pub(crate) fn open(state_dir: &Path, device: DeviceId) -> Self {
        let file = StateFile::new(StateFs, state_dir.join("logins.json"));
        let logins = read(&file, device).unwrap_or_else(|error| {
            tracing::warn!(
                path = %file.path().display(),
                %error,
                event = "agent.logins_unreadable",
                "the saved logins can't be read: users are reported again after their next login"
            );
            Vec::new()
        });

        let history = History {
            device,
            logins,
            present: Vec::new(),
            observed_at: Timestamp::default(),
            day: 0,
            activity: Vec::new(),
            is_unsaved: false,
            observe_error: None,
            watch_error: None,
        };
        Self { file, state: Mutex::new(history) }
    }

    /// Returns the logins, most recent first.
    pub(crate) fn logins(&self) -> Vec<Login> {
        self.state.lock().logins.iter().map(|user| user.login.clone()).collect()
    }

    /// Returns a note for the status if logins may be missed, or locked sessions may be counted.
    pub(crate) fn note(&self) -> Option<String> {
        let state = self.state.lock();
        if let Some(reason) = state.observe_error.as_ref().or(state.watch_error.as_ref()) {
            return Some(format!(
                "logins at the console may be missing from the reports: {reason}"
            ));
        }

        let reason = state.present.iter().find_map(|session| session.lock_error.as_ref())?;
        Some(format!("a locked session may be counted as active: {reason}"))
    }

    /// Records the current console sessions.
    pub(crate) async fn refresh(&self) {
        let sessions = platform::console_sessions().await;
        self.observe(sessions, SystemClock.now());
    }

    /// Records the console sessions whenever they change. Never completes.
    pub(crate) async fn watch(&self) -> Infallible {
        loop {
            let Err(error) = self.watch_until_failure().await;
            self.state.lock().watch_error = Some(error.to_string());
            self.refresh().await;
            tokio::time::sleep(WATCH_RETRY_DELAY).await;
        }
    }

    async fn watch_until_failure(&self) -> io::Result<Infallible> {
        // The monitor is created before the first observation, so that no change in between is
        // missed.
        let mut monitor = platform::SessionMonitor::new()?;
        self.state.lock().watch_error = None;

        loop {
            self.refresh().await;
            let has_sessions = !self.state.lock().present.is_empty();
            tokio::select! {
                changed = monitor.changed() => changed?,
                () = tokio::time::sleep(OBSERVE_INTERVAL), if has_sessions => {}
            }
        }
    }

    /// Merges sessions into the history, and writes the file only if the history has changed.
    fn observe(&self, sessions: io::Result<Vec<ConsoleSession>>, now: Timestamp) {
        let mut state = self.state.lock();
        state.observe_error = sessions.as_ref().err().map(ToString::to_string);
        if let Ok(sessions) = sessions {
            state.merge(sessions, now);
        }
        if state.observe_error.is_some() {
            // Skip the time since the last observation, because the sessions may have ended during
            // it.
            state.observed_at = now;
        }

        if !state.is_unsaved {
            return;
        }

        let logins = state.logins.iter().map(UserHistory::to_saved).collect();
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
        let previous_logins = self.logins.clone();
        for ConsoleSession { user, started, .. } in &sessions {
            let is_new = !self.present.iter().any(|present| present.user.is_same(user));
            let started = match *started {
                Some(started) => started,
                None if is_new => now,
                None => continue,
            };

            let saved_login = self
                .logins
                .iter_mut()
                .map(|history| &mut history.login)
                .find(|login| login.user.is_same(user));
            match saved_login {
                // A saved login in the future was recorded while the clock was wrong, so it is
                // replaced.
                Some(login) if login.last_login > now => login.last_login = started,
                Some(login) => login.last_login = login.last_login.max(started),
                None => {
                    let login = Login { user: user.clone(), last_login: started, active_days: 0 };
                    self.logins.push(UserHistory { login, last_active_day: None });
                }
            }
        }

        self.count_activity(&sessions, now);
        // Sort by presence only if users must be dropped. Otherwise that sort would reorder logins
        // with equal times, which would count as a change and cause a write.
        if self.logins.len() > limits::MAX_DEVICE_USERS {
            // Users with an open session sort first, so that they are kept even if they logged in
            // long ago.
            self.logins.sort_by_key(|history| {
                let is_present =
                    sessions.iter().any(|session| session.user.is_same(&history.login.user));
                Reverse((is_present, history.login.last_login))
            });
            self.logins.truncate(limits::MAX_DEVICE_USERS);
        }
        self.logins.sort_by_key(|history| Reverse(history.login.last_login));

        self.present = sessions;
        self.observed_at = now;
        if self.logins != previous_logins {
            self.is_unsaved = true;
        }
    }

    /// Returns true if a person has done something in a session since the last observation. A
    /// session that merely stays unlocked proves nothing, because many desktops never report
    /// idleness.
    fn has_input(&self, session: &ConsoleSession) -> bool {
        let earlier_session = self
            .present
            .iter()
            .find(|earlier| earlier.user == session.user && earlier.started == session.started);

        // A session seen for the first time counts as input, unless it started before today. For a
        // known session, input is a change from inactive to active, or a changed input marker.
        match earlier_session {
            None => session.started.is_none_or(|start| start.as_millis() / DAY_MS == self.day),
            Some(earlier) if earlier.lock_error.is_some() || session.lock_error.is_some() => false,
            Some(earlier) => !earlier.is_active || earlier.input_marker != session.input_marker,
        }
    }

    /// Adds the time since the last observation to each user who has had input today, and who was
    /// active at both observations. A day is counted once that time reaches
    /// [`limits::MIN_ACTIVE_MS_PER_DAY`].
    fn count_activity(&mut self, sessions: &[ConsoleSession], now: Timestamp) {
        let today = now.as_millis() / DAY_MS;
        if self.day != today {
            self.day = today;
            self.activity.clear();
        }

        let elapsed_ms = now.as_millis().saturating_sub(self.observed_at.as_millis());
        for Activity { user, total_ms } in &mut self.activity {
            let is_active = |observed: &[ConsoleSession]| {
                observed.iter().any(|session| session.is_active && session.user.is_same(user))
            };
            if is_active(&self.present) && is_active(sessions) {
                *total_ms = total_ms.saturating_add(elapsed_ms);
            }

            if *total_ms >= limits::MIN_ACTIVE_MS_PER_DAY
                && let Some(history) =
                    self.logins.iter_mut().find(|history| history.login.user.is_same(user))
                && history.last_active_day != Some(today)
            {
                history.last_active_day = Some(today);
                history.login.active_days = history.login.active_days.saturating_add(1);
            }
        }

        for session in sessions.iter().filter(|session| session.is_active) {
            let is_counting =
                self.activity.iter().any(|activity| activity.user.is_same(&session.user));
            if !is_counting && self.has_input(session) {
                self.activity.push(Activity { user: session.user.clone(), total_ms: 0 });
            }
        }
    }
}

fn read(file: &StateFile<LoginsFile>, device: DeviceId) -> io::Result<Vec<UserHistory>> {
    let Some(content) = file.read()?.filter(|content| content.device == device) else {
        return Ok(Vec::new());
    };
    content.logins.into_iter().take(limits::MAX_DEVICE_USERS).map(UserHistory::from_saved).collect()
}

/// Returns true for an account that Windows itself logs in with: a service or computer account, or
/// one for setup, the window manager, font rendering, Application Guard or web sign-in.
#[cfg(any(windows, test))]
pub(crate) fn is_windows_system_account(user: &User) -> bool {
    const DOMAINS: [&str; 4] = ["nt authority", "nt service", "window manager", "font driver host"];
    const NAMES: [&str; 5] =
        ["system", "local service", "network service", "wdagutilityaccount", "wsiaccount"];
    const NUMBERED_NAMES: [&str; 3] = ["defaultuser", "dwm-", "umfd-"];

    let name = user.name().to_ascii_lowercase();
    let is_numbered = NUMBERED_NAMES
        .into_iter()
        .filter_map(|prefix| name.strip_prefix(prefix))
        .any(|number| number.parse::<u32>().is_ok());

    DOMAINS.contains(&user.domain().to_ascii_lowercase().as_str())
        || NAMES.contains(&name.as_str())
        || is_numbered
        || name.ends_with('$')
}
