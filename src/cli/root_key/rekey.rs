//! `holdfast root-key rekey`: replaces the root key. The new key is generated and split locally, as
//! for a new cluster.

use std::path::{Path, PathBuf};

use holdfast_client::console::{CliError, CommandResult};
use holdfast_client::console::{Exit, Show, TextOutput};
use holdfast_client::{Client, ClientError, ErrorReason};
use holdfast_core::crypto::{RootKey, Share, system_rng};
use holdfast_core::domain::ClusterId;
use serde::Serialize;

use super::given::CurrentKeyArgs;
use super::shares::{ShareArgs, SharesView, may_have_been_applied};
use crate::Context;

/// Arguments of `holdfast root-key rekey`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("where").required(true).args(["key_shares", "key_file"]))]
pub struct RekeyArgs {
    /// Number of key shares to create (at most 32)
    #[arg(long, value_name = "N", requires = "key_threshold")]
    key_shares: Option<u8>,
    /// Number of key shares needed to unseal a server (at least 2)
    #[arg(long, value_name = "N", requires = "key_shares")]
    key_threshold: Option<u8>,
    #[command(flatten)]
    output: ShareArgs,
    #[command(flatten)]
    current: CurrentKeyArgs,
    /// Use the new root key in this file instead of creating shares
    ///
    /// Create the file with `holdfast root-key generate`, and install it on every server.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

pub(super) async fn run(context: &Context, args: RekeyArgs) -> CommandResult {
    let client = context.connection.client()?;
    match (args.key_file, args.key_shares, args.key_threshold) {
        (Some(path), ..) => {
            let root = RootKey::load_without_data_dir(&path)
                .map_err(|error| CliError::usage(error.to_string()))?;
            let current = args.current.read(context, &client, Some(&path)).await?;
            let changed = client.rekey(&current, &root, None).await;
            let changed = changed.map_err(|error| file_after_failure(error, &path))?;
            context.printer.print(&RekeyView { changed, shares: None })?;
            context.printer.progress(format!(
                "note: {} must replace auto_unseal_key_file on every server before it restarts",
                path.display()
            ));
            Ok(Exit::Ok)
        }
        (None, Some(shares), Some(threshold)) => {
            // Read the current key first, before new shares are generated and shown to the caller.
            let current = args.current.read(context, &client, None).await?;
            split(context, &client, &current, (shares, threshold), &args.output).await
        }
        (None, ..) => Err(CliError::usage("give --key-shares and --key-threshold, or --key-file")),
    }
}

/// Adds advice to a failed rekey. A user who believes that it was rejected might destroy the new
/// key file.
fn file_after_failure(error: ClientError, path: &Path) -> CliError {
    let outcome_uncertain = may_have_been_applied(&error);
    let is_other = error.has_reason(ErrorReason::OtherRootKey);
    let mut error = CliError::from(error);
    if is_other {
        error.add_advice("if it is in a file, name that with --current-key-file".to_owned());
    }
    if outcome_uncertain {
        error.add_advice(format!(
            "it is not known whether the root key was changed. Keep {} and the current one, and repeat the command until it succeeds: then the \
             new root key is in effect",
            path.display()
        ));
    }
    error
}

async fn split(
    context: &Context,
    client: &Client,
    current: &RootKey,
    splitting: (u8, u8),
    output: &ShareArgs,
) -> CommandResult {
    let cluster = client.status(false).await?.cluster_id;
    let cluster: ClusterId = cluster.parse().map_err(ClientError::Field)?;
    let root = RootKey::generate(&mut system_rng());
    let shares = Share::split(&root, cluster, splitting, &mut system_rng())
        .map_err(|error| CliError::usage(holdfast_client::with_causes(&error)))?;
    let handed = output.distribute(context, &shares)?;
    drop(shares);
    let rekeyed = client.rekey(current, &root, Some(handed.set)).await;
    drop(root);
    match rekeyed {
        // Only this command has the new root key. If it was already current, an earlier attempt of
        // this command set it.
        Ok(_) => {
            let shares = Some(SharesView::new(handed));
            context.printer.print(&RekeyView { changed: true, shares })?;
            context.printer.progress(
                "note: the servers keep running; give each its new shares with `holdfast root-key unseal` before it restarts, then rotate. Have the \
                 old shares, or the old root key's file, destroyed: with a server's disk they still open what was stored until then",
            );
            Ok(Exit::Ok)
        }
        Err(error) => {
            let done = "the root key was changed";
            Err(handed.after_failure(error, done, context.printer))
        }
    }
}

#[derive(Serialize)]
struct RekeyView {
    changed: bool,
    #[serde(flatten)]
    shares: Option<SharesView>,
}

impl Show for RekeyView {
    fn text_output(&self) -> TextOutput {
        let note = if self.changed { "" } else { " (nothing changed)" };
        let output = TextOutput::new().line(format!("the root key was changed{note}"));
        match &self.shares {
            Some(shares) => shares.add_to(output),
            None => output,
        }
    }
}
