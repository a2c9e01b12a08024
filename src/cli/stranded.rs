//! The warning of a command that may keep machines from booting unattended.

use holdfast_client::Client;
use holdfast_client::console::Printer;

/// The command that lists the stranded machines, each with the reason.
const REPORT_COMMAND: &str = "`holdfast report key-health`";

/// Prints how many machines should boot unattended and will not, if there are any.
///
/// The caller has already applied its change, so a failure to count is only a warning too.
pub async fn warn_of_stranded_machines(printer: Printer, client: &Client) {
    let warning = match client.count_stranded_machines().await {
        Ok(0) => return,
        Ok(1) => format!("1 machine will not boot unattended: see {REPORT_COMMAND}"),
        Ok(count) => format!("{count} machines will not boot unattended: see {REPORT_COMMAND}"),
        Err(error) => {
            format!("the change was applied, but its effect on network unlock is unknown: {error}")
        }
    };
    printer.progress(format!("WARNING: {warning}"));
}
