//! Writes entries to the Application log of Windows.

use winsafe::{HEVENTLOG, co};

use crate::platform::windows::events::{Event, Severity};

/// The event source, which the MSI registers with this program as its message file.
const SOURCE: &str = "Holdfast";

/// Writes an entry to the Event Log. A failure is logged, and does not stop the agent's work.
pub(crate) fn record_event(entry: &Event) {
    let severity = match entry.kind.severity() {
        Severity::Information => co::EVENTLOG::INFORMATION_TYPE,
        Severity::Warning => co::EVENTLOG::WARNING_TYPE,
        Severity::Error => co::EVENTLOG::ERROR_TYPE,
    };

    let id = entry.kind as u32;
    let result = HEVENTLOG::RegisterEventSource(None, SOURCE)
        .and_then(|log| log.ReportEvent(severity, 0, id, None, &[&entry.text], &[]));
    if let Err(error) = result {
        tracing::warn!(
            %error,
            id,
            event = "agent.event_log_failed",
            "an entry can't be written to the Event Log"
        );
    }
}
