//! The warning of a command that may keep machines from booting unattended.

use std::time::Duration;

use holdfast_client::Client;
use holdfast_client::console::Printer;

/// The command that lists the stranded machines, each with the reason.
const REPORT_COMMAND: &str = "`holdfast report key-health`";
/// Timeout for the count. The command may have removed the only server that its client knows.
const COUNT_TIMEOUT: Duration = Duration::from_secs(10);

/// Prints how many machines should boot unattended and will not, if there are any.
///
/// The caller has already applied its change, so a failure to count is only a warning too.
pub async fn warn_of_stranded_machines(printer: Printer, client: &Client) {
    let unknown = "the change was applied, but its effect on network unlock is unknown";
    let counted = tokio::time::timeout(COUNT_TIMEOUT, client.count_stranded_machines()).await;

    let warning = match counted {
        Ok(Ok(0)) => return,
        Ok(Ok(1)) => format!("1 machine will not boot unattended: see {REPORT_COMMAND}"),
        Ok(Ok(count)) => format!("{count} machines will not boot unattended: see {REPORT_COMMAND}"),
        Ok(Err(error)) => format!("{unknown}: {error}"),
        Err(_elapsed) => format!("{unknown}: run {REPORT_COMMAND} with a current server"),
    };
    printer.progress(format!("WARNING: {warning}"));
}
