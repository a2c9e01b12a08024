//! The entries of the Windows Event Log, derived from changes in the agent's status.
//!
//! Ids below 100 are those of MBAM's client, for which administrators already have alerts.

use std::collections::BTreeMap;

use holdfast_core::domain::{ProtectorId, VolumeId};

use crate::decisions::status::{Component, ProtectionStatus, Status, VolumeStatus};
use crate::providers::bitlocker::Code;

/// The error codes with which BitLocker reports that it has found no TPM.
const NO_TPM_CODES: [Code; 2] = [Code::TBS_E_SERVICE_NOT_RUNNING, Code::TBS_E_TPM_NOT_FOUND];

/// The kind of an Event Log entry, with its event id. `deploy/windows/events.mc` lists the same
/// ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// A volume has become protected.
    VolumeProtected = 1,
    /// A volume cannot be protected.
    VolumeFailed = 2,
    /// The servers have accepted a compliance report.
    ReportSent = 3,
    /// A compliance report that was due has not reached the servers.
    ReportFailed = 4,
    /// A volume cannot be protected because the machine has no TPM.
    TpmMissing = 9,
    /// No server can be reached.
    ServersUnreachable = 18,
    /// A server has responded, for the first time since the agent started or since an outage.
    ServersReachable = 19,
    /// A recovery key is escrowed and verified.
    KeyEscrowed = 29,
    /// A new recovery key has replaced the previous one.
    KeyRotated = 30,
    /// The service has started to work with a new configuration.
    ConfigurationApplied = 100,
    /// The configuration is missing or invalid.
    ConfigurationInvalid = 101,
    /// The agent has a fault of its own, such as a failed enrolment.
    Fault = 102,
    /// An action of the MSI has failed.
    InstallationFailed = 103,
}

/// The level with which Event Viewer shows an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Severity {
    /// The agent works as intended.
    Information,
    /// A failure that is normal for a device that is away from the network.
    Warning,
    /// A failure that needs an administrator.
    Error,
}

impl EventKind {
    /// Returns the level of entries of this kind.
    pub const fn severity(self) -> Severity {
        match self {
            Self::VolumeProtected
            | Self::ReportSent
            | Self::ServersReachable
            | Self::KeyEscrowed
            | Self::KeyRotated
            | Self::ConfigurationApplied => Severity::Information,
            Self::ReportFailed | Self::ServersUnreachable => Severity::Warning,
            Self::VolumeFailed
            | Self::TpmMissing
            | Self::ConfigurationInvalid
            | Self::Fault
            | Self::InstallationFailed => Severity::Error,
        }
    }

    /// Creates an entry of this kind.
    pub fn with(self, text: impl Into<String>) -> Event {
        Event { kind: self, text: text.into() }
    }
}

/// An entry of the Event Log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The kind of the entry, which determines its id and level.
    pub kind: EventKind,
    /// The message. All users can read it, so it never contains a secret.
    pub text: String,
}

/// Compares the status after each reconciliation round with the previous status, so that a lasting
/// condition is logged only once.
#[derive(Debug)]
pub struct EventTracker {
    previous: Status,
    /// The last escrowed key of each volume, which is retained while a volume is absent.
    keys: BTreeMap<VolumeId, ProtectorId>,
    /// Whether the last call reached a server; `None` before the first call.
    is_reachable: Option<bool>,
}

impl EventTracker {
    /// Creates a tracker that starts from the status that the previous agent process saved.
    pub fn new(saved: Status) -> Self {
        let keys = saved.volumes.iter().filter_map(|volume| escrowed_key(&saved, volume)).collect();
        Self { previous: saved, keys, is_reachable: None }
    }

    /// Returns the entries for a round that ended with `status`. `unreachable` is the error of a
    /// call in this round that reached no server.
    pub fn observe(
        &mut self,
        status: &Status,
        report_was_due: bool,
        unreachable: Option<&str>,
    ) -> Vec<Event> {
        let mut events = Vec::new();

        let has_response = status.served_at_ms != self.previous.served_at_ms;
        if let Some(error) = unreachable {
            if self.is_reachable != Some(false) {
                events.push(EventKind::ServersUnreachable.with(error));
            }
            self.is_reachable = Some(false);
        } else if has_response && self.is_reachable != Some(true) {
            events.push(EventKind::ServersReachable.with("a Holdfast server has responded"));
            self.is_reachable = Some(true);
        }

        if report_was_due || (self.previous.spool.report && !status.spool.report) {
            events.push(report_event(status, unreachable));
        }

        for volume in &status.volumes {
            self.observe_key(status, volume, &mut events);
            self.observe_protection(volume, &mut events);
        }

        let known_faults = &self.previous.faults;
        for fault in &status.faults {
            if !known_faults.iter().any(|old| old.of == fault.of && old.what == fault.what) {
                events.push(EventKind::Fault.with(format!("{}: {}", fault.of, fault.what)));
            }
        }

        self.previous = status.clone();
        events
    }

    fn observe_key(&mut self, status: &Status, volume: &VolumeStatus, events: &mut Vec<Event>) {
        let Some((id, key)) = escrowed_key(status, volume) else { return };
        let old = self.keys.insert(id, key);
        if old == Some(key) {
            return;
        }

        let text = format!("the recovery key {} of {}", key.prefix(), volume.path.display());
        events.push(EventKind::KeyEscrowed.with(format!("{text} is escrowed")));
        if let Some(old) = old {
            events.push(EventKind::KeyRotated.with(format!("{text} replaces {}", old.prefix())));
        }
    }

