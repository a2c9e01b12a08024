//! Free ports on the loopback interface.
//!
//! The port of a server that is briefly down looks free to other processes. Each local cluster
//! therefore reserves its ports for its lifetime, with a socket in Linux's abstract namespace that
//! is released when the process exits.

use std::net::{Ipv4Addr, TcpListener};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};

use rand::RngExt as _;

use super::error::LocalError;
use super::files::NodePorts;

/// The range from which local clusters choose their ports. It is below the kernel's ephemeral
/// range, so that no outgoing connection takes the port of a node that is briefly down.
const PORT_RANGE: std::ops::Range<u16> = 20_000..32_000;
/// Maximum number of random ports to try when searching for a free one.
const MAX_ATTEMPTS: usize = 2000;

/// A reservation that keeps other local clusters from using a port.
pub type Claim = UnixListener;

/// Reserves a port. Returns `None` if another local cluster holds it.
pub(crate) fn claim(port: u16) -> Option<Claim> {
    let name = SocketAddr::from_abstract_name(format!("holdfast-local-port-{port}")).ok()?;
    UnixListener::bind_addr(&name).ok()
}

/// Reserves the ports of an earlier run's nodes where possible. A port that is in use is detected
/// when its node starts.
pub(super) fn claim_all(nodes: &[NodePorts]) -> Vec<Claim> {
    nodes
        .iter()
        .flat_map(|node| [node.client, node.peer, node.http, node.unlock])
        .filter_map(claim)
        .collect()
}

fn try_bind(port: u16) -> Option<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()
}

/// Returns a free port and its reservation.
pub fn choose_one() -> Result<(u16, Claim), LocalError> {
    for _ in 0..MAX_ATTEMPTS {
        let port = rand::rng().random_range(PORT_RANGE);
        if let Some(claim) = claim(port)
            && try_bind(port).is_some()
        {
            return Ok((port, claim));
        }
    }

    Err(LocalError::NoPorts)
}

/// Returns four free ports for each node, and their reservations.
pub(super) fn choose(nodes: &[u64]) -> Result<(Vec<NodePorts>, Vec<Claim>), LocalError> {
    let mut claims = Vec::new();
    let mut ports = Vec::new();
    for &id in nodes {
        let client = reserve(&mut claims)?;
        let peer = reserve(&mut claims)?;
        let http = reserve(&mut claims)?;
        let unlock = reserve(&mut claims)?;
        ports.push(NodePorts { id, client, peer, http, unlock });
    }

    Ok((ports, claims))
}

/// Returns a free port, and adds its reservation to `claims`.
fn reserve(claims: &mut Vec<Claim>) -> Result<u16, LocalError> {
    let (port, claim) = choose_one()?;
    claims.push(claim);
    Ok(port)
}

/// Checks that no process listens on a node's ports.
pub(super) fn check(node: &NodePorts) -> Result<(), LocalError> {
    for port in [node.client, node.peer, node.http] {
        if try_bind(port).is_none() {
            return Err(LocalError::PortTaken { node: node.id, port });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_ports_of_a_cluster_are_different() {
        let (ports, _claims) = choose(&[1, 2, 3]).unwrap();
        let distinct: std::collections::BTreeSet<_> = ports
            .iter()
            .flat_map(|node| [node.client, node.peer, node.http, node.unlock])
            .collect();
        assert_eq!(distinct.len(), 12);
    }

    #[test]
    fn reserved_port_is_not_reused_while_its_server_is_down() {
        let (ports, claims) = choose(&[7]).unwrap();
        assert!(try_bind(ports[0].peer).is_some(), "nobody listens");
        assert!(claim(ports[0].peer).is_none());

        drop(claims);
        assert_eq!(claim_all(&ports).len(), 4);
    }

    #[test]
    fn port_in_use_error_names_the_port_and_node() {
        let (ports, _claims) = choose(&[7]).unwrap();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, ports[0].peer)).unwrap();

        let error = check(&ports[0]).unwrap_err().to_string();
        assert!(error.contains("node 7") && error.contains(&ports[0].peer.to_string()), "{error}");

        drop(listener);
        check(&ports[0]).unwrap();
    }
}
