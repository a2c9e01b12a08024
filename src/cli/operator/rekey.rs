//! `holdfast operator rekey`: replaces the root key. The new one is made and split here, as for a new cluster.

use std::path::{Path, PathBuf};

use holdfast_client::console::{CliError, Done};
use holdfast_client::console::{Exit, Sheet, Show};
use holdfast_client::{Client, ClientError};
use holdfast_core::crypto::{RootKey, Share, system_rng};
use holdfast_core::domain::ClusterId;
use serde::Serialize;

use super::given::CurrentArgs;
use super::shares::{ShareArgs, SharesView, may_be_done};
use crate::Context;

/// What the new root key is.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("where").required(true).args(["key_shares", "key_file"]))]
pub struct RekeyArgs {
    /// How many shares are made of it, at most 32
    #[arg(long, value_name = "N", requires = "key_threshold")]
    key_shares: Option<u8>,
    /// How many of them unseal a server, 2 or more
    #[arg(long, value_name = "N", requires = "key_shares")]
    key_threshold: Option<u8>,
    #[command(flatten)]
    output: ShareArgs,
    #[command(flatten)]
    current: CurrentArgs,
    /// Take the root key in this file, which `holdfast pki root-key` made, and make no shares. Put it on every server
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

pub(super) async fn run(context: &Context, args: RekeyArgs) -> Done {
    let client = context.connection.client()?;
    match (args.key_file, args.key_shares, args.key_threshold) {
        (Some(path), ..) => {
            let root = RootKey::load_elsewhere(&path)
                .map_err(|error| CliError::usage(error.to_string()))?;
            let current = args.current.read(context, &client, Some(&path)).await?;
            let changed = client.rekey(&current, &root, None).await;
            let changed = changed.map_err(|error| file_after_failure(error, &path))?;
            context.printer.print(&RekeyView { changed, shares: None })?;
            context.printer.progress(format!(
                "note: {} has to take the place of auto_unseal_key_file on every server before it restarts",
                path.display()
            ));
            Ok(Exit::Ok)
        }
        (None, Some(shares), Some(threshold)) => {
            // Before new shares are made, and shown to whoever asks.
            let current = args.current.read(context, &client, None).await?;
            split(context, &client, &current, (shares, threshold), &args.output).await
        }
        (None, ..) => Err(CliError::usage("give --key-shares and --key-threshold, or --key-file")),
    }
}

/// Whoever hears that it was refused may destroy the new file.
fn file_after_failure(error: ClientError, path: &Path) -> CliError {
    let may_be_done = may_be_done(&error);
    let is_other = error.reason() == "OTHER_ROOT_KEY";
    let mut error = CliError::from(error);
    if is_other {
        error.add("if it is in a file, name that with --current-key-file".to_owned());
    }
    if may_be_done {
        error.add(format!(
            "it is not known whether the root key was changed. Keep {} and the current one, and repeat the command until it succeeds: then the \
             new one counts",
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
) -> Done {
    let cluster = client.status(false).await?.cluster_id;
    let cluster: ClusterId = cluster.parse().map_err(ClientError::Field)?;
    let root = RootKey::generate(&mut system_rng());
    let shares = Share::split(&root, cluster, splitting, &mut system_rng())
        .map_err(|error| CliError::usage(holdfast_client::with_causes(&error)))?;
    let handed = output.hand_out(context, &shares)?;
    drop(shares);
    let rekeyed = client.rekey(current, &root, Some(handed.set)).await;
    drop(root);
    match rekeyed {
        // Nobody else has this root key: if it counted already, an earlier attempt of this very command did it.
        Ok(_) => {
            let shares = Some(SharesView::new(handed));
            context.printer.print(&RekeyView { changed: true, shares })?;
            context.printer.progress(
                "note: the servers keep running; give each its new shares with `holdfast operator unseal` before it restarts, then rotate. Have the \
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
    fn sheet(&self) -> Sheet {
        let note = if self.changed { "" } else { " (nothing changed)" };
        let sheet = Sheet::new().line(format!("the root key was changed{note}"));
        match &self.shares {
            Some(shares) => shares.add_to(sheet),
            None => sheet,
        }
    }
}
