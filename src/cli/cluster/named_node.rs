//! Server references on the command line: a node id or a host name.

use std::net::IpAddr;
use std::str::FromStr;

use holdfast_client::console::{CliError, Exit};
use holdfast_client::{Address, Client};
use holdfast_core::domain::NodeId;

/// A reference to a member of the cluster on the command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NamedNode {
    /// A node id, which need not be that of a current member.
    Id(NodeId),
    /// A host name with or without its domain, an IP address, or `HOST:PORT`.
    Host(String),
}

impl FromStr for NamedNode {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Ok(id @ 1..) = text.parse::<u64>() {
            return Ok(Self::Id(NodeId::new(id)));
        }
        if text.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err("must be a host name, or a node id from 1");
        }
        Ok(Self::Host(text.to_owned()))
    }
}

impl NamedNode {
    /// Returns the node id. A host name is looked up in the client and peer addresses of the
    /// cluster's members.
    pub(crate) async fn id(&self, client: &Client) -> Result<NodeId, CliError> {
        if let Self::Id(id) = self {
            return Ok(*id);
        }

        let status = client.status_with_leader().await?;
        let mut addresses = Vec::new();
        for node in status.members.into_iter().filter_map(|member| member.node) {
            let id = NodeId::new(node.node_id);
            addresses.push((id, node.client_address));
            addresses.push((id, node.peer_address));
        }

        self.id_among(&addresses)
    }

    /// Returns true if this names the server with that id and those addresses.
    pub fn matches(&self, node: NodeId, addresses: &[String]) -> bool {
        match self {
            Self::Id(id) => *id == node,
            Self::Host(name) => addresses.iter().any(|address| is_name_of(name, address)),
        }
    }

    /// Returns the node id, given the addresses of all members. A member may have several
    /// consecutive entries. A host name must match exactly one member.
    pub fn id_among(&self, addresses: &[(NodeId, String)]) -> Result<NodeId, CliError> {
        let name = match self {
            Self::Id(id) => return Ok(*id),
            Self::Host(name) => name,
        };

        let mut matching_ids: Vec<_> = addresses
            .iter()
            .filter(|(_, address)| is_name_of(name, address))
            .map(|(id, _)| *id)
            .collect();
        matching_ids.dedup();
        let (exit, problem) = match matching_ids.as_slice() {
            [id] => return Ok(*id),
            [] => (Exit::NotFound, format!("no member has the host name {name:?}")),
            _ => (
                Exit::Conflict,
                format!("several members match {name:?}, so give the node id or a port"),
            ),
        };

        let mut members = addresses.to_vec();
        members.dedup_by_key(|(id, _)| *id);
        let members: Vec<_> =
            members.iter().map(|(id, address)| format!("{id} ({address})")).collect();
        Err(CliError::new(exit, format!("{problem}; the members are {}", members.join(", "))))
    }
}

fn is_name_of(name: &str, address: &str) -> bool {
    let Ok(parsed) = address.parse::<Address>() else { return false };

    let name = holdfast_core::net::without_brackets(name);
    let host = parsed.host();
    if address.eq_ignore_ascii_case(name) || host.eq_ignore_ascii_case(name) {
        return true;
    }

    let is_ip_address = host.parse::<IpAddr>().is_ok();
    let without_domain = host.split_once('.').map_or(host, |(first_label, _)| first_label);
    !is_ip_address && without_domain.eq_ignore_ascii_case(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(text: &str) -> Result<u64, CliError> {
        let members = [
            (1, "keys1.example.org:7401"),
            (1, "keys1.internal:7402"),
            (2, "keys.north.example.org:7401"),
            (3, "keys.south.example.org:7401"),
            (4, "[::1]:7401"),
            (5, "[::1]:7411"),
            (6, "10.0.0.6:7401"),
        ];
        let members = members.map(|(id, address)| (NodeId::new(id), address.to_owned()));
        text.parse::<NamedNode>().unwrap().id_among(&members).map(NodeId::get)
    }

    #[test]
    fn a_name_resolves_if_it_matches_one_member() {
        for (text, id) in [
            ("9", 9),
            ("KEYS1", 1),
            ("keys1.internal", 1),
            ("keys.south.example.org", 3),
            ("[::1]:7411", 5),
            ("10.0.0.6", 6),
        ] {
            assert_eq!(resolve(text).unwrap(), id, "{text}");
        }

        for bad in ["", "0", "99999999999999999999"] {
            assert!(bad.parse::<NamedNode>().is_err(), "{bad}");
        }
    }

    #[test]
    fn an_unknown_or_ambiguous_name_lists_the_members() {
        for (text, exit) in [
            ("keys9", Exit::NotFound),
            ("keys1.example", Exit::NotFound),
            ("keys", Exit::Conflict),
            ("::1", Exit::Conflict),
        ] {
            let error = resolve(text).unwrap_err();
            assert_eq!(error.exit(), exit, "{text}");
            let members = "the members are 1 (keys1.example.org:7401), 2 (keys.north";
            assert!(error.to_string().contains(members), "{error}");
        }
    }
}
