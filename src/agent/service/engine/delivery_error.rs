//! Turns delivery errors for keys and reports into faults in the status and into the backoff before
//! the next call.

use std::time::Duration;

use holdfast_client::ErrorKind;

use super::{Agent, spool_status};
use crate::decisions::reconciler::{VolumeReport, WaitReason};
use crate::decisions::status::Component;
use crate::servers::uploader::DeliveryError;

impl Agent {
    /// Records a fault for keys or a report that fail while everything else is accepted, and for
    /// trust failures between this machine and the servers. Leaves the fault unchanged while no
    /// server is reachable.
    pub(super) fn update_delivery_fault(&self, delivery_error: Option<&DeliveryError>) {
        match delivery_error {
            Some(delivery_error)
                if delivery_error.partial || delivery_error.kind != ErrorKind::Unavailable =>
            {
                self.set_fault(Component::Delivery, Some(delivery_error.message.clone()))
            }
            Some(_) => {}
            None => self.set_fault(Component::Delivery, None),
        }
    }

    /// Records a fault if the servers reject this device's reports permanently: they then know
    /// nothing about its volumes, and request no rotations.
    pub(super) fn update_report_fault(&self, outcome: Option<Result<(), &str>>) {
        if let Some(outcome) = outcome {
            let problem = outcome.err().map(|reason| {
                format!("the servers refuse the compliance report permanently: {reason}")
            });
            self.set_fault(Component::Report, problem);
        }
    }

    /// Records a fault if the spool contains damaged files, whose contents are never sent.
    pub(super) fn update_spool_fault(&self) {
        let damaged = spool_status(self.reconciler.spool()).damaged;
        let more = damaged.len().saturating_sub(1);
        let problem = damaged.first().map(|first| {
            let more = if more == 0 { String::new() } else { format!(" (and {more} more files)") };
            format!(
                "{first}{more}; it is never sent, and a newer one takes its place: check it, then \
                 remove it"
            )
        });
        self.set_fault(Component::Spool, problem);
    }

    /// Returns the error that a retry may resolve. Its retry delay is at least `pause`, the longest
    /// delay that the servers requested in any call of the round, including calls made before there
    /// was anything to deliver.
    pub(super) fn delivery_error(
        &self,
        reports: &[VolumeReport],
        pause: Option<Duration>,
    ) -> Option<DeliveryError> {
        let escrow_wait = reports.iter().find_map(|report| match &report.waiting {
            WaitReason::Escrow(reason) => Some(reason.clone().unwrap_or_default()),
            _ => None,
        });

        let error =
            self.reconciler.delivery_error().cloned().or_else(|| escrow_wait.map(unavailable))?;
        Some(DeliveryError { retry_after: error.retry_after.max(pause), ..error })
    }
}

pub(super) const fn unavailable(message: String) -> DeliveryError {
    DeliveryError { kind: ErrorKind::Unavailable, message, retry_after: None, partial: false }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a panic fails the test")]
mod tests {
    use std::sync::Arc;

    use super::super::SharedStatus;
    use super::*;
    use crate::config::tests::{config, write};

    #[tokio::test]
    async fn damaged_spool_file_is_a_fault_until_it_is_removed() {
        let (_dir, config) = config();
        let file = config.state_dir.join("spool/escrows/0000000000000001.sealed");
        write(&file, "HFSP");
        let mut agent = Agent::open(&config, SharedStatus::default()).unwrap();
        let status = Arc::clone(&agent.status);
        let find_spool_fault =
            || status.lock().faults.iter().find(|fault| fault.of == Component::Spool).cloned();

        agent.round(false).await.unwrap();
        let problem = find_spool_fault().unwrap().what;
        assert!(problem.contains(file.to_str().unwrap()), "{problem}");
        assert!(!status.lock().is_healthy(), "`status --check` says so");

        std::fs::remove_file(&file).unwrap();
        agent.round(false).await.unwrap();
        assert_eq!(find_spool_fault(), None);
    }

    #[test]
    fn undeliverable_key_is_a_fault_until_it_is_accepted() {
        let (_dir, config) = config();
        let agent = Agent::open(&config, SharedStatus::default()).unwrap();
        let current_faults = || agent.status.lock().faults.clone();

        let unreachable = unavailable("nobody is there".to_owned());
        agent.update_delivery_fault(Some(&unreachable));
        assert!(current_faults().is_empty(), "that is no fault of this machine");

        let message = "version 2 of the key of volume 7: the receipt doesn't verify".to_owned();
        let refused = DeliveryError { message, partial: true, ..unreachable.clone() };
        for delivery_error in [&refused, &unreachable] {
            agent.update_delivery_fault(Some(delivery_error));
            assert!(matches!(&current_faults()[..], [fault] if fault.what == refused.message));
            assert!(!agent.status.lock().is_healthy());
        }

        agent.update_delivery_fault(None);
        assert!(current_faults().is_empty());
    }

    #[test]
    fn permanently_rejected_report_is_a_fault_until_one_is_accepted() {
        let (_dir, config) = config();
        let agent = Agent::open(&config, SharedStatus::default()).unwrap();
        let current_faults = || agent.status.lock().faults.clone();

        for outcome in [Some(Err("volumes[1].volume_id: is listed before")), None] {
            agent.update_report_fault(outcome);
            assert!(
                matches!(&current_faults()[..], [fault] if fault.what.contains("is listed before"))
            );
            assert!(!agent.status.lock().is_healthy(), "`status --check` says so");
        }

        agent.update_report_fault(Some(Ok(())));
        assert!(current_faults().is_empty());
    }

    #[test]
    fn saved_status_is_available_when_the_disk_is_not_writable() {
        let (_dir, config) = config();
        let known = crate::decisions::status::Status { as_of_ms: 7, ..Default::default() };
        known.write(&config.state_dir).unwrap();
        // This file prevents the spool directory from being created.
        write(&config.state_dir.join("spool"), "");

        let status = SharedStatus::default();
        assert!(Agent::open(&config, Arc::clone(&status)).is_err());
        assert_eq!(*status.lock(), known);
    }
}
