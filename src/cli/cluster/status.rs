//! `holdfast cluster status`: shows every configured member, with an exit code that scripts can
//! poll.

use holdfast_client::StatusSurvey;
use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit, Format};
use holdfast_client::views::{FaultView, StatusView};

use crate::Context;

/// Prints the status. With `safe_to_stop`, only what forbids stopping a server is an error.
pub(super) async fn run(context: &Context, safe_to_stop: bool) -> CommandResult {
    let status = StatusView::from(StatusSurvey::collect(context.connection.options()?).await?);
    context.printer.print(&status)?;

    let is_json = context.printer.format() == Format::Json;
    if !is_json {
        for fault in &status.faults {
            context.printer.progress("");
            fault.lines().iter().for_each(|line| context.printer.progress(line));
        }
    }

    let (exit, verdict) = match status.exit() {
        Exit::Ok | Exit::Partial if safe_to_stop && status.safe_to_stop => return Ok(Exit::Ok),
        Exit::Ok | Exit::Partial if safe_to_stop => (Exit::Partial, "do not stop a server"),
        Exit::Ok => return Ok(Exit::Ok),
        Exit::Unavailable => (Exit::Unavailable, "no server that was reached has a leader"),
        exit => (exit, "the cluster needs attention"),
    };

    let is_reason = |fault: &&FaultView| {
        if safe_to_stop { fault.forbids_stop } else { fault.needs_attention() }
    };
    // With JSON, the error is all that appears on standard error, so it has the whole text.
    let describe =
        |fault: &FaultView| if is_json { fault.lines().concat() } else { fault.kind.clone() };

    let reasons: Vec<_> = status.faults.iter().filter(is_reason).map(describe).collect();
    Err(CliError::new(exit, format!("{verdict}: {}", reasons.join("; "))))
}
