//! Reports the service's state to systemd (`sd_notify`), if systemd started it.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// Timeout for systemd to accept a notification while its queue is full.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends a line such as `READY=1` to the socket in `NOTIFY_SOCKET`. A failure is logged, and is not
/// fatal.
pub(crate) fn notify(state: &str) {
    let Some(name) = std::env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(error) = send_state(&name, state) {
        tracing::warn!(
            %error,
            state,
            event = "agent.systemd_notify_failed",
            "systemd can't be notified"
        );
    }
}

/// Sends `state` to the socket with this name, which is abstract if it starts with `@`.
fn send_state(name: &OsStr, state: &str) -> io::Result<()> {
    let address = match name.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };

    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    socket.send_to_addr(state.as_bytes(), &address)?;
    Ok(())
}
