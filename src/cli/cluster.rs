//! `holdfast cluster`: making the cluster, looking at it, changing it.

mod change;
mod replace;
mod status;

use std::path::PathBuf;
use std::time::Duration;

use holdfast_client::console::Done;
use holdfast_client::console::{Exit, Sheet, Show};
use holdfast_client::views::ChangedView;
use holdfast_client::{Address, Client, ErrorKind};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::OperatorName;
use holdfast_proto::v1;
use serde::Serialize;

use crate::Context;
use crate::pki::Pki;
use change::Change;

/// What to do with the cluster.
#[derive(Debug, clap::Subcommand)]
pub enum ClusterCommand {
    /// Make a cluster of servers that run and are empty; once in its life
    Init(InitArgs),
    /// Show every configured member; exit code 7 if one doesn't answer, is sealed or low on disk space, 3 without a leader, 1 if
    /// states differ
    Status,
    /// Add an empty server as a learner: it gets the log and has no vote. May take a minute, whatever --timeout says
    AddNode {
        /// The server: ID=CLIENT_HOST:PORT,PEER_HOST:PORT
        node: NodeArg,
    },
    /// Give a learner a vote, once it has caught up. May take a minute, whatever --timeout says
    Promote {
        /// Its id
        node: u64,
    },
    /// Remove a server permanently; its id must not be used again. May take a minute, whatever --timeout says
    RemoveNode {
        /// Its id
        node: u64,
    },
    /// Replace a dead server: add a new one under a new id, give it a vote, remove the old one. Waits up to an hour for it
    /// to catch up; can be repeated after an interruption
    Replace {
        /// Id of the dead server
        old: u64,
        /// The new server: ID=CLIENT_HOST:PORT,PEER_HOST:PORT
        node: NodeArg,
    },
    /// After a restore: confirm that denials, revoked roles and seals since the backup were repeated. Until then no server can be unsealed
    ConfirmRestore,
    /// Hand leadership to another server
    Transfer {
        /// Its id; the server with the newest log if left out
        node: Option<u64>,
    },
}

/// How to make a cluster.
#[derive(Debug, clap::Args)]
pub struct InitArgs {
    /// Directory that `holdfast pki init` made
    #[arg(long, value_name = "DIR")]
    pub pki: PathBuf,
    /// A server: ID=CLIENT_HOST:PORT,PEER_HOST:PORT; several times
    #[arg(long = "node", value_name = "ID=CLIENT,PEER", required = true)]
    pub nodes: Vec<NodeArg>,
    /// Operator who becomes the first administrator
    #[arg(long, value_name = "NAME")]
    pub admin: OperatorName,
}

/// How long a new cluster is waited for at most. A server that can't open keys is named by `cluster status`.
const SETTLES: Duration = Duration::from_secs(5);

/// A server and its addresses, as written on the command line.
#[derive(Debug, Clone)]
pub struct NodeArg(pub v1::NodeSpec);

impl std::str::FromStr for NodeArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bad = || "must be ID=CLIENT_HOST:PORT,PEER_HOST:PORT".to_owned();
        let (id, addresses) = text.split_once('=').ok_or_else(bad)?;
        let node_id: u64 = id.parse().ok().filter(|id| *id > 0).ok_or_else(bad)?;
        let (client, peer) = addresses.split_once(',').ok_or_else(bad)?;
        let address = |text: &str| text.parse::<Address>().map_err(|error| error.what.to_string());
        Ok(Self(v1::NodeSpec {
            node_id,
            client_address: address(client)?.to_string(),
            peer_address: address(peer)?.to_string(),
        }))
    }
}

pub async fn run(context: &Context, command: ClusterCommand) -> Done {
    let change = match command {
        ClusterCommand::Init(args) => {
            return init(context, &context.connection.client()?, args).await;
        }
        ClusterCommand::Status => {
            return status::run(context, &context.connection.client()?).await;
        }
        ClusterCommand::ConfirmRestore => {
            let changed = context.connection.client()?.confirm_restore().await?;
            let what = "the restored cluster can be unsealed (holdfast operator unseal)".to_owned();
            context.printer.print(&ChangedView { what, changed })?;
            return Ok(Exit::Ok);
        }
        ClusterCommand::Replace { old, node: NodeArg(node) } => {
            return replace::run(context, &context.connection.client()?, old, node).await;
        }
        ClusterCommand::AddNode { node: NodeArg(node) } => Change::Add(node),
        ClusterCommand::Promote { node } => Change::Promote(node),
        ClusterCommand::RemoveNode { node } => Change::Remove(node),
        ClusterCommand::Transfer { node } => Change::Transfer(node),
    };
    context.printer.print(&change.make(&context.connection.client()?).await?)?;
    Ok(Exit::Ok)
}

async fn init(context: &Context, client: &Client, args: InitArgs) -> Done {
    let signer = Pki::open(&args.pki)?.signer(SystemClock.now())?;
    let nodes = args.nodes.into_iter().map(|NodeArg(node)| node).collect();
    let made = client.init_cluster(nodes, &args.admin, &signer).await?;
    context.printer.print(&InitView {
        cluster_id: made.cluster_id,
        epoch: made.epoch,
        first_administrator: args.admin.to_string(),
    })?;
    note_caller(context, &args.admin);
    drop(tokio::time::timeout(SETTLES, settled(client)).await);
    Ok(Exit::Ok)
}

/// Done when all servers can open keys: the others read their root key a moment after the first, and `cluster status` would take
/// that for a fault. Whoever may not ask doesn't wait.
async fn settled(client: &Client) {
    loop {
        match client.status(true).await {
            Ok(status) if status.members.iter().all(|member| member.unsealed) => return,
            Err(error) if error.kind() == ErrorKind::Denied => return,
            Ok(_) | Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

/// Says so if whoever made the cluster has no role in it.
pub(crate) fn note_caller(context: &Context, admin: &OperatorName) {
    if let Some(caller) = context.connection.caller()
        && caller != admin.as_str()
    {
        context.printer.progress(format!(
            "note: {admin} is the administrator; {caller}, whose certificate made the cluster, has no role in it"
        ));
    }
}

#[derive(Debug, Serialize)]
struct InitView {
    cluster_id: String,
    epoch: u32,
    first_administrator: String,
}

impl Show for InitView {
    fn sheet(&self) -> Sheet {
        Sheet::new().facts([
            ("cluster", self.cluster_id.clone()),
            ("escrow key epoch", self.epoch.to_string()),
            ("first administrator", self.first_administrator.clone()),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_written_as_id_client_address_and_peer_address() {
        let NodeArg(node) = "4=db4.example:7900,[::1]:7901".parse().unwrap();
        assert_eq!((node.node_id, node.peer_address.as_str()), (4, "[::1]:7901"));
        for bad in ["4", "0=a:1,b:2", "x=a:1,b:2", "4=a:1", "4=a,b:2"] {
            assert!(bad.parse::<NodeArg>().is_err(), "{bad}");
        }
    }
}
