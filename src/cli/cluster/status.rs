//! `holdfast cluster status`: shows every configured member, with an exit code that scripts can
//! poll.

use holdfast_client::Client;
use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit};
use holdfast_client::views::StatusView;

use crate::Context;

/// Prints the status. With `safe_to_stop`, only what forbids stopping a server is an error.
pub(super) async fn run(context: &Context, client: &Client, safe_to_stop: bool) -> CommandResult {
    let status = StatusView::from(client.status(true).await?);
    let exit = status.exit();
    context.printer.print(&status)?;
    match exit {
        Exit::Unavailable => Err(CliError::new(exit, status.leaderless())),
        Exit::Partial if safe_to_stop => match status.stop_blockers() {
            Some(why) => Err(CliError::new(exit, format!("do not stop a server: {why}"))),
            None => Ok(Exit::Ok),
        },
        Exit::Partial => Err(CliError::new(exit, status.problems())),
        Exit::Failed => Err(CliError::new(exit, status.diverged())),
        other => Ok(other),
    }
}
