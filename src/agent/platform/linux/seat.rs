//! Decides whether a client of the prompt channel is at a seat of this machine.
//!
//! The kernel names the client's user and process, the process's control group names its session,
//! and systemd-logind describes that session. logind is asked instead of reading its files, because
//! they show an ended session as active for as long as logind is stopped.

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use holdfast_client::console::{CliError, Exit};
use holdfast_core::domain::User;

use super::socket::{Stream, is_authorised};
use crate::providers::luks2::Program;
use crate::state::unlock_changes::Author;

/// The paths of loginctl with and without a merged `/usr`.
const LOGINCTL: [&str; 2] = ["/usr/bin/loginctl", "/bin/loginctl"];
/// Timeout of one call of loginctl.
const LOGIND_TIMEOUT: Duration = Duration::from_secs(5);
/// The session classes that belong to a person's login. Classes such as `greeter`, `background` and
/// `manager` do not.
const SEAT_CLASSES: [&str; 2] = ["user", "user-light"];

/// The part of a login that a process belongs to.
#[derive(Debug, PartialEq, Eq)]
enum Login<'a> {
    /// The session with this id.
    Session(&'a str),
    /// The user's service manager, which starts a desktop's terminals and autostart entries outside
    /// any session.
    UserManager,
}

/// Returns the account of a client that is root, or in its user's active session at a seat.
///
/// # Errors
/// Fails with [`Exit::Denied`] for any other client, and with [`Exit::Unavailable`] if logind does
/// not answer.
pub(crate) async fn author_at_seat(stream: &Stream) -> Result<Author, CliError> {
    if is_authorised(stream) {
        return Ok(Author::administrator());
    }

    let peer = stream.peer_cred().map_err(unavailable)?;
    let uid = peer.uid();
    let pid = peer.pid().ok_or_else(|| unavailable("no process id"))?;
    let groups = std::fs::read(format!("/proc/{pid}/cgroup")).map_err(unavailable)?;

    let sessions = match login_of(&String::from_utf8_lossy(&groups), uid) {
        Some(Login::Session(id)) => id.to_owned(),
        Some(Login::UserManager) => {
            run_loginctl(&["show-user", "--property=Sessions", "--value"], &uid.to_string()).await?
        }
        None => String::new(),
    };

    if !sessions.trim().is_empty() {
        let show = ["show-session", "-pUser", "-pName", "-pSeat", "-pRemote", "-pClass", "-pState"];
        let descriptions = run_loginctl(&show, &sessions).await?;
        if let Some(name) =
            descriptions.split("\n\n").find_map(|session| name_at_seat(session, uid))
        {
            return Ok(Author::from(&name.parse::<User>()?));
        }
    }

    tracing::warn!(
        uid,
        event = "agent.user_not_at_seat",
        "a request came from an account without an active session at a seat: it cannot change the \
         unlock methods"
    );
    let problem = "this needs a login at this computer's own screen and keyboard, as recorded by \
         systemd-logind; SSH, cron and background sessions do not count: log in there, or run \
         this command as root";
    Err(CliError::new(Exit::Denied, problem))
}

fn unavailable(reason: impl std::fmt::Display) -> CliError {
    tracing::warn!(
        why = %reason,
        event = "agent.seat_unknown",
        "a user's session can't be determined: only root can change the unlock methods"
    );

    let problem = format!(
        "your session can't be checked with systemd-logind ({reason}): try again, have logind \
         restarted (systemctl restart systemd-logind), or run this command as root"
    );
    CliError::new(Exit::Unavailable, problem)
}

/// Runs loginctl for the users or sessions in `names`, and returns its output.
async fn run_loginctl(command: &[&str], names: &str) -> Result<String, CliError> {
    let args: Vec<OsString> = command
        .iter()
        .copied()
        .chain(["--"])
        .chain(names.split_whitespace())
        .map(OsString::from)
        .collect();
    let [merged, split] = LOGINCTL.map(Path::new);
    let path = if split.exists() && !merged.exists() { split } else { merged };

    let output =
        Program { path, deadline: LOGIND_TIMEOUT }.run(&args, &[]).await.map_err(unavailable)?;
    Ok(String::from_utf8_lossy(&output).into_owned())
}

/// Returns the login of a process of `uid`, given its `/proc/PID/cgroup`. Only the first unit below
/// the slices is trusted: below their own service manager, users can create control groups with any
/// name, including that of a session.
fn login_of(groups: &str, uid: u32) -> Option<Login<'_>> {
    groups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let unit = path.split('/').find(|part| !part.is_empty() && !part.ends_with(".slice"))?;
        if !matches!(controllers, "" | "name=systemd") {
            None
        } else if unit == format!("user@{uid}.service") {
            Some(Login::UserManager)
        } else {
            unit.strip_prefix("session-")?.strip_suffix(".scope").map(Login::Session)
        }
    })
}

/// Returns the user's name if loginctl describes an active session of `uid` at a seat. The
/// session's user is compared with `uid`, because the client's process id may since have been
/// reused by another user's process.
fn name_at_seat(session: &str, uid: u32) -> Option<&str> {
    let value_of =
        |name: &str| session.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    let is_at_seat = value_of("User")?.parse() == Ok(uid)
        && !value_of("Seat")?.is_empty()
        && value_of("Remote")? == "no"
        && SEAT_CLASSES.contains(&value_of("Class")?)
        // A session is `online` after a switch to another user, and `closing` after its logout.
        && value_of("State")? == "active";
    if is_at_seat { value_of("Name") } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_unit_of_systemds_hierarchy_names_the_login() {
        let slice = "0::/user.slice/user-1000.slice";
        for (groups, expected) in [
            (format!("{slice}/session-c2.scope"), Some(Login::Session("c2"))),
            (format!("{slice}/user@1000.service/session-2.scope"), Some(Login::UserManager)),
            (format!("{slice}/user@1001.service/app.slice/a.scope"), None),
            ("0::/system.slice/cron.service".to_owned(), None),
            ("2:cpu:/session-2.scope\n0::/".to_owned(), None),
            ("1:name=systemd:/user.slice/session-2.scope".to_owned(), Some(Login::Session("2"))),
        ] {
            assert_eq!(login_of(&groups, 1000), expected, "{groups}");
        }
    }

    #[test]
    fn only_the_users_own_active_local_session_at_a_seat_counts() {
        let session = "User=1000\nName=ivan\nSeat=seat0\nRemote=no\nClass=user\nState=active\n";
        assert_eq!(name_at_seat(session, 1000), Some("ivan"));

        for (from, to) in [
            ("1000", "1001"),
            ("seat0", ""),
            ("=no", "=yes"),
            ("=user", "=greeter"),
            ("active", "online"),
            ("active", "closing"),
        ] {
            assert_eq!(name_at_seat(&session.replace(from, to), 1000), None, "{to}");
        }
    }
}
