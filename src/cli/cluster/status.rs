//! `holdfast cluster status`: every configured member, and an exit code that a script can wait for.

use holdfast_client::Client;
use holdfast_client::console::Done;
use holdfast_client::console::{CliError, Exit};
use holdfast_client::views::StatusView;

use crate::Context;

pub(super) async fn run(context: &Context, client: &Client) -> Done {
    let status = StatusView::from(client.status(true).await?);
    let exit = status.exit();
    context.printer.print(&status)?;
    match exit {
        Exit::Unavailable => Err(CliError::new(exit, status.leaderless())),
        Exit::Partial => Err(CliError::new(exit, status.cares())),
        Exit::Failed => Err(CliError::new(exit, status.diverged())),
        other => Ok(other),
    }
}
