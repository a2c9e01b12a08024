//! Warns after a command whose change may keep machines from booting unattended.

use std::time::Duration;

use holdfast_client::Client;
use holdfast_client::console::Printer;

/// The command that lists the stranded machines, each with the reason.
const REPORT_COMMAND: &str = "`holdfast report key-health`";
/// Timeout for counting the stranded machines. The count may never get a response, because the
/// command may have removed the only server that the client knows.
const COUNT_TIMEOUT: Duration = Duration::from_secs(10);

/// Prints how many machines are meant to boot unattended but will not, if there are any.
///
/// A failure to count is printed as a warning and is not an error, because the caller has already
/// applied its change.
pub async fn warn_of_stranded_machines(printer: Printer, client: &Client) {
    let unknown_effect = "the change was applied, but its effect on network unlock is unknown";
    let outcome = tokio::time::timeout(COUNT_TIMEOUT, client.count_stranded_machines()).await;

    let warning = match outcome {
        Ok(Ok(0)) => return,
        Ok(Ok(1)) => format!("1 machine will not boot unattended: see {REPORT_COMMAND}"),
        Ok(Ok(count)) => format!("{count} machines will not boot unattended: see {REPORT_COMMAND}"),
        Ok(Err(error)) => format!("{unknown_effect}: {error}"),
        Err(_elapsed) => format!("{unknown_effect}: run {REPORT_COMMAND} with a current server"),
    };
    printer.progress(format!("WARNING: {warning}"));
}
