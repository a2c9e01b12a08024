//! A separate network for each host: a namespace with one link to a bridge. The bridge is in its
//! own namespace and has no external address.

use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::command::call_blocking;
use super::registry::Registry;

/// Name of a host's network interface inside its namespace.
pub const INTERFACE: &str = "e0";
/// Last octet of the clients' address.
const CLIENT_OCTET: u8 = 200;

/// A host's network.
#[derive(Debug, Clone)]
pub struct Network {
    /// Name of the namespace.
    pub namespace: String,
    /// Address on the bridge.
    pub address: String,
}

impl Network {
    /// Returns the path of the namespace file.
    pub fn file(&self) -> PathBuf {
        Path::new("/run/netns").join(&self.namespace)
    }

    /// Returns the command prefix that runs a program in this namespace. The mount namespace stays
    /// that of this process, because a mount namespace per server would pin every disk that was
    /// mounted when the server started.
    pub fn enter(&self) -> [String; 2] {
        ["nsenter".to_owned(), format!("--net={}", self.file().display())]
    }
}

/// The bridge that connects the networks of all hosts and of the clients.
#[derive(Debug)]
pub struct Switch {
    bridge: String,
    clients: Network,
}

fn address(last: u8) -> String {
    format!("10.77.0.{last}")
}

impl Switch {
    /// Creates the bridge and the clients' network.
    pub fn create(registry: &Registry) -> anyhow::Result<Self> {
        let bridge = registry.name("b");
        call_blocking("ip", &["netns", "add", &bridge], "")?;

        run_ip(&bridge, &["link", "add", "br0", "type", "bridge"])?;
        run_ip(&bridge, &["link", "set", "br0", "up"])?;

        let clients = Network { namespace: registry.name("c"), address: address(CLIENT_OCTET) };
        let switch = Self { bridge, clients };
        switch.plug(&switch.clients, CLIENT_OCTET)?;
        Ok(switch)
    }

    /// Creates the network of a host.
    pub fn host(&self, registry: &Registry, number: u8) -> anyhow::Result<Network> {
        let namespace = registry.name(&number.to_string());
        let network = Network { namespace, address: address(number) };
        self.plug(&network, number)?;
        Ok(network)
    }

    fn plug(&self, network: &Network, number: u8) -> anyhow::Result<()> {
        let name = network.namespace.as_str();
        call_blocking("ip", &["netns", "add", name], "")?;

        let port = format!("v{number}");
        let subnet = format!("{}/24", network.address);
        run_ip(
            &self.bridge,
            &["link", "add", &port, "type", "veth", "peer", "name", INTERFACE, "netns", name],
        )?;
        run_ip(&self.bridge, &["link", "set", &port, "master", "br0", "up"])?;

        run_ip(name, &["addr", "add", &subnet, "dev", INTERFACE])?;
        run_ip(name, &["link", "set", INTERFACE, "up"])?;
        run_ip(name, &["link", "set", "lo", "up"])?;

        Ok(())
    }

    /// Moves this thread, and the threads that it starts later, into the clients' network.
    pub fn join(&self) -> anyhow::Result<()> {
        let path = self.clients.file();
        let file = std::fs::File::open(&path).with_context(|| path.display().to_string())?;
        move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))
            .context("joining the clients' network")
    }
}

/// Runs `ip` in a network namespace.
fn run_ip(namespace: &str, args: &[&str]) -> anyhow::Result<String> {
    call_blocking("ip", &[&["-n", namespace][..], args].concat(), "")
}
