//! `holdfast cluster status`: shows every configured member, with an exit code that scripts can
//! poll.

use holdfast_client::Client;
use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit};
use holdfast_client::views::StatusView;

use crate::Context;

pub(super) async fn run(context: &Context, client: &Client) -> CommandResult {
    let status = StatusView::from(client.status(true).await?);
    let exit = status.exit();
    context.printer.print(&status)?;
    match exit {
        Exit::Unavailable => Err(CliError::new(exit, status.leaderless())),
        Exit::Partial => Err(CliError::new(exit, status.problems())),
        Exit::Failed => Err(CliError::new(exit, status.diverged())),
        other => Ok(other),
    }
}
