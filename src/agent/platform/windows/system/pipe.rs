//! The named pipe through which commands reach the agent.
//!
//! Its ACL allows only SYSTEM and administrators, and remote clients are rejected. Only
//! administrators can create pipes with the default name's prefix, so no other program can
//! impersonate the agent.

use std::io;
use std::os::windows::fs::OpenOptionsExt as _;
use std::os::windows::io::AsHandle as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_client::console::{CliError, Exit};
use interprocess::os::windows::named_pipe::{DuplexPipeStream, pipe_mode};
use tokio::net::windows::named_pipe::{
    ClientOptions, NamedPipeClient, NamedPipeServer, ServerOptions,
};
use tokio::time::{Instant, sleep};
use windows_permissions::constants::{SeObjectType, SecurityInformation};
use windows_permissions::wrappers::SetSecurityInfo;
use windows_permissions::{LocalBox, SecurityDescriptor};
use winsafe::{ConvertStringSidToSid, HACCESSTOKEN, HTHREAD, TokenInfo, co};

use super::sessions::console_sessions;
use crate::platform::windows::accounts::may_set_pin;
use crate::service::prompt::Peer;
use crate::state::unlock_changes::Author;

/// The control pipe's ACL in SDDL: full control for SYSTEM and administrators only.
const ACCESS: &str = "D:P(A;;FA;;;SY)(A;;FA;;;BA)";
/// The rights that a user needs on a pipe: `FILE_GENERIC_READ` and `FILE_GENERIC_WRITE`.
/// `FILE_CREATE_PIPE_INSTANCE` is left out, because it would let a user act as the pipe's server
/// and receive another user's PIN.
const USER_RIGHTS: u32 = 0x0012_019B;
/// The ACL of the prompt channel. It adds [`USER_RIGHTS`] for the group Console Logon. Services
/// have that group too, so [`author_at_seat`] checks the client before any change.
const PROMPT_ACCESS: &str = "D:P(A;;FA;;;SY)(A;;FA;;;BA)(A;;0x12019b;;;S-1-2-1)";
/// The flag that keeps a pipe's server from acting as its client (`SECURITY_IDENTIFICATION`).
const IDENTIFICATION_ONLY: u32 = 0x0001_0000;
/// The error code while all pipe instances are serving other clients (`ERROR_PIPE_BUSY`).
const BUSY: i32 = 231;
/// The error code for a client that disconnected before it was accepted (`ERROR_NO_DATA`).
const ERROR_NO_DATA: i32 = 232;
/// How long a command waits for a busy pipe, and the interval between its attempts.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) type Stream = NamedPipeServer;

pub(crate) struct Listener {
    name: PathBuf,
    /// The pipe's ACL in SDDL.
    access: &'static str,
    /// The pipe instance for the next client.
    next: NamedPipeServer,
}

impl Listener {
    pub(crate) async fn accept(&mut self) -> io::Result<Stream> {
        loop {
            match self.next.connect().await {
                // The client disconnected before it was accepted. The pipe instance stays occupied
                // until the server disconnects it too.
                Err(error) if error.raw_os_error() == Some(ERROR_NO_DATA) => {
                    self.next.disconnect()?
                }
                result => break result?,
            }
        }

        let is_first = false;
        let next = create_instance(&self.name, self.access, is_first)?;
        Ok(std::mem::replace(&mut self.next, next))
    }
}

/// Creates the agent's control pipe. Fails if a pipe with this name exists.
pub(crate) async fn listen(name: &Path) -> Result<Listener, CliError> {
    listen_with(name, ACCESS).await
}

/// Creates the pipe of the prompt channel. Fails if a pipe with this name exists.
pub(crate) async fn listen_for_users(name: &Path) -> Result<Listener, CliError> {
    listen_with(name, PROMPT_ACCESS).await
}

/// Accepts every client of the prompt channel, because the pipe's ACL has already checked it.
#[allow(clippy::unnecessary_wraps, reason = "the Linux version rejects some clients")]
pub(crate) const fn peer(_: &Stream) -> Option<Peer> {
    Some(Peer::User)
}

