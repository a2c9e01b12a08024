//! What keeps the agent's keys and reports from the servers, and what follows from it: a fault in the status, and when they are asked
//! again.

use std::time::Duration;

use holdfast_client::ErrorKind;

use super::{Agent, spool_status};
use crate::courier::Obstacle;
use crate::keeper::{VolumeReport, Waiting};

impl Agent {
    /// Keeps which keys or report nobody takes although everything else is taken, and why servers and this machine don't trust each
    /// other. While no server is reached at all, that stays as it was.
    pub(super) fn note_delivery(&self, obstacle: Option<&Obstacle>) {
        match obstacle {
            Some(obstacle) if obstacle.partial || obstacle.kind != ErrorKind::Unavailable => {
                self.fault("delivery", Some(obstacle.what.clone()))
            }
            Some(_) => {}
            None => self.fault("delivery", None),
        }
    }

    /// Keeps that the servers refuse this device's reports for good: they know nothing of its volumes then, and order no new keys.
    pub(super) fn note_report(&self, taken: Option<Result<(), &str>>) {
        if let Some(taken) = taken {
            let what = |why| format!("the servers refuse the compliance report permanently: {why}");
            self.fault("report", taken.err().map(what));
        }
    }

    /// Keeps that the spool has files of no use: what was in them is never sent.
    pub(super) fn note_spool(&self) {
        let damaged = spool_status(self.keeper.spool()).damaged;
        let more = damaged.len().saturating_sub(1);
        let what = damaged.first().map(|first| {
            let more = if more == 0 { String::new() } else { format!(" (and {more} more files)") };
            format!("{first}{more}; it is never sent, and a newer one takes its place: check it, then remove it")
        });
        self.fault("spool", what);
    }

    /// What is in the way of something that more attempts may help, and how long servers want to be left alone: they may have said so
    /// in their answer to any call of the round, also to one that had to come before there was anything to deliver.
    pub(super) fn obstacle(
        &self,
        reports: &[VolumeReport],
        pause: Option<Duration>,
    ) -> Option<Obstacle> {
        let waiting = reports.iter().find_map(|report| match &report.waiting {
            Waiting::Escrow(why) => Some(why.clone().unwrap_or_default()),
            _ => None,
        });
        let known = self.keeper.obstacle().cloned().or_else(|| waiting.map(unavailable));
        known.map(|known| Obstacle { retry_after: known.retry_after.max(pause), ..known })
    }
}

pub(super) const fn unavailable(what: String) -> Obstacle {
    Obstacle { kind: ErrorKind::Unavailable, what, retry_after: None, partial: false }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that can't go on has failed")]
mod tests {
    use std::sync::Arc;

    use holdfast_core::domain::DeviceId;

    use super::super::SharedStatus;
    use super::*;
    use crate::config::tests::{config, write};

    #[tokio::test]
    async fn a_file_of_the_spool_that_is_damaged_is_a_fault_until_somebody_removes_it() {
        let (_dir, mut config) = config();
        config.device_id = Some(DeviceId::from_bytes([7; 16]));
        let file = config.state_dir.join("spool/escrows/0000000000000001.sealed");
        write(&file, "HFSP");
        let mut agent = Agent::open(&config, SharedStatus::default()).unwrap();
        let status = Arc::clone(&agent.status);
        let fault = || status.lock().faults.iter().find(|fault| fault.of == "spool").cloned();
        agent.round(false).await.unwrap();
        let what = fault().unwrap().what;
        assert!(what.contains(file.to_str().unwrap()), "{what}");
        assert!(!status.lock().is_well(), "`status --check` says so");
        std::fs::remove_file(&file).unwrap();
        agent.round(false).await.unwrap();
        assert_eq!(fault(), None);
    }

    #[test]
    fn a_key_that_no_server_takes_is_a_fault_until_it_is_taken() {
        let (_dir, mut config) = config();
        config.device_id = Some(DeviceId::from_bytes([7; 16]));
        let agent = Agent::open(&config, SharedStatus::default()).unwrap();
        let faults = || agent.status.lock().faults.clone();
        let away = unavailable("nobody is there".to_owned());
        agent.note_delivery(Some(&away));
        assert!(faults().is_empty(), "that is no fault of this machine");
        let what = "version 2 of the key of volume 7: the receipt doesn't verify".to_owned();
        let refused = Obstacle { what, partial: true, ..away.clone() };
        for obstacle in [&refused, &away] {
            agent.note_delivery(Some(obstacle));
            assert!(matches!(&faults()[..], [fault] if fault.what == refused.what));
            assert!(!agent.status.lock().is_well());
        }
        agent.note_delivery(None);
        assert!(faults().is_empty());
    }

    #[test]
    fn a_report_that_is_refused_for_good_is_a_fault_until_one_is_taken() {
        let (_dir, mut config) = config();
        config.device_id = Some(DeviceId::from_bytes([7; 16]));
        let agent = Agent::open(&config, SharedStatus::default()).unwrap();
        let faults = || agent.status.lock().faults.clone();
        for taken in [Some(Err("volumes[1].volume_id: is listed before")), None] {
            agent.note_report(taken);
            assert!(matches!(&faults()[..], [fault] if fault.what.contains("is listed before")));
            assert!(!agent.status.lock().is_well(), "`status --check` says so");
        }
        agent.note_report(Some(Ok(())));
        assert!(faults().is_empty());
    }

    #[test]
    fn what_is_known_of_the_machine_is_told_also_while_its_disk_takes_nothing() {
        let (_dir, config) = config();
        let mut known = crate::status::Status::default();
        known.as_of_ms = 7;
        known.write(&config.state_dir).unwrap();
        // No directory can be made there.
        write(&config.state_dir.join("spool"), "");
        let status = SharedStatus::default();
        assert!(Agent::open(&config, Arc::clone(&status)).is_err());
        assert_eq!(*status.lock(), known);
    }
}
