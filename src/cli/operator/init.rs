//! `holdfast operator init`: the root key is made and split here, before any server hears of it, so that no lost answer can
//! lose the shares.

use holdfast_client::console::{CliError, Done};
use holdfast_client::console::{Exit, Sheet, Show};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::crypto::{RootKey, Share, system_rng};
use serde::Serialize;

use super::shares::{ShareArgs, SharesView};
use crate::Context;
use crate::cluster::{InitArgs as ClusterArgs, NodeArg, note_caller};
use crate::pki::Pki;

/// How to make a cluster with a root key in shares.
#[derive(Debug, clap::Args)]
pub struct SplitInitArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// How many shares are made, at most 32; each for another person
    #[arg(long, value_name = "N")]
    key_shares: u8,
    /// How many of them unseal a server, 2 or more
    #[arg(long, value_name = "N")]
    key_threshold: u8,
    #[command(flatten)]
    output: ShareArgs,
}

pub(super) async fn run(context: &Context, args: SplitInitArgs) -> Done {
    let SplitInitArgs { cluster: args, key_shares, key_threshold, output } = args;
    let pki = Pki::open(&args.pki)?;
    let signer = pki.signer(SystemClock.now())?;
    let root = RootKey::generate(&mut system_rng());
    let splitting = (key_shares, key_threshold);
    let shares = Share::split(&root, pki.cluster(), splitting, &mut system_rng())
        .map_err(|error| CliError::usage(holdfast_client::with_causes(&error)))?;
    let client = context.connection.client()?;
    let handed = output.hand_out(context, &shares)?;
    drop(shares);
    let nodes = args.nodes.into_iter().map(|NodeArg(node)| node).collect();
    let made = client.init_split_cluster(nodes, &args.admin, &signer, (&root, handed.set)).await;
    drop(root);
    match made {
        Ok(made) => {
            context.printer.print(&InitView {
                cluster_id: made.cluster_id,
                epoch: made.epoch,
                first_administrator: args.admin.to_string(),
                shares: SharesView::new(handed),
            })?;
            context.printer.progress(
                "note: only the server that was called is unsealed; give the others their shares with `holdfast operator \
                 unseal`. The shares are not kept anywhere and are never shown again",
            );
            note_caller(context, &args.admin);
            Ok(Exit::Ok)
        }
        Err(error) => {
            let done = "the cluster was made with them";
            Err(handed.after_failure(error, done, context.printer))
        }
    }
}

#[derive(Serialize)]
struct InitView {
    cluster_id: String,
    epoch: u32,
    first_administrator: String,
    #[serde(flatten)]
    shares: SharesView,
}

impl Show for InitView {
    fn sheet(&self) -> Sheet {
        self.shares.add_to(Sheet::new().facts([
            ("cluster", self.cluster_id.clone()),
            ("escrow key epoch", self.epoch.to_string()),
            ("first administrator", self.first_administrator.clone()),
        ]))
    }
}