/// Returns true if the token with which the client wrote its request permits it to set a PIN.
fn is_at_console(stream: &Stream) -> io::Result<bool> {
    let handle = stream.as_handle().try_clone_to_owned()?;
    let pipe = DuplexPipeStream::<pipe_mode::Bytes>::try_from(handle)?;

    // Impersonation changes the identity of the whole thread, so it ends as soon as the client's
    // token is open.
    let impersonation = pipe.impersonate_client()?;
    let open_as_self = true;
    let token = HTHREAD::GetCurrentThread().OpenThreadToken(co::TOKEN::QUERY, open_as_self);
    drop(impersonation);

    let token = token.map_err(io::Error::other)?;
    token_may_set_pin(&token).map_err(io::Error::other)
}

/// Returns true if the session and the groups of a token permit it to set a PIN.
fn token_may_set_pin(token: &HACCESSTOKEN) -> Result<bool, co::ERROR> {
    match token.GetTokenInformation(co::TOKEN_INFORMATION_CLASS::SessionId)? {
        TokenInfo::SessionId(session) => may_set_pin(*session, |sid: &str| {
            token.CheckTokenMembership(&*ConvertStringSidToSid(sid)?)
        }),
        _ => Err(co::ERROR::INVALID_DATA),
    }
}

/// Returns the user at the console as the author of a request.
///
/// # Errors
/// Fails unless the client is an administrator or has logged on interactively at the console.
pub(crate) async fn author_at_seat(stream: &Stream) -> Result<Author, CliError> {
    let is_permitted = is_at_console(stream).map_err(|error| {
        CliError::failed(format!("your logon session can't be checked: {error}"))
    })?;
    if !is_permitted {
        let problem =
            "only an administrator, or a user who has logged on at this computer, may do this";
        return Err(CliError::new(Exit::Denied, problem));
    }

    let sessions = console_sessions()
        .await
        .map_err(|error| CliError::new(Exit::Unavailable, error.to_string()))?;
    Ok(sessions.first().map_or(Author::Unknown, |session| Author::from(&session.user)))
}

async fn listen_with(name: &Path, access: &'static str) -> Result<Listener, CliError> {
    let path = name.display();
    match connect(name).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) if error.raw_os_error() != Some(BUSY) => {
            return Err(CliError::failed(format!("{path}: {error}")));
        }
        Ok(_) | Err(_) => {
            let problem = format!("another agent answers at {path}");
            return Err(CliError::new(Exit::Conflict, problem));
        }
    }

    let is_first = true;
    let next = create_instance(name, access, is_first)
        .map_err(|error| CliError::failed(format!("{path}: {error}")))?;
    Ok(Listener { name: name.to_owned(), access, next })
}

/// Creates the pipe instance for the next client. Until its ACL is set, the instance has the
/// default ACL, which lets any user read from it. This leaks nothing: the agent writes only in
/// response to a request, and the default ACL lets only administrators write a request.
fn create_instance(name: &Path, access: &str, is_first: bool) -> io::Result<NamedPipeServer> {
    let mut options = ServerOptions::new();
    options.first_pipe_instance(is_first).reject_remote_clients(true).write_dac(true);
    let mut pipe = options.create(name)?;

    let access: LocalBox<SecurityDescriptor> = access.parse()?;
    let kind = SeObjectType::SE_KERNEL_OBJECT;
    let information = SecurityInformation::Dacl;
    SetSecurityInfo(&mut pipe, kind, information, None, None, access.dacl(), None)?;
    Ok(pipe)
}

pub(crate) async fn connect(name: &Path) -> io::Result<NamedPipeClient> {
    open_when_free(|| ClientOptions::new().open(name)).await
}

/// Connects to the prompt channel. The pipe is opened as a file, because [`ClientOptions`] asks for
/// more rights than a user has.
pub(crate) async fn connect_as_user(name: &Path) -> io::Result<tokio::fs::File> {
    let mut options = std::fs::OpenOptions::new();
    options.access_mode(USER_RIGHTS).security_qos_flags(IDENTIFICATION_ONLY);
    open_when_free(|| options.open(name)).await.map(tokio::fs::File::from_std)
}

/// Opens a pipe, and tries again while all its instances are busy.
async fn open_when_free<T>(open: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    loop {
        match open() {
            Err(error) if error.raw_os_error() == Some(BUSY) && Instant::now() < deadline => {
                sleep(CONNECT_RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
}

/// Authorises every client of the control pipe, because the pipe's ACL has already checked the
/// client.
pub(crate) const fn is_authorised(_: &Stream) -> bool {
    true
}

/// The Windows counterpart of removing the control socket, which does nothing: the pipe disappears
/// with the process that created it.
pub(crate) const fn remove(_: &Path) {}
