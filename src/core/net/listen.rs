//! Listening sockets.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket};

/// Maximum number of connections that wait to be accepted, as in the standard library.
const BACKLOG: u32 = 128;

/// Returns `[::]:port`, which [`listen`] treats as all IPv4 and IPv6 addresses of the host.
pub const fn all_addresses(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), port)
}

/// Listens at `address`. `[::]` includes IPv4 on every host: regardless of `net.ipv6.bindv6only`,
/// and also if the kernel has no IPv6. Must be called on a Tokio runtime.
///
/// # Errors
/// Fails if the port is in use or privileged, or if the host does not have the address.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    listen_with_backlog(address, BACKLOG)
}

/// Listens like [`listen`], and lets up to `backlog` connections wait to be accepted.
pub fn listen_with_backlog(mut address: SocketAddr, backlog: u32) -> io::Result<TcpListener> {
    let is_dual_stack = address == all_addresses(address.port());
    let new_socket = if address.is_ipv6() { TcpSocket::new_v6() } else { TcpSocket::new_v4() };
    let socket = match new_socket {
        Ok(socket) if is_dual_stack => {
            SockRef::from(&socket).set_only_v6(false)?;
            socket
        }
        Err(error) if is_dual_stack && lacks_address_family(&error) => {
            address.set_ip(Ipv4Addr::UNSPECIFIED.into());
            TcpSocket::new_v4()?
        }
        socket => socket?,
    };

    // `SO_REUSEADDR` is set only on Unix. On Windows, it would let another process take over the
    // port.
    socket.set_reuseaddr(cfg!(unix))?;
    socket.bind(address)?;
    socket.listen(backlog)
}

fn lacks_address_family(error: &io::Error) -> bool {
    error.raw_os_error() == Some(rustix::io::Errno::AFNOSUPPORT.raw_os_error())
}
