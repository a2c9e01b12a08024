//! Determines how far a host has got in joining the cluster. The cluster and the host hold all
//! state of a join, so `holdfast cluster invite` can resume the join when it is run again, on any
//! machine.

use std::time::Duration;

use holdfast_cli::NamedNode;
use holdfast_client::console::{CliError, Exit};
use holdfast_client::{Address, Client};
use holdfast_core::crypto::Authority;
use holdfast_core::domain::{DenialSubject, Fingerprint, NodeId};
use holdfast_proto::v1;

use super::transport::fetch_server_certificate;
use crate::setup::host::CLIENT_PORT;

/// Interval at which a host is checked for a running server while its invitation is open.
pub(super) const SURVEY_INTERVAL: Duration = Duration::from_secs(3);

/// The `joining_node_id` of a denial that does not belong to a join.
const NOT_JOINING: u64 = 0;

/// A server that runs on an invited host.
#[derive(Debug, Clone, Copy)]
pub(super) enum Running {
    /// The server has a certificate from an earlier invitation, and is not a member.
    Admitted { node: NodeId, certificate: Fingerprint },
    /// The server is a member. `denied` is its certificate if that has yet to be allowed.
    Member { node: NodeId, is_voter: bool, denied: Option<Fingerprint> },
}

/// The state of an invited host.
pub(super) enum HostState {
    /// The host needs an invitation, for a server with this id.
    Empty(NodeId),
    Running(Running),
}

/// The examination of one invited host.
pub(super) struct Survey<'a> {
    pub(super) client: &'a Client,
    pub(super) node_ca: &'a Authority,
    pub(super) host: &'a str,
    /// Whether the administrator has ordered the replacement of the server at this host.
    pub(super) replaces_host: bool,
}

/// A server whose certificate is denied until it has joined.
#[derive(Clone, Copy)]
struct PendingJoin {
    node: NodeId,
    certificate: Fingerprint,
}

impl Survey<'_> {
    /// Returns the state of the host.
    ///
    /// # Errors
    /// Fails in two cases if a voter has the host's address: the voter responds although it is to
    /// be replaced, or it does not respond and is not to be replaced.
    pub(super) async fn state(&self) -> Result<HostState, CliError> {
        let host = self.host;
        // The denials are read first. That read is linearizable, so the status that is read next
        // already reflects every removal of a member.
        let mut joining = self.client.denials().await?;
        joining.retain(|denial| denial.joining_node_id != NOT_JOINING);
        let status = self.client.status_of_all_members_with_leader().await?;

        let presented_certificate = if joining.is_empty() {
            None
        } else {
            fetch_server_certificate(host, self.node_ca).await
        };
        let pending_join = presented_certificate.and_then(|certificate| {
            let subject = DenialSubject::Certificate(certificate).to_string();
            let denial = joining.iter().find(|denial| denial.subject == subject)?;
            Some(PendingJoin { node: NodeId::new(denial.joining_node_id), certificate })
        });

        let host_members = members_at(&status, host);
        if let Some((node, member)) =
            host_members.iter().copied().find(|(_, member)| member.reachable)
        {
            if member.voter && self.replaces_host {
                return Err(conflict(format!(
                    "server {node} ({host}) is running and has a vote, so nothing was changed. If \
                     it is the old server, stop it first"
                )));
            }

            let is_voter = member.voter;
            let own_join = pending_join.filter(|join| join.node == node);
            let is_allowed = joining.iter().all(|denial| denial.joining_node_id != node.get());

            // A non-voter whose join is still denied counts as running only if the host presents
            // the denied certificate.
            let presents_denied_certificate = own_join.is_some();
            if is_voter || is_allowed || presents_denied_certificate {
                let denied = own_join.map(|join| join.certificate);
                return Ok(HostState::Running(Running::Member { node, is_voter, denied }));
            }
        }

        if let Some((node, member)) = host_members.iter().find(|(_, member)| member.voter)
            && !self.replaces_host
        {
            return Err(conflict(format!(
                "server {node} ({host}) has a vote and does not respond ({}). If it is lost, run \
                 `holdfast cluster invite --replace {host}`",
                member.error
            )));
        }

        if let Some(PendingJoin { node, certificate }) = pending_join {
            return Ok(HostState::Running(Running::Admitted { node, certificate }));
        }

        // The new id is above the ids of all members and of all unfinished joins. An unfinished
        // join's id is not reused, so that no id ever has two certificates.
        let next_id = status
            .members
            .iter()
            .filter_map(|member| member.node.as_ref())
            .map(|spec| spec.node_id)
            .chain(joining.iter().map(|denial| denial.joining_node_id))
            .map(|id| id.saturating_add(1))
            .fold(status.unused_node_id, u64::max);
        Ok(HostState::Empty(NodeId::new(next_id)))
    }

    /// Waits until a server runs on the host, as it does again after a reboot.
    pub(super) async fn until_running(&self) -> Result<Running, CliError> {
        loop {
            tokio::time::sleep(SURVEY_INTERVAL).await;
            match self.state().await {
                Ok(HostState::Running(running)) => return Ok(running),
                Err(error) if error.exit() != Exit::Unavailable => return Err(error),
                Ok(HostState::Empty(_)) | Err(_) => {}
            }
        }
    }
}

