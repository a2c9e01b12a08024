//! Queries the servers individually, because each has its own seal status.

use holdfast_client::console::{CliError, Exit, exit_of};
use holdfast_client::{Address, ClientError};
use holdfast_core::domain::NodeId;
use holdfast_proto::v1;

use crate::{ConnectionArgs, Context};

/// Timeout in seconds for one server's status, so that a dead server does not delay work on the
/// others.
const STATUS_TIMEOUT_SECS: u64 = 2;
/// Timeout in seconds for a quorum read, which may have to wait for an election.
const QUORUM_TIMEOUT_SECS: u64 = 4;

/// A cluster member and its client address.
pub(super) struct Member {
    pub(super) id: u64,
    pub(super) address: String,
}

/// A member with its seal status, or the error that prevented reading it.
pub(super) struct MemberSealStatus {
    pub(super) member: Member,
    pub(super) status: Result<v1::GetSealStatusResponse, CliError>,
}

/// Queries the seal status of all members concurrently, or of member `only`.
pub(super) async fn query_seal_status(
    context: &Context,
    only: Option<NodeId>,
) -> Result<Vec<MemberSealStatus>, CliError> {
    let members = list_members(context, only).await?;
    let queries = members.into_iter().map(|member| async move {
        let status = seal_status(&context.connection, &member.address).await;
        MemberSealStatus { member, status }
    });
    Ok(futures::future::join_all(queries).await)
}

/// Fills in the seal status of members that cannot be reached because their client addresses are
/// internal, such as the pods of a Kubernetes service. A reachable server asks these members at
/// their peer ports. `answer` is the seal status of that reachable server. Returns the ids of the
/// members whose status was obtained through a peer port.
///
/// An address that the user has given as an endpoint is expected to work, so an error for that
/// address is not replaced.
pub(super) async fn ask_through_peers(
    context: &Context,
    rows: &mut [MemberSealStatus],
    answer: &v1::GetSealStatusResponse,
) -> Result<Vec<u64>, CliError> {
    let endpoints = context.connection.anonymous_options()?.endpoints;
    let mut internal_rows = Vec::new();
    for row in rows {
        let is_named =
            row.member.address.parse::<Address>().is_ok_and(|address| endpoints.contains(&address));
        let is_unavailable =
            row.status.as_ref().is_err_and(|error| error.exit() == Exit::Unavailable);
        if !is_named && is_unavailable {
            internal_rows.push(row);
        }
    }

    let mut reported_ids = Vec::new();
    if internal_rows.is_empty() {
        return Ok(reported_ids);
    }

    let peers = context.connection.client()?.status_of_all_members_with_leader().await?.members;
    for MemberSealStatus { member, status } in internal_rows {
        let peer = peers
            .iter()
            .find(|peer| peer.node.as_ref().is_some_and(|node| node.node_id == member.id));

        if member.id == answer.node_id {
            *status = Ok(answer.clone());
        } else if let Some(peer) = peer.filter(|peer| peer.reachable) {
            let is_explained = peer.unsealed || !peer.root_key_trouble.is_empty();
            let reason = if is_explained { "" } else { "see that server's log or /readyz" };
            *status = Ok(v1::GetSealStatusResponse {
                node_id: member.id,
                unsealed: peer.unsealed,
                sealed_because: reason.to_owned(),
                trouble: peer.root_key_trouble.clone(),
                ..Default::default()
            });
            reported_ids.push(member.id);
        }
    }

    Ok(reported_ids)
}

/// Returns the seal status as confirmed by a quorum. The timeout is short, so that the caller soon
/// sees the servers' status even without a quorum.
pub(super) async fn query_quorum(context: &Context) -> Result<v1::GetSealStatusResponse, CliError> {
    let timeout = context.connection.timeout.min(QUORUM_TIMEOUT_SECS);
    let short_timeout = ConnectionArgs { timeout, ..context.connection.clone() };
    Ok(short_timeout.client()?.confirmed_seal_status().await?)
}

async fn list_members(context: &Context, only: Option<NodeId>) -> Result<Vec<Member>, CliError> {
    let status = context.connection.client()?.status_with_leader().await?;
    let members: Vec<_> = status
        .members
        .into_iter()
        .filter_map(|member| member.node)
        .filter(|node| only.is_none_or(|only| only.get() == node.node_id))
        .map(|node| Member { id: node.node_id, address: node.client_address })
        .collect();

    if members.is_empty() {
        return Err(match only {
            Some(only) => CliError::usage(format!("node {only} is not a member")),
            None => CliError::failed("the cluster has no members"),
        });
    }
    Ok(members)
}

async fn seal_status(
    connection: &ConnectionArgs,
    address: &str,
) -> Result<v1::GetSealStatusResponse, CliError> {
    let timeout = connection.timeout.min(STATUS_TIMEOUT_SECS);
    let short_timeout = ConnectionArgs { timeout, ..connection.clone() };
    short_timeout.client_of(address)?.seal_status().await.map_err(single_server_error)
}

/// Converts the error of a call to a single server into a CLI error. Omits the advice for an
/// unreachable cluster, which does not apply.
pub(super) fn single_server_error(error: ClientError) -> CliError {
    match error {
        ClientError::Unreachable { .. } => CliError::new(exit_of(error.kind()), error.to_string()),
        error => error.into(),
    }
}
