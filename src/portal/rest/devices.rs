//! The list of devices with their compliance.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use holdfast_client::views::DeviceView;
use holdfast_proto::v1;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::Time;
use super::input::Parameters;
use crate::Portal;
use crate::access::person::PortalUser;
use crate::problem::Problem;
use crate::response::Failure;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Filter {
    /// Only the devices with this host name, serial number or volume id.
    search: Option<String>,
    /// Only the devices of this group.
    group: Option<String>,
    /// The maximum number of devices on the page. The default, also for 0, is 100.
    #[param(maximum = 1000)]
    page_size: Option<u32>,
    /// The `next_page_token` of the previous page. Keep the other parameters.
    page_token: Option<String>,
}

/// One page of devices.
#[derive(Serialize, ToSchema)]
pub(super) struct DevicePage {
    /// The devices, ordered by id. A page may be short or empty without being the last one.
    devices: Vec<Device>,
    /// The token of the next page; empty on the last page.
    next_page_token: String,
}

/// A device. A text that the device has not reported is empty.
#[derive(Serialize, ToSchema)]
struct Device {
    device_id: String,
    host_name: String,
    serial_number: String,
    manufacturer: String,
    model: String,
    operating_system: String,
    users: Vec<String>,
    groups: Vec<String>,
    /// `active`, `retired`, or `unmanaged` for a device without an agent. Only active devices count
    /// in the compliance figures.
    state: &'static str,
    /// Whether the device is marked as lost.
    lost: bool,
    /// `compliant`, `non-compliant`, `no-recovery-key`, `exempt`, `temporarily-exempt`,
    /// `policy-not-enforced` or `unknown`.
    compliance: &'static str,
    /// The reasons for the compliance status, as the codes that the manual lists.
    reasons: Vec<u32>,
    /// The same reasons for people. The wording may change.
    details: String,
    /// The last check-in, if there was one.
    last_contact_at: Option<Time>,
}

impl From<v1::Device> for Device {
    fn from(device: v1::Device) -> Self {
        let device = DeviceView::from(device);
        Self {
            device_id: device.device_id,
            host_name: device.host_name,
            serial_number: device.serial_number,
            manufacturer: device.manufacturer,
            model: device.model,
            operating_system: device.operating_system,
            users: device.users,
            groups: device.groups,
            state: device.state.as_str(),
            lost: device.lost.is_some(),
            compliance: device.compliance.as_str(),
            reasons: device.reasons,
            details: device.details,
            last_contact_at: Time::from_millis(device.last_contact_ms),
        }
    }
}

/// List devices with their compliance
///
/// Lists the devices of the caller's groups. Repeat the call until `next_page_token` is empty.
#[utoipa::path(get, path = "/api/v1/devices", tag = "devices", params(Filter), responses(
    (status = 200, description = "One page.", body = DevicePage),
    (status = "default", description = "An error.", body = Problem, content_type = "application/problem+json"),
))]
pub(super) async fn list_devices(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
    Parameters(filter): Parameters<Filter>,
) -> Result<Json<DevicePage>, Failure> {
    let request = v1::ListDevicesRequest {
        page_size: filter.page_size.unwrap_or_default(),
        page_token: filter.page_token.unwrap_or_default(),
        group: filter.group.unwrap_or_default(),
        search: filter.search.unwrap_or_default(),
        ..Default::default()
    };
    let page = portal.call(&person, request).await?;

    let devices = page.devices.into_iter().map(Device::from).collect();
    Ok(Json(DevicePage { devices, next_page_token: page.next_page_token }))
}
