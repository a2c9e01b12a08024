//! Identifies the server that opened a connection.

use std::net::SocketAddr;

use crate::env::files;

/// Resolves a connection to the host whose process opened it.
pub trait Source: std::fmt::Debug + Send + Sync {
    /// Returns the host, or `None` if no server opened the connection.
    fn host_of(&self, from: SocketAddr, to: SocketAddr) -> Option<u64>;
}

/// Formats an IPv4 address as it appears in `/proc/net/tcp`.
fn proc_net_address(address: SocketAddr) -> Option<String> {
    let SocketAddr::V4(address) = address else { return None };
    let ip = u32::from_ne_bytes(address.ip().octets());
    Some(format!("{ip:08X}:{:04X}", address.port()))
}

/// Returns the inode of the socket that opened a connection.
fn find_socket_inode(table: &str, from: SocketAddr, to: SocketAddr) -> Option<u64> {
    let from = proc_net_address(from)?;
    let to = proc_net_address(to)?;

    table.lines().find_map(|line| {
        let mut words = line.split_whitespace().skip(1);
        let is_match = words.next() == Some(&from) && words.next() == Some(&to);
        // The inode is the tenth field of the line, and three fields have been consumed.
        if is_match { words.nth(6)?.parse().ok() } else { None }
    })
}

fn has_open_socket(pid: u32, inode: u64) -> bool {
    let name = format!("socket:[{inode}]");
    let files = files::entries(std::path::Path::new(&format!("/proc/{pid}/fd")));
    files.iter().any(|file| std::fs::read_link(file).is_ok_and(|to| to.as_os_str() == &*name))
}

/// Returns the host whose process, among `processes`, opened a connection.
pub(crate) fn process_of(
    from: SocketAddr,
    to: SocketAddr,
    processes: impl IntoIterator<Item = (u64, u32)>,
) -> Option<u64> {
    let table = std::fs::read_to_string("/proc/self/net/tcp").ok()?;
    let inode = find_socket_inode(&table, from, to)?;
    processes.into_iter().find(|(_, pid)| has_open_socket(*pid, inode)).map(|(host, _)| host)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn connection_is_attributed_to_the_process_that_opened_it() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let to = listener.local_addr().unwrap();
        let stream = TcpStream::connect(to).unwrap();
        let from = stream.local_addr().unwrap();
        let own_pid = std::process::id();

        assert_eq!(process_of(from, to, [(7, 1), (3, own_pid)]), Some(3));
        assert_eq!(process_of(from, to, [(7, u32::MAX)]), None);
    }
}