fn conflict(message: String) -> CliError {
    CliError::new(Exit::Conflict, message)
}

fn is_at(address: &str, host: &str) -> bool {
    let Ok(address) = address.parse::<Address>() else { return false };
    address.host().eq_ignore_ascii_case(host) && address.port() == CLIENT_PORT
}

/// Returns the members that have the address of an invited host.
pub(super) fn members_at<'a>(
    status: &'a v1::GetStatusResponse,
    host: &str,
) -> Vec<(NodeId, &'a v1::MemberStatus)> {
    let mut members = Vec::new();
    for member in &status.members {
        if let Some(spec) = &member.node
            && is_at(&spec.client_address, host)
        {
            members.push((NodeId::new(spec.node_id), member));
        }
    }
    members
}

/// What `--replace` refers to.
pub(super) enum Replaced {
    /// The server at the address of the new host.
    SameHost,
    /// A server at another address.
    Other(NodeId),
}

/// Returns the new host and the server that it replaces. Without `host`, the new host has the name
/// of the old one.
///
/// # Errors
/// Fails unless `old` names exactly one server.
pub(super) async fn resolve_replacement(
    client: &Client,
    old: &NamedNode,
    host: Option<&str>,
) -> Result<(String, Replaced), CliError> {
    let status = client.status_with_leader().await.map_err(|error| {
        let mut error = CliError::from(error);
        error.add_advice("if --config is from the lost server, give the --addr of another".into());
        error
    })?;

    let mut addresses: Vec<_> = status
        .members
        .into_iter()
        .filter_map(|member| member.node)
        .map(|spec| (NodeId::new(spec.node_id), spec.client_address))
        .collect();
    if matches!(old, NamedNode::Host(_)) {
        // After an interrupted replacement, the old and the new server can have the same address.
        // Keep only the first member at each address, so that the host name is not ambiguous.
        let mut seen_addresses = std::collections::BTreeSet::new();
        addresses.retain(|(_, address)| seen_addresses.insert(address.to_ascii_lowercase()));
    }

    let node = old.id_among(&addresses).map_err(|mut error| {
        error.add_advice("if the server was removed already, use --host without --replace".into());
        error
    })?;
    let (_, address) = addresses.iter().find(|(id, _)| *id == node).ok_or_else(|| {
        CliError::new(Exit::NotFound, format!("--replace: server {node} is not a member"))
    })?;

    let host = match host {
        Some(host) => host.to_owned(),
        None => address.parse::<Address>()?.host().to_owned(),
    };
    let replaced = if is_at(address, &host) { Replaced::SameHost } else { Replaced::Other(node) };
    Ok((host, replaced))
}
