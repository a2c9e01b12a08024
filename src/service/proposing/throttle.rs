//! The limit on the work that one device may cause.
//!
//! Commands are applied one at a time, so one device's expensive commands delay every disclosure.
//! The cost of a command grows with the number of volumes and key ids in the request and in the
//! device's stored record. The cost is estimated from the sizes of the request and the record,
//! which are known without decoding them.

use std::net::IpAddr;

use holdfast_core::domain::{Actor, DeviceId, limits};
use holdfast_state::query;

use super::rate_limit::{RateLimitKey, TOO_MANY_RECORDS};
use crate::{Context, ServiceError};

/// The operation name in the audit record of calls that were refused before they were decoded.
const OPERATION: &str = "DeviceCall";

impl Context {
    /// Charges a call from `address` to `device`, and waits until the device's rate of work permits
    /// the call. A cancelled wait stays charged.
    ///
    /// # Errors
    /// Returns [`ServiceError::TooManyRecords`] if the wait would exceed
    /// [`limits::MAX_DEVICE_CALL_DELAY`]. The refusal is counted and audited later.
    pub async fn throttle_device(
        &self,
        device: DeviceId,
        address: Option<IpAddr>,
        request_bytes: usize,
    ) -> Result<(), ServiceError> {
        // The stored record counts half, because its volumes and key ids are already indexed.
        let record_bytes = query::device_size(self.consensus().state_store(), device)?;
        let size_kib = request_bytes.saturating_add(record_bytes / 2) / 1024;
        let work_kib = size_kib as u64 + u64::from(limits::DEVICE_WORK_PER_CALL_KIB);

        let source = RateLimitKey::Device(device);
        let delay = self
            .work_limiter
            .schedule(source, work_kib, limits::MAX_DEVICE_CALL_DELAY)
            .map_err(|wait| {
                self.count_denied((&Actor::Agent(device), address), OPERATION, TOO_MANY_RECORDS);
                ServiceError::TooManyRecords { wait }
            })?;

        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        Ok(())
    }
}
