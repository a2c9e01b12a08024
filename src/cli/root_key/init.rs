//! `holdfast root-key init`: generates and splits the root key locally before it is sent to any
//! server, so that a lost response cannot lose the shares.

use holdfast_client::console::{CliError, CommandResult};
use holdfast_client::console::{Exit, Show, TextOutput};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::crypto::{RootKey, Share, system_rng};
use serde::Serialize;

use super::shares::{ShareArgs, SharesView};
use crate::Context;
use crate::cluster::{InitArgs as ClusterArgs, NodeArg, note_caller, retry_while_servers_start};

/// Arguments of `holdfast root-key init`.
#[derive(Debug, clap::Args)]
pub struct SplitInitArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Number of key shares to create, one for each holder (at most 32)
    #[arg(long, value_name = "N")]
    key_shares: u8,
    /// Number of key shares needed to unseal a server (at least 2)
    #[arg(long, value_name = "N")]
    key_threshold: u8,
    #[command(flatten)]
    output: ShareArgs,
}

pub(super) async fn run(context: &Context, args: SplitInitArgs) -> CommandResult {
    let SplitInitArgs { cluster: args, key_shares, key_threshold, output } = args;
    let pki = args.pki()?;
    let signer = pki.signer(SystemClock.now())?;
    let root = RootKey::generate(&mut system_rng());
    let splitting = (key_shares, key_threshold);
    let shares = Share::split(&root, pki.cluster(), splitting, &mut system_rng())
        .map_err(|error| CliError::usage(holdfast_client::with_causes(&error)))?;
    let client = context.connection.client()?;
    let handed = output.distribute(context, &shares)?;
    drop(shares);
    let nodes: Vec<_> = args.nodes.into_iter().map(|NodeArg(node)| node).collect();
    let split = (&root, handed.set);
    let initialise = || client.init_split_cluster(nodes.clone(), &args.admin, &signer, split);
    let created = retry_while_servers_start(context.printer, initialise).await;
    drop(root);
    match created {
        Ok(created) => {
            context.printer.print(&InitView {
                cluster_id: created.cluster_id,
                epoch: created.epoch,
                first_administrator: args.admin.to_string(),
                shares: SharesView::new(handed),
            })?;
            context.printer.progress(
                "note: only the server that was called is unsealed; give the others their shares with `holdfast root-key \
                 unseal`. The shares are not kept anywhere and are never shown again",
            );
            note_caller(context, &args.admin);
            Ok(Exit::Ok)
        }
        Err(error) => {
            let done = "the cluster was initialised with the new shares";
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
    fn text_output(&self) -> TextOutput {
        self.shares.add_to(TextOutput::new().key_values([
            ("cluster", self.cluster_id.clone()),
            ("escrow key epoch", self.epoch.to_string()),
            ("first administrator", self.first_administrator.clone()),
        ]))
    }
}
