//! The Unix sockets. The control socket has mode 0600, and the prompt channel's has 0666. On both,
//! the peer's user id is checked.

use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use holdfast_client::console::{CliError, Exit};
use holdfast_core::fs::parent;
use holdfast_core::fs::private::create_private_dir;
use tokio::net::{UnixListener, UnixStream};

use super::sessions::{is_person, uid_min};
use crate::service::prompt::Peer;

pub(crate) type Stream = UnixStream;

#[derive(Debug)]
pub(crate) struct Listener(UnixListener);

impl Listener {
    pub(crate) async fn accept(&mut self) -> io::Result<Stream> {
        self.0.accept().await.map(|(stream, _)| stream)
    }
}

/// Binds the agent's control socket, replacing a stale socket file. Fails if another agent is
/// listening on it.
pub(crate) async fn listen(path: &Path) -> Result<Listener, CliError> {
    let socket_error = |error: io::Error| CliError::failed(format!("{}: {error}", path.display()));
    if UnixStream::connect(path).await.is_ok() {
        let problem = format!("another agent answers at {}", path.display());
        return Err(CliError::new(Exit::Conflict, problem));
    }

    if !parent(path).exists() {
        create_private_dir(parent(path)).map_err(socket_error)?;
    }
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(socket_error(error)),
        Ok(()) | Err(_) => {}
    }

    let listener = UnixListener::bind(path).map_err(socket_error)?;
    // A client that connects before the mode is set is still subject to the user id check.
    let private = std::fs::Permissions::from_mode(0o600);
    std::fs::set_permissions(path, private).map_err(socket_error)?;
    Ok(Listener(listener))
}

/// Binds the socket of the prompt channel, to which every user may connect.
pub(crate) async fn listen_for_users(path: &Path) -> Result<Listener, CliError> {
    let listener = listen(path).await?;
    let set_mode = |path: &Path, mode| {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))
            .map_err(|error| CliError::failed(format!("{}: {error}", path.display())))
    };

    set_mode(path, 0o666)?;

    // Users must be able to traverse the socket's directory. The unit's RuntimeDirectoryMode cannot
    // grant that, because it also applies to cryptsetup's lock directory, which must stay private.
    // Only the default directory is changed: any other was chosen by the administrator and keeps
    // its mode.
    if parent(path) == parent(Path::new(super::SOCKET)) {
        set_mode(parent(path), 0o711)?;
    }

    Ok(listener)
}

/// Returns the privilege of a client of the prompt channel; `None` for a system account, so that a
/// compromised service cannot guess passphrases.
pub(crate) fn peer(stream: &Stream) -> Option<Peer> {
    if is_authorised(stream) {
        return Some(Peer::Administrator);
    }
    let uid = stream.peer_cred().ok()?.uid();
    is_person(uid, uid_min().ok()?).then_some(Peer::User)
}

pub(crate) async fn connect(path: &Path) -> io::Result<Stream> {
    UnixStream::connect(path).await
}

pub(crate) fn is_authorised(stream: &Stream) -> bool {
    let own_uid = rustix::process::geteuid().as_raw();
    stream.peer_cred().is_ok_and(|peer| peer.uid() == 0 || peer.uid() == own_uid)
}

pub(crate) fn remove(path: &Path) {
    if let Err(error) = std::fs::remove_file(path) {
        tracing::debug!(%error, "the socket can't be removed");
    }
}
