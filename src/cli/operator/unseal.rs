//! `holdfast operator unseal`: one share at a time, for all servers or one.

use std::path::PathBuf;

use holdfast_client::console::{CliError, Done};
use holdfast_client::console::{Exit, Sheet, Show, dash};
use holdfast_client::views::ChangedView;
use holdfast_core::crypto::Share;
use holdfast_core::domain::NodeId;
use holdfast_proto::v1;
use serde::Serialize;

use super::given::read_share;
use super::nodes::{self, Asked};
use crate::Context;

/// How to unseal.
#[derive(Debug, clap::Args)]
pub struct UnsealArgs {
    /// Give the share to this server only
    #[arg(long, value_name = "ID")]
    node: Option<u64>,
    /// File that holds the share, - for standard input; asked for without echo if left out. Where the root key is in files, no
    /// share is needed: then it is as with --auto
    #[arg(long, value_name = "FILE", conflicts_with = "auto")]
    share_file: Option<PathBuf>,
    /// Give no share, but let servers read the root key from their files again, after `operator seal`; takes an
    /// administrator
    #[arg(long, conflicts_with = "node")]
    auto: bool,
}

pub(super) async fn run(context: &Context, args: UnsealArgs) -> Done {
    if args.auto {
        return from_files(context).await;
    }
    // Who is to get it first: nobody types a share in vain.
    let members = nodes::ask(context, args.node.map(NodeId::new)).await?;
    if args.share_file.is_none() && args.node.is_none() && !may_be_split(&members) {
        return from_files(context).await;
    }
    let share = read_share(args.share_file.as_deref())?;
    let given = members.iter().map(|asked| give(context, asked, &share));
    let given = futures::future::join_all(given).await;
    let view = UnsealView {
        share: share.label().number,
        threshold: share.label().set.threshold(),
        share_set: share.label().set.id().to_string(),
        nodes: members.iter().zip(&given).map(|(asked, given)| node_view(asked, given)).collect(),
    };
    let failed = given.iter().filter(|given| given.is_err()).count();
    if failed == given.len() {
        return Err(given.into_iter().find_map(Result::err).map_or_else(
            || CliError::failed("there is no server"),
            |error| error.about(&format!("share {}", share.label().number)),
        ));
    }
    context.printer.print(&view)?;
    Ok(if failed > 0 { Exit::Partial } else { Exit::Ok })
}

async fn from_files(context: &Context) -> Done {
    let changed = context.connection.client()?.unseal_cluster().await?;
    let what =
        "servers read the root key from their files again, and can disclose keys a moment later"
            .to_owned();
    context.printer.print(&ChangedView { what, changed })?;
    Ok(Exit::Ok)
}

/// Whether there are shares, as far as anybody says.
fn may_be_split(members: &[Asked]) -> bool {
    let first = members.iter().find_map(|(_, status)| status.as_ref().ok());
    first.is_none_or(|status| status.share_set.is_some() || status.epoch == 0)
}

/// Gives it to a server that has answered just now.
async fn give(
    context: &Context,
    (member, status): &Asked,
    share: &Share,
) -> Result<v1::GiveShareResponse, CliError> {
    match status {
        Err(error) if error.exit() == Exit::Unavailable => Err(error.clone()),
        // What else it refuses is for the giving itself to say.
        Ok(_) | Err(_) => {
            let client = context.connection.client_of(&member.address)?;
            client.give_share(share).await.map_err(nodes::of_one)
        }
    }
}

#[derive(Debug, Serialize)]
struct UnsealView {
    /// Number of the share that was given.
    share: u8,
    threshold: u8,
    share_set: String,
    nodes: Vec<NodeView>,
}

#[derive(Debug, Serialize)]
struct NodeView {
    node_id: u64,
    client_address: String,
    unsealed: Option<bool>,
    /// Whether it was unsealed before, and needs no share.
    was_unsealed: bool,
    /// How many shares it has; absent if it took none.
    shares_given: Option<u32>,
    /// Why it did not take the share; empty if it did.
    error: String,
}

fn node_view(
    (member, status): &Asked,
    given: &Result<v1::GiveShareResponse, CliError>,
) -> NodeView {
    let known = given.as_ref().ok();
    NodeView {
        node_id: member.id,
        client_address: member.address.clone(),
        unsealed: known.map(|given| given.unsealed),
        // One that lacks only what was made since, it says so as its trouble, does need shares.
        was_unsealed: status.as_ref().is_ok_and(|was| was.unsealed && was.trouble.is_empty())
            && known.is_some_and(|given| given.unsealed),
        shares_given: known.map(|given| given.shares_given),
        error: given.as_ref().err().map(CliError::to_string).unwrap_or_default(),
    }
}

impl Show for UnsealView {
    fn sheet(&self) -> Sheet {
        let rows = self.nodes.iter().map(|node| {
            let state = match (node.unsealed, node.shares_given) {
                (Some(true), _) if node.was_unsealed => "unsealed already".to_owned(),
                (Some(true), _) => "unsealed".to_owned(),
                (_, Some(given)) => format!("{given} of {}", self.threshold),
                (_, None) => "NOT TAKEN".to_owned(),
            };
            [node.node_id.to_string(), node.client_address.clone(), state, dash(&node.error)]
        });
        Sheet::new()
            .line(format!("share {} of set {}", self.share, self.share_set))
            .table(["node", "address", "state", "error"], rows)
    }
}
