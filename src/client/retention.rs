//! The deletion of devices.

mod erasure;

use holdfast_core::domain::{DeviceId, GroupName};
use holdfast_core::report::Report;
use holdfast_proto::v1;

use super::error::ClientError;
use super::pages::{self, PAGE_SIZE};
use super::{Client, new_request_id};

impl Client {
    /// Returns the devices that have been retired for at least `days`, ordered by host name.
    pub async fn retired_devices(
        &self,
        days: u32,
        group: Option<&GroupName>,
    ) -> Result<Vec<DeviceId>, ClientError> {
        let message = v1::RunReportRequest {
            report: Report::Devices.name().to_owned(),
            retired_days: Some(days),
            group: group.map(ToString::to_string).unwrap_or_default(),
            ids_only: true,
            ..Default::default()
        };

        let mut report = self.report(&message).await?;
        let mut ids = std::mem::take(&mut report.head.device_ids);
        while let Some(part) = report.next().await? {
            ids.extend(part.device_ids);
        }

        ids.iter()
            .map(|id| DeviceId::from_slice(id))
            .collect::<Result<_, _>>()
            .map_err(|error| ClientError::BadResponse(error.to_string()))
    }

    /// Proposes to delete a retired device and all its keys.
    ///
    /// # Errors
    /// In two-person mode, fails with an error for which [`ClientError::is_pending`] is true,
    /// because a second administrator must approve.
    pub async fn delete_device(&self, device: DeviceId, reason: &str) -> Result<(), ClientError> {
        let message = v1::DeleteDeviceRequest {
            request_id: new_request_id(),
            device_id: device.to_string(),
            reason: reason.to_owned(),
        };
        self.call(message).await?;
        Ok(())
    }

    /// Cancels the scheduled deletion of a device.
    pub async fn cancel_deletion(&self, device: DeviceId) -> Result<(), ClientError> {
        let message = v1::CancelDeletionRequest {
            request_id: new_request_id(),
            device_id: device.to_string(),
        };
        self.call(message).await?;
        Ok(())
    }

    /// Returns all scheduled deletions, ordered by device id.
    pub async fn deletions(&self) -> Result<Vec<v1::ScheduledDeletion>, ClientError> {
        pages::all(|page_token| async move {
            let message = v1::ListDeletionsRequest { page_size: PAGE_SIZE, page_token };
            let page = self.read(message).await?;
            Ok((page.deletions, page.next_page_token))
        })
        .await
    }
}
