//! `holdfast operator`: the root key and its shares, which servers need to open keys.

mod given;
mod init;
mod nodes;
mod rekey;
mod rotate;
mod shares;
mod signer;
mod unseal;

use holdfast_client::console::Done;
use holdfast_client::console::{Exit, Sheet, Show, dash, time};
use holdfast_client::views::ChangedView;
use holdfast_proto::v1::GetSealStatusResponse;
use serde::Serialize;

use crate::Context;
use nodes::Asked;

pub use given::read_share;

/// A server that has had no proof of a majority for so long is cut off, in milliseconds.
const CUT_OFF_MS: u64 = 2000;

/// What to do with the root key.
#[derive(Debug, clap::Subcommand)]
pub enum OperatorCommand {
    /// Make a cluster whose root key is split into shares, and show them once. `cluster init` makes one whose servers read
    /// the root key from a file
    Init(init::SplitInitArgs),
    /// Show for each server whether it can open keys, and what it takes; exit code 7 if one can't, lacks a newer root key, or doesn't answer
    Status,
    /// Give one share of the root key to each server that is sealed
    Unseal(unseal::UnsealArgs),
    /// Seal all servers at once: none opens a key or reads the root key by itself, also after a restart, until `unseal`
    Seal {
        /// Why; it is shown by `operator status`, and audited
        #[arg(long)]
        reason: String,
    },
    /// Change the root key, and split it again: old shares open nothing that is sealed after the next `rotate`, and have to be
    /// destroyed. It needs the current root key: its shares, or its file
    Rekey(rekey::RekeyArgs),
    /// Make a new epoch of the escrow key, to which devices seal their keys from then on. What is stored stays as it is
    Rotate(rotate::RotateArgs),
    /// Give the escrow signer, which vouches for the escrow key, another certificate of the node CA: before the old one ends or its CA is replaced
    RenewSigner(signer::RenewSignerArgs),
    /// Seal stored keys to the newest epoch, while servers keep running; can be repeated after an interruption. Exit code 7 if some
    /// don't open
    Reseal,
}

pub async fn run(context: &Context, command: OperatorCommand) -> Done {
    match command {
        OperatorCommand::Init(args) => init::run(context, args).await,
        OperatorCommand::Status => status(context).await,
        OperatorCommand::Unseal(args) => unseal::run(context, args).await,
        OperatorCommand::Rekey(args) => rekey::run(context, args).await,
        OperatorCommand::Rotate(args) => rotate::rotate(context, &args).await,
        OperatorCommand::RenewSigner(args) => signer::renew(context, &args).await,
        OperatorCommand::Reseal => rotate::reseal(context).await,
        OperatorCommand::Seal { reason } => {
            let changed = context.connection.client()?.seal_cluster(&reason).await?;
            let what = "the cluster is sealed: no key is opened until `holdfast operator unseal`";
            context.printer.print(&ChangedView { what: what.to_owned(), changed })?;
            Ok(Exit::Ok)
        }
    }
}

async fn status(context: &Context) -> Done {
    let (rows, confirmed) = futures::join!(nodes::ask(context, None), nodes::confirmed(context));
    let rows = rows?;
    if let Err(error) = &confirmed {
        let what = format!("note: no majority says how the root key is split: {error}");
        context.printer.progress(what);
    }
    let view = SealStatusView::new(&rows, confirmed.ok());
    context.printer.print(&view)?;
    // One that lacks a newer root key would be sealed by its next restart.
    let is_well = |node: &SealedNodeView| node.unsealed == Some(true) && node.why.is_empty();
    let all_well = view.confirmed && view.nodes.iter().all(is_well);
    Ok(if all_well { Exit::Ok } else { Exit::Partial })
}

