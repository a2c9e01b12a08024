//! Finds the computers for which Holdfast stores no key from the directory.

use std::collections::BTreeSet;

use holdfast_client::console::{CliError, CommandResult, Exit, Printer};
use holdfast_client::{Client, ClientError};
use holdfast_core::causes::with_causes;
use holdfast_core::report::{Cell, Csv, LineSink as _};
use holdfast_import::live::ListedComputer;
use holdfast_import::live::ldap::DirectoryFeed;

const COLUMNS: [&str; 5] =
    ["Computer Name", "Operating System", "Last Logon", "Keys In Directory", "Distinguished Name"];

/// Returns the computers for which the servers store no key.
pub(super) async fn without_key<'a>(
    client: &Client,
    computers: &'a [ListedComputer],
) -> Result<Vec<&'a ListedComputer>, ClientError> {
    let ids: Vec<_> = computers.iter().flat_map(|computer| &computer.keys).copied().collect();
    let missing = client.missing_imports(&ids).await?;
    let absent_ids: BTreeSet<_> = missing.unknown.iter().chain(&missing.deleted).collect();

    Ok(computers
        .iter()
        .filter(|computer| computer.keys.iter().all(|id| absent_ids.contains(id)))
        .collect())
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

    printer.print_raw(&format_csv(&missing))?;
    printer.progress(format!(
        "{} of {} active Windows computers have no key from the directory in Holdfast; keys \
         that only another source has, such as MBAM, are not counted",
        missing.len(),
        computers.len()
    ));

    let Some(withheld) = feed.withheld() else { return Ok(Exit::Ok) };
    printer.progress(format!("warning: {withheld}"));
    Ok(Exit::Partial)
}

fn format_csv(computers: &[&ListedComputer]) -> Vec<u8> {
    // A computer can set its own attributes in the directory. Replace control characters, so that
    // these texts cannot control the reader's terminal.
    let make_printable = |text: &str| text.replace(char::is_control, "\u{fffd}");

    let mut csv = Csv::header(COLUMNS);
    for computer in computers {
        csv.text(&make_printable(&computer.name));
        csv.text(&make_printable(&computer.operating_system));
        csv.cell(Cell::Time(computer.last_logon));
        csv.cell(Cell::Number(computer.keys.len() as u64));
        csv.text(&make_printable(&computer.dn));
        csv.end();
    }
    csv.into_bytes()
}
