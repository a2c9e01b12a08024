//! The bindings for network unlock.

use holdfast_core::crypto::tang::Point;
use holdfast_core::domain::{BindingId, BindingStatus, DeviceId, VolumeId};
use holdfast_core::report::Report;
use holdfast_proto::{mirror, v1};

use super::error::ClientError;
use super::{Client, new_request_id};

impl Client {
    /// Creates a binding for a volume of the calling device, and returns its public exchange key.
    /// A retry may leave an unused binding, which the agent must report as removed.
    pub async fn create_binding(
        &self,
        device: DeviceId,
        volume: VolumeId,
    ) -> Result<Point, ClientError> {
        let device_id = device.to_string();
        let volume_id = volume.to_string();
        let response = self.call(v1::CreateBindingRequest { device_id, volume_id }).await?;
        Point::from_sec1(&response.public_key)
            .map_err(|error| ClientError::BadResponse(format!("public_key: {error}")))
    }

    /// Reports the status of a binding, and returns whether the status has changed. The servers
    /// pass `cause` through [`holdfast_core::domain::VolumeFailure::lossy`] before they store it.
    pub async fn report_binding(
        &self,
        device: DeviceId,
        binding: BindingId,
        status: BindingStatus,
        cause: &str,
    ) -> Result<bool, ClientError> {
        let message = v1::ReportBindingRequest {
            request_id: new_request_id(),
            device_id: device.to_string(),
            binding_id: binding.to_string(),
            status: mirror!(status, BindingStatus => v1::BindingStatus).into(),
            cause: cause.to_owned(),
        };
        let response = self.call(message).await?;
        Ok(response.changed)
    }

    /// Returns the number of devices in the caller's scope that should boot unattended with network
    /// unlock, and will not.
    pub async fn count_stranded_machines(&self) -> Result<u64, ClientError> {
        let message = v1::RunReportRequest {
            report: Report::KeyHealth.name().to_owned(),
            stranded_only: true,

            // Only the total in the report's head is needed, so request the smallest page.
            page_size: 1,
            ..Default::default()
        };
        let report = self.report(&message).await?;
        Ok(report.head.total_devices)
    }

    /// Permanently revokes one binding of a device, or all of them. Returns false if there was
    /// nothing to revoke.
    pub async fn revoke_binding(
        &self,
        device: DeviceId,
        binding: Option<BindingId>,
    ) -> Result<bool, ClientError> {
        let message = v1::RevokeBindingRequest {
            request_id: new_request_id(),
            device_id: device.to_string(),
            binding_id: binding.map(|id| id.to_string()).unwrap_or_default(),
        };
        let response = self.call(message).await?;
        Ok(response.changed)
    }
}
