//! The servers of the cluster, one by one: each has a seal of its own.

use holdfast_client::ClientError;
use holdfast_client::console::CliError;
use holdfast_client::console::exit_of;
use holdfast_core::domain::NodeId;
use holdfast_proto::v1;

use crate::{ConnectionArgs, Context};

/// How long a server may take to say how it is, in seconds: one that is dead holds up nobody who looks after the others.
const ANSWER_SECONDS: u64 = 2;
/// How long a majority may take, in seconds: there may be an election.
const CONFIRM_SECONDS: u64 = 4;

/// A member and where it is reached.
pub(super) struct Member {
    pub(super) id: u64,
    pub(super) address: String,
}

/// A member, and what it says of itself or why it doesn't.
pub(super) type Asked = (Member, Result<v1::GetSealStatusResponse, CliError>);

/// Asks all members, or one, how they are: all at the same time.
pub(super) async fn ask(context: &Context, only: Option<NodeId>) -> Result<Vec<Asked>, CliError> {
    let members = members(context, only).await?.into_iter();
    let asked = members.map(|member| async move {
        let status = seal_status(&context.connection, &member.address).await;
        (member, status)
    });
    Ok(futures::future::join_all(asked).await)
}

/// What a majority knows, if there is one: without it, whoever asks is to hear soon how the servers are.
pub(super) async fn confirmed(context: &Context) -> Result<v1::GetSealStatusResponse, CliError> {
    let timeout = context.connection.timeout.min(CONFIRM_SECONDS);
    let hasty = ConnectionArgs { timeout, ..context.connection.clone() };
    Ok(hasty.client()?.seal_status(true).await?)
}

async fn members(context: &Context, only: Option<NodeId>) -> Result<Vec<Member>, CliError> {
    let status = context.connection.client()?.status(false).await?;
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
    let timeout = connection.timeout.min(ANSWER_SECONDS);
    let hasty = ConnectionArgs { timeout, ..connection.clone() };
    hasty.client_of(address)?.seal_status(false).await.map_err(of_one)
}

/// The error of one server. What to do when none answers is no advice for that.
pub(super) fn of_one(error: ClientError) -> CliError {
    match error {
        ClientError::Unreachable { .. } => CliError::new(exit_of(error.kind()), error.to_string()),
        error => error.into(),
    }
}