    fn observe_protection(&self, volume: &VolumeStatus, events: &mut Vec<Event>) {
        // `old` is `None` if the volume is new or its protection status has changed.
        let old = self
            .previous
            .volumes
            .iter()
            .find(|old| old.path == volume.path)
            .filter(|old| old.status == volume.status);
        let text = format!("{}: {}", volume.path.display(), volume.summary);

        match volume.status {
            ProtectionStatus::Protected if old.is_none() => {
                events.push(EventKind::VolumeProtected.with(text));
            }
            ProtectionStatus::Blocked | ProtectionStatus::Retrying
                if old.is_none_or(|old| old.summary != volume.summary) =>
            {
                if NO_TPM_CODES.iter().any(|code| volume.error_code == Some(code.get())) {
                    events.push(EventKind::TpmMissing.with(&text));
                }
                events.push(EventKind::VolumeFailed.with(text));
            }
            _ => {}
        }
    }
}

/// Returns the volume's id and its verified key, unless that key is still waiting for delivery.
fn escrowed_key(status: &Status, volume: &VolumeStatus) -> Option<(VolumeId, ProtectorId)> {
    let (id, key) = volume.volume_id.zip(volume.key_id)?;
    let is_spooled = status
        .spool
        .keys
        .iter()
        .any(|entry| entry.volume_id == id && entry.version == volume.version);
    if is_spooled { None } else { Some((id, key)) }
}

fn report_event(status: &Status, unreachable: Option<&str>) -> Event {
    if status.spool.report {
        let reason = unreachable.unwrap_or("see holdfast-agent status");
        EventKind::ReportFailed.with(format!("the compliance report is not sent yet: {reason}"))
    } else if let Some(refusal) = status.faults.iter().find(|fault| fault.of == Component::Report) {
        EventKind::ReportFailed.with(&refusal.what)
    } else {
        EventKind::ReportSent.with("the compliance report is sent")
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a panic fails the test")]
mod tests {
    use holdfast_core::clock::{Clock as _, SystemClock};

    use super::*;
    use crate::decisions::status::SpooledKey;

    fn ids(events: Vec<Event>) -> Vec<u32> {
        events.into_iter().map(|event| event.kind as u32).collect()
    }

    #[test]
    fn an_outage_is_logged_once_and_each_due_report_every_time() {
        let mut status = Status::default();
        let mut tracker = EventTracker::new(status.clone());
        assert!(tracker.observe(&status, false, None).is_empty(), "no call was made");

        status.spool.report = true;
        assert_eq!(ids(tracker.observe(&status, true, Some("down"))), [18, 4]);
        assert!(tracker.observe(&status, false, Some("down")).is_empty());
        assert_eq!(ids(tracker.observe(&status, true, Some("down"))), [4]);

        status.spool.report = false;
        status.served_at_ms = Some(1);
        assert_eq!(ids(tracker.observe(&status, false, None)), [19, 3]);

        status.set_fault(Component::Report, Some("refused".to_owned()), SystemClock.now());
        assert_eq!(ids(tracker.observe(&status, true, None)), [4, 102]);
        assert!(tracker.observe(&status, false, None).is_empty());
    }

    #[test]
    fn a_key_is_logged_once_it_is_escrowed_and_not_again_after_a_restart() {
        let volume_id = VolumeId::from_bytes([1; 16]);
        let volume = serde_json::json!({
            "path": "C:", "volume_id": volume_id, "status": "blocked", "since_ms": 0,
            "summary": "BitLocker has refused the protector", "finished": false, "opened_by": [],
            "findings": [], "version": 1, "error_code": Code::TBS_E_TPM_NOT_FOUND.get(),
        });
        let mut status = Status::default();
        let mut tracker = EventTracker::new(status.clone());

        status.volumes.push(serde_json::from_value(volume).unwrap());
        assert_eq!(ids(tracker.observe(&status, false, None)), [9, 2]);

        status.volumes[0].key_id = Some(ProtectorId::from_bytes([2; 16]));
        status.spool.keys.push(SpooledKey {
            volume_id,
            version: 1,
            created_at_ms: 0,
            refused: false,
        });
        assert!(tracker.observe(&status, false, None).is_empty());

        status.spool.keys.clear();
        status.volumes[0].status = ProtectionStatus::Protected;
        assert_eq!(ids(tracker.observe(&status, false, None)), [29, 1]);

        let mut tracker = EventTracker::new(status.clone());
        assert!(tracker.observe(&status, false, None).is_empty());

        status.volumes[0].key_id = Some(ProtectorId::from_bytes([3; 16]));
        assert_eq!(ids(tracker.observe(&status, false, None)), [29, 30]);
    }

    #[test]
    fn message_table_and_manual_list_every_id() {
        let source = include_str!("events.rs").split_once("pub enum EventKind {").unwrap().1;
        let ids: Vec<_> = source
            .split_once('}')
            .unwrap()
            .0
            .lines()
            .filter_map(|line| line.split_once(" = ")?.1.strip_suffix(','))
            .collect();

        let table: Vec<_> = include_str!("../../../../deploy/windows/events.mc")
            .lines()
            .filter_map(|line| line.strip_prefix("MessageId="))
            .collect();
        assert_eq!(ids, table);

        let manual = include_str!("../../../../docs/install/windows-fleet.md");
        assert!(ids.iter().all(|id| manual.contains(&format!("\n| {id} | "))));
    }
}
