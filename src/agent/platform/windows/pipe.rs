//! The named pipe by which the commands reach the agent.
//!
//! Its access list has the system and administrators alone, and nobody from another machine gets in. Only administrators can make pipes whose
//! names begin as that of the default does, so that no other program can be taken for the agent.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_client::console::{CliError, Exit};
use tokio::net::windows::named_pipe::{
    ClientOptions, NamedPipeClient, NamedPipeServer, ServerOptions,
};
use tokio::time::{Instant, sleep};
use windows_permissions::constants::{SeObjectType, SecurityInformation};
use windows_permissions::wrappers::SetSecurityInfo;
use windows_permissions::{LocalBox, SecurityDescriptor};

/// Full control for the system and administrators.
const ACCESS: &str = "D:P(A;;FA;;;SY)(A;;FA;;;BA)";
/// What Windows says while others are just being answered (`ERROR_PIPE_BUSY`).
const BUSY: i32 = 231;
/// What it says of a caller that has hung up before it was answered (`ERROR_NO_DATA`).
const GONE: i32 = 232;
/// How long a command waits for its turn, and how often it tries.
const TURN: Duration = Duration::from_secs(5);
const TRY: Duration = Duration::from_millis(50);

pub(crate) type Stream = NamedPipeServer;

pub(crate) struct Listener {
    name: PathBuf,
    /// What the next caller will be connected to.
    next: NamedPipeServer,
}

impl Listener {
    pub(crate) async fn accept(&mut self) -> io::Result<Stream> {
        loop {
            match self.next.connect().await {
                // He stays in the place of the next one until he is put out.
                Err(error) if error.raw_os_error() == Some(GONE) => self.next.disconnect()?,
                connected => break connected?,
            }
        }
        let next = instance(&self.name, false)?;
        Ok(std::mem::replace(&mut self.next, next))
    }
}

/// Makes the pipe; there may be none of its name.
pub(crate) async fn listen(name: &Path) -> Result<Listener, CliError> {
    let path = name.display();
    match connect(name).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) if error.raw_os_error() != Some(BUSY) => {
            return Err(CliError::failed(format!("{path}: {error}")));
        }
        Ok(_) | Err(_) => {
            let what = format!("another agent answers at {path}");
            return Err(CliError::new(Exit::Conflict, what));
        }
    }
    let next = instance(name, true);
    let next = next.map_err(|error| CliError::failed(format!("{path}: {error}")))?;
    Ok(Listener { name: name.to_owned(), next })
}

/// What the next caller is connected to. At first, for a moment, everybody may read from it as from any pipe; but nothing is written to whoever
/// has not asked, and asking is for administrators even then.
fn instance(name: &Path, is_first: bool) -> io::Result<NamedPipeServer> {
    let mut options = ServerOptions::new();
    options.first_pipe_instance(is_first).reject_remote_clients(true).write_dac(true);
    let mut pipe = options.create(name)?;
    let access: LocalBox<SecurityDescriptor> = ACCESS.parse()?;
    let (kind, what) = (SeObjectType::SE_KERNEL_OBJECT, SecurityInformation::Dacl);
    SetSecurityInfo(&mut pipe, kind, what, None, None, access.dacl(), None)?;
    Ok(pipe)
}

pub(crate) async fn connect(name: &Path) -> io::Result<NamedPipeClient> {
    let deadline = Instant::now() + TURN;
    loop {
        match ClientOptions::new().open(name) {
            Err(error) if error.raw_os_error() == Some(BUSY) && Instant::now() < deadline => {
                sleep(TRY).await;
            }
            done => return done,
        }
    }
}

/// Its access list has decided that already.
pub(crate) const fn may_command(_: &Stream) -> bool {
    true
}

/// It went with the process that made it.
pub const fn remove(_: &Path) {}
