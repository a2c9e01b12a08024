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
pub(super) type MemberSealStatus = (Member, Result<v1::GetSealStatusResponse, CliError>);

/// Queries the seal status of all members concurrently, or of member `only`.
pub(super) async fn query_seal_status(
    context: &Context,
    only: Option<NodeId>,
) -> Result<Vec<MemberSealStatus>, CliError> {
    let members = members(context, only).await?.into_iter();
    let queries = members.map(|member| async move {
        let status = seal_status(&context.connection, &member.address).await;
        (member, status)
    });
    Ok(futures::future::join_all(queries).await)
}

/// Fills in the seal status of the members whose client addresses are internal, such as the pods of
/// a Kubernetes service. `answer` is the status of the server that this machine does reach, which
/// asks the others at their peer ports. Returns the members whose status is such a peer's report.
///
/// An address that the user has named is expected to work, so its failure stands.
pub(super) async fn ask_through_peers(
    context: &Context,
    rows: &mut [MemberSealStatus],
    answer: &v1::GetSealStatusResponse,
) -> Result<Vec<u64>, CliError> {
    let named = context.connection.anonymous_options()?.endpoints;
    let is_named =
        |text: &str| text.parse::<Address>().is_ok_and(|address| named.contains(&address));
    let internal = rows.iter_mut().filter(|(member, status)| {
        !is_named(&member.address)
            && status.as_ref().is_err_and(|error| error.exit() == Exit::Unavailable)
    });
    let internal: Vec<_> = internal.collect();

    let mut reported = Vec::new();
    if internal.is_empty() {
        return Ok(reported);
    }

    let peers = context.connection.client()?.status_with_leader(true).await?.members;
    for (member, status) in internal {
        let is_member = |node: &v1::NodeSpec| node.node_id == member.id;
        let peer = peers.iter().find(|peer| peer.node.as_ref().is_some_and(is_member));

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
            reported.push(member.id);
        }
    }

    Ok(reported)
}

/// Returns the seal status as confirmed by a quorum. The timeout is short, so that the caller soon
/// sees the servers' status even without a quorum.
pub(super) async fn confirmed(context: &Context) -> Result<v1::GetSealStatusResponse, CliError> {
    let timeout = context.connection.timeout.min(QUORUM_TIMEOUT_SECS);
    let short_timeout = ConnectionArgs { timeout, ..context.connection.clone() };
    Ok(short_timeout.client()?.seal_status(true).await?)
}

async fn members(context: &Context, only: Option<NodeId>) -> Result<Vec<Member>, CliError> {
    let status = context.connection.client()?.status_with_leader(false).await?;
    let nodes = status.members.into_iter().filter_map(|member| member.node);
    let members: Vec<_> = nodes
        .filter(|node| only.is_none_or(|only| only.get() == node.node_id))
        .map(|node| Member { id: node.node_id, address: node.client_address })
        .collect();

    match (members.is_empty(), only) {
        (true, Some(only)) => Err(CliError::usage(format!("node {only} is not a member"))),
        (true, None) => Err(CliError::failed("the cluster has no members")),
        (false, _) => Ok(members),
    }
}

async fn seal_status(
    connection: &ConnectionArgs,
    address: &str,
) -> Result<v1::GetSealStatusResponse, CliError> {
    let timeout = connection.timeout.min(STATUS_TIMEOUT_SECS);
    let short_timeout = ConnectionArgs { timeout, ..connection.clone() };
    short_timeout.client_of(address)?.seal_status(false).await.map_err(single_server_error)
}

/// Converts the error of a call to a single server into a CLI error. Omits the advice for an
/// unreachable cluster, which does not apply.
pub(super) fn single_server_error(error: ClientError) -> CliError {
    match error {
        ClientError::Unreachable { .. } => CliError::new(exit_of(error.kind()), error.to_string()),
        error => error.into(),
    }
}