/// The seal as all servers see it.
#[derive(Debug, Serialize)]
struct SealStatusView {
    /// Whether an operator sealed the cluster, as far as an answering server knows.
    cluster_sealed: bool,
    sealed_by: String,
    sealed_at_ms: u64,
    reason: String,
    /// Whether a majority says how the root key is split, and which epoch is the newest. Otherwise it is what the servers that answer knew last.
    confirmed: bool,
    /// Names the splitting that counts; empty if the root key is not split.
    share_set: String,
    shares: u32,
    threshold: u32,
    /// Newest epoch of the escrow key.
    epoch: u32,
    nodes: Vec<SealedNodeView>,
}

/// One server; of one that does not answer nothing is known.
#[derive(Debug, Serialize)]
struct SealedNodeView {
    node_id: u64,
    client_address: String,
    unsealed: Option<bool>,
    shares_given: Option<u32>,
    reads_key_file: Option<bool>,
    /// Why it can't open keys, or not those of a newer epoch, or does not answer.
    why: String,
}

impl SealStatusView {
    fn new(rows: &[Asked], confirmed: Option<GetSealStatusResponse>) -> Self {
        // Servers may be some entries apart: whatever one knows of a seal or a newer epoch counts.
        let answers = || rows.iter().filter_map(|(_, answer)| answer.as_ref().ok());
        let sealed = answers().find(|answer| answer.cluster_sealed).cloned().unwrap_or_default();
        let is_confirmed = confirmed.is_some();
        let newest =
            confirmed.or_else(|| answers().max_by_key(|known| known.applied_index).cloned());
        let newest = newest.unwrap_or_default();
        let set = newest.share_set.unwrap_or_default();
        let nodes = rows.iter().map(|(member, answer)| {
            let known = answer.as_ref().ok();
            SealedNodeView {
                node_id: member.id,
                client_address: member.address.clone(),
                unsealed: known.map(|answer| answer.unsealed),
                shares_given: known.map(|answer| answer.shares_given),
                reads_key_file: known.map(|answer| answer.reads_key_file),
                why: match answer {
                    // It may not have heard that the root key was changed.
                    Ok(GetSealStatusResponse { age_ms: CUT_OFF_MS.., .. }) => {
                        "it hears of no majority: what it says may be old".to_owned()
                    }
                    // One of them at most is set.
                    Ok(answer) => format!("{}{}", answer.sealed_because, answer.trouble),
                    Err(error) => error.to_string(),
                },
            }
        });
        Self {
            cluster_sealed: sealed.cluster_sealed,
            sealed_by: sealed.sealed_by,
            sealed_at_ms: sealed.sealed_at_ms,
            reason: sealed.reason,
            confirmed: is_confirmed,
            share_set: set.id,
            shares: set.shares,
            threshold: set.threshold,
            epoch: newest.epoch,
            nodes: nodes.collect(),
        }
    }
}

impl Show for SealStatusView {
    fn sheet(&self) -> Sheet {
        let sealed = if self.cluster_sealed {
            format!("by {} at {}: {}", self.sealed_by, time(self.sealed_at_ms), self.reason)
        } else {
            "no".to_owned()
        };
        let split = if !self.confirmed {
            "NOT KNOWN".to_owned()
        } else if self.share_set.is_empty() {
            "no: servers read it from a file".to_owned()
        } else {
            format!("{} of {} shares open it, set {}", self.threshold, self.shares, self.share_set)
        };
        let at_least = if self.confirmed { "" } else { " or newer" };
        let epoch = format!("{}{at_least}", self.epoch);
        let rows = self.nodes.iter().map(|node| {
            let state = match node.unsealed {
                Some(true) => "unsealed".to_owned(),
                Some(false) if self.threshold > 0 => {
                    format!(
                        "sealed, {} of {} shares",
                        node.shares_given.unwrap_or(0),
                        self.threshold
                    )
                }
                Some(false) => "sealed".to_owned(),
                None => "UNREACHABLE".to_owned(),
            };
            [node.node_id.to_string(), node.client_address.clone(), state, dash(&node.why)]
        });
        Sheet::new()
            .facts([
                ("sealed by an operator", sealed),
                ("root key split", split),
                ("escrow key epoch", epoch),
            ])
            .line("")
            .table(["node", "address", "state", "why"], rows)
    }
}
