//! Sends the changes of unlock methods to the servers.

use holdfast_client::ErrorKind;

use super::Agent;
use crate::servers::uploader::DeliveryError;

/// The name of a change in the description of a delivery error.
const NAME: &str = "a change of unlock methods";

impl Agent {
    /// Sends the queued changes in order. This runs after the round's keys and report are sent.
    /// They have priority within the device's rate limit, and they tell the servers which users to
    /// notify.
    ///
    /// # Errors
    /// Fails at the first change that is not delivered. It stays queued whatever the reason.
    pub(super) async fn send_unlock_changes(&mut self) -> Result<(), DeliveryError> {
        if let Some(outage) = self.reconciler.delivery_error().filter(|error| !error.partial) {
            return Err(outage.clone());
        }

        while let Some((volume, change)) = self.reconciler.next_unlock_change() {
            let request_id = change.request_id.clone();
            self.link
                .report_unlock_change(change)
                .await
                .map_err(|error| DeliveryError::of(NAME, &error))?;

            self.reconciler.unlock_change_delivered(volume, &request_id).map_err(|error| {
                let kind = ErrorKind::Internal;
                let message = format!("{NAME}: {error}");
                DeliveryError { kind, message, retry_after: None, partial: true }
            })?;
        }

        Ok(())
    }
}
