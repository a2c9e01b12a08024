//! The user at the console, from WMI.

use std::io;
use std::time::Duration;

use holdfast_core::domain::User;
use serde::Deserialize;
use windows_registry::USERS;
use winsafe::{ConvertStringSidToSid, LookupAccountSid};
use wmi::{WMIConnection, WMIError};

use super::machine::{WMI, WMI_TIMEOUT};
use super::registry::cached_upn;
use super::service::{is_console_locked, session_changed};
use crate::platform::timeouts;
use crate::platform::windows::accounts::{EntraAccount, unique_name};
use crate::state::logins::{ConsoleSession, is_windows_system_account};

/// Interval between observations after a session has changed. WMI names the user only some time
/// after the logon event.
const FOLLOW_UP_INTERVAL: Duration = Duration::from_secs(10);
/// Number of observations that follow the immediate one after a session has changed.
const FOLLOW_UPS: u32 = 6;

#[derive(Deserialize)]
#[serde(rename = "Win32_ComputerSystem")]
struct ComputerSystem {
    /// The console user as `DOMAIN\name`; `None` if nobody is logged on, or only through Remote
    /// Desktop.
    #[serde(rename = "UserName")]
    user_name: Option<String>,
}

/// Returns the session of the person at the console, if there is one.
pub(crate) async fn console_sessions() -> io::Result<Vec<ConsoleSession>> {
    let systems = timeouts::call(WMI, WMI_TIMEOUT, || Ok(query_computer_systems()))
        .await?
        .map_err(|error| {
            io::Error::other(format!("failed to read the console user from Windows: {error}"))
        })?;

    let mut people: Vec<_> = systems
        .into_iter()
        .filter_map(|system| system.user_name)
        .filter_map(|name| name.parse::<User>().ok())
        .filter(|user| !is_windows_system_account(user))
        .collect();
    for user in people.iter_mut().filter(|user| user.is_display_name()) {
        let accounts =
            timeouts::call("the account lookup", WMI_TIMEOUT, list_entra_accounts).await?;
        *user = unique_name(user, &accounts).ok_or_else(|| {
            io::Error::other(format!("{user} is not exactly one logged-on account"))
        })?;
    }

    // A service cannot see the input of a desktop, so only a logon and an unlock count as input.
    let is_active = !is_console_locked();
    let mut sessions = Vec::new();
    for user in people {
        sessions.push(ConsoleSession {
            user,
            started: None,
            is_active,
            input_marker: String::new(),
            lock_error: None,
        });
    }
    Ok(sessions)
}

/// Returns the accounts of Entra ID whose profiles are loaded. Each name is looked up by its SID,
/// because the opposite lookup could return another account of the same name.
fn list_entra_accounts() -> io::Result<Vec<EntraAccount>> {
    // Each loaded profile has a key that is named after its SID. Keys with an underscore, such as
    // `<SID>_Classes`, are not accounts.
    USERS
        .keys()
        .map_err(io::Error::other)?
        .filter(|key| key.starts_with(User::ENTRA_SID_PREFIX) && !key.contains('_'))
        .map(look_up_account)
        .collect()
}

/// Looks up the name and the cached UPN of the account with this SID.
fn look_up_account(sid: String) -> io::Result<EntraAccount> {
    let (name, ..) = ConvertStringSidToSid(&sid)
        .and_then(|sid| LookupAccountSid(None, &sid))
        .map_err(|error| io::Error::other(format!("{sid}: {error}")))?;
    let upn = cached_upn(&sid).map_err(io::Error::other)?;
    Ok(EntraAccount { sid, name, upn })
}

fn query_computer_systems() -> Result<Vec<ComputerSystem>, WMIError> {
    let connection = WMIConnection::new()?;
    let systems: Vec<ComputerSystem> = connection.query()?;
    Ok(systems)
}

/// A subscription to the session events that the service control manager sends to the service.
pub(crate) struct SessionMonitor {
    /// The number of observations that remain after the last event.
    follow_ups: u32,
}

impl SessionMonitor {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self { follow_ups: 0 })
    }

    /// Waits until the console user may have changed.
    pub(crate) async fn changed(&mut self) -> io::Result<()> {
        if self.follow_ups > 0 {
            self.follow_ups -= 1;
            tokio::time::sleep(FOLLOW_UP_INTERVAL).await;
        } else {
            session_changed().await;
            self.follow_ups = FOLLOW_UPS;
        }
        Ok(())
    }
}
