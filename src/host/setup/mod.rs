//! `holdfast setup`: from an empty host to a server of a cluster, and back if something fails on the way. docs/install.md.

mod check;
mod host;
mod invite;
mod server;
mod steps;

use holdfast_cli::Context;
use holdfast_client::console::Done;

pub(crate) use invite::{InviteArgs, invite};

/// What to set up.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum SetupCommand {
    /// Make this host a server: the first one of a new cluster, or with --join another one. If a step fails, all is undone
    Server(server::SetupArgs),
    /// Escrow a made-up key and disclose it again, as a device and as the help desk do
    Check(check::CheckArgs),
}

pub(crate) async fn run(context: &Context, command: SetupCommand) -> Done {
    match command {
        SetupCommand::Server(args) => server::run(context, args).await,
        SetupCommand::Check(args) => check::run(context, &args).await,
    }
}
