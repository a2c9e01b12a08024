//! The human-readable form of the status.

use holdfast_client::console::{Show, TextOutput, dash, time};
use serde::Serialize;

use super::{ProtectionStatus, Status, VolumeStatus};

/// The status for output, together with a flag that says whether an agent is running.
#[derive(Debug, Serialize)]
pub(crate) struct StatusView {
    /// True if an agent is running.
    pub(crate) running: bool,
    #[serde(flatten)]
    pub(crate) status: Status,
}

impl Show for StatusView {
    fn text_output(&self) -> TextOutput {
        let status = &self.status;
        let device = status.device_id.map_or_else(|| "-".to_owned(), |device| device.to_string());
        let enrolled = match &status.certificate {
            Some(certificate) => format!("yes, until {}", time(certificate.not_after_ms)),
            None if status.device_id.is_none() && status.host_name.is_empty() => {
                "not known yet".to_owned()
            }
            None => "no: holdfast-agent enrol FILE".to_owned(),
        };
        let agent = if self.running {
            "running".to_owned()
        } else {
            format!("not running; status as of {}", time(status.as_of_ms))
        };

        let mut output = TextOutput::new().key_values([
            ("agent", agent),
            ("device", format!("{device} ({})", dash(&status.host_name))),
            ("enrolled", enrolled),
            ("servers", self.describe_servers()),
            ("addresses", dash(&status.server_addresses.join(", "))),
            ("waiting", self.describe_spool()),
            (
                "verdict",
                status.verdict.as_ref().map_or("none yet", |verdict| &verdict.summary).to_owned(),
            ),
        ]);

        for fault in &status.faults {
            output = output.line(format!(
                "{}: {} (since {})",
                fault.of,
                fault.what,
                time(fault.since_ms)
            ));
        }
        for notice in status.notice.iter().chain(&status.logins_note) {
            output = output.line(notice);
        }

        if status.volumes.is_empty() {
            return output.line("no volumes were seen yet");
        }

        let rows = status.volumes.iter().map(|volume| {
            [
                volume.path.display().to_string(),
                volume.status.phrase().to_owned(),
                time(volume.since_ms),
                volume.key_id.map_or_else(|| "-".to_owned(), |key| key.prefix().to_string()),
                time(volume.verified_at_ms.unwrap_or(0)),
                dash(&volume.opened_by.join(", ")),
            ]
        });
        output = output.line("");
        output = output.table(["volume", "state", "since", "key", "verified", "opened by"], rows);

        output = output.line("");
        for volume in &status.volumes {
            output = volume.append_details(output);
        }

        output = output.lines(status.network_unlock_notes.clone());
        for binding in &status.network_unlock {
            let path = binding.path.display();
            let phrase = binding.status.phrase();
            let separator = if binding.cause.is_empty() { "" } else { ": " };
            output = output
                .line(format!("{path}: network unlock is {phrase}{separator}{}", binding.cause));
        }
        output
    }
}

impl VolumeStatus {
    /// Appends the details of a volume that the table does not show.
    fn append_details(&self, mut output: TextOutput) -> TextOutput {
        let path = self.path.display();
        if !self.finished || self.status != ProtectionStatus::Protected {
            output = output.line(&self.summary);
        }
        for finding in &self.findings {
            output = output.line(format!("{path}: {finding}"));
        }
        if let Some(reason) = &self.needs_person {
            output =
                output.line(format!("{path}: its key can't be rotated automatically: {reason}"));
        }

        match &self.last_event {
            Some(event) => output.line(format!("{path}, at {}: {}", time(event.at_ms), event.what)),
            None => output,
        }
    }
}

impl StatusView {
    fn describe_servers(&self) -> String {
        let last = format!("last reached {}", time(self.status.served_at_ms.unwrap_or(0)));
        match self.status.next_round_ms {
            Some(next) if self.running => format!("{last}, called next at {}", time(next)),
            _ => last,
        }
    }

    fn describe_spool(&self) -> String {
        let spool = &self.status.spool;
        let waiting: Vec<_> = spool.keys.iter().filter(|key| !key.refused).collect();
        let report = if spool.report { "a report" } else { "nothing" };

        match waiting.first() {
            None => report.to_owned(),
            Some(oldest) => {
                let keys = waiting.len();
                let since = time(oldest.created_at_ms);
                let more = if spool.report { " and a report" } else { "" };
                format!("{keys} keys since {since}{more}")
            }
        }
    }
}
