//! Finds the computers of a directory that have no key in Holdfast.

use std::collections::BTreeSet;

use holdfast_client::console::{CliError, CommandResult, Exit, Printer};
use holdfast_client::{Client, ClientError};
use holdfast_core::causes::with_causes;
use holdfast_core::report::{Cell, Csv, LineSink as _};
use holdfast_import::live::ListedComputer;
use holdfast_import::live::ldap::DirectoryFeed;

const COLUMNS: [&str; 5] =
    ["Computer Name", "Operating System", "Last Logon", "Keys In Directory", "Distinguished Name"];

/// Returns the computers of which the servers store none of the keys.
pub(super) async fn without_key<'a>(
    client: &Client,
    computers: &'a [ListedComputer],
) -> Result<Vec<&'a ListedComputer>, ClientError> {
    let ids: Vec<_> = computers.iter().flat_map(|computer| &computer.keys).copied().collect();
    let missing = client.missing_imports(&ids).await?;
    let absent: BTreeSet<_> = missing.unknown.iter().chain(&missing.deleted).collect();

    let lacks_key = |computer: &&ListedComputer| computer.keys.iter().all(|id| absent.contains(id));
    Ok(computers.iter().filter(lacks_key).collect())
}

/// Prints the computers without a key as CSV, and changes nothing. The result is partial if the
/// directory withholds keys.
pub(super) async fn list(
    client: &Client,
    mut feed: DirectoryFeed,
    printer: Printer,
) -> CommandResult {
    let listing = feed.list().await.map_err(|error| CliError::failed(with_causes(&error)))?;
    let computers = listing.computers.unwrap_or_default();
    let missing = without_key(client, &computers).await?;

    printer.raw(&csv(&missing))?;
    printer.progress(format!(
        "{} of {} active Windows computers have no key in Holdfast",
        missing.len(),
        computers.len()
    ));

    let Some(withheld) = feed.withheld() else { return Ok(Exit::Ok) };
    printer.progress(format!("warning: {withheld}"));
    Ok(Exit::Partial)
}

fn csv(computers: &[&ListedComputer]) -> Vec<u8> {
    // A computer chooses its own texts, which must not control the reader's terminal.
    let printable = |text: &str| text.replace(char::is_control, "\u{fffd}");

    let mut csv = Csv::header(COLUMNS);
    for computer in computers {
        csv.text(&printable(&computer.name));
        csv.text(&printable(&computer.operating_system));
        csv.cell(Cell::Time(computer.last_logon));
        csv.cell(Cell::Number(computer.keys.len() as u64));
        csv.text(&printable(&computer.dn));
        csv.end();
    }
    csv.into_bytes()
}
